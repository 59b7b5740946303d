//! Lets a client repeat a request safely. The receipt of a command with an idempotency key is saved, and a later
//! command with the same key gets that receipt without being applied.

use slotkeeper_core::domain::Rejection;

use crate::state::cluster::IDEMPOTENCY_KEYS_MAX;
use crate::state::{Command, CommandReceipt, IdempotencyRecord, State};

/// Maximum length of an idempotency key or request hash.
const KEY_MAX_BYTES: usize = 128;

impl State {
    /// Returns the receipt of an earlier request with the same idempotency key.
    pub(super) fn cached_receipt(&self, command: &Command) -> Result<Option<CommandReceipt>, Rejection> {
        let Some(idempotency) = &command.idempotency else { return Ok(None) };
        if idempotency.key.is_empty()
            || idempotency.key.len() > KEY_MAX_BYTES
            || idempotency.request.len() > KEY_MAX_BYTES
        {
            return Err(Rejection::invalid(
                "idempotency key",
                &format!("is empty or longer than {KEY_MAX_BYTES} bytes"),
            ));
        }
        match self.idempotency.get(&idempotency.scoped_key(&command.by, command.op.cluster())) {
            None => Ok(None),
            Some(record) if record.request == idempotency.request => {
                Ok(Some(CommandReceipt { repeated: true, ..record.receipt.clone() }))
            }
            Some(_) => Err(Rejection::IdempotencyMismatch { key: idempotency.key.clone() }),
        }
    }

    /// Saves the receipt for retries, if the command has an idempotency key.
    pub(super) fn cache_receipt(&mut self, command: &Command, receipt: &CommandReceipt) {
        let Some(idempotency) = &command.idempotency else { return };
        if self.idempotency.len() >= IDEMPOTENCY_KEYS_MAX {
            let oldest = self.idempotency.oldest().map(|(_, key)| key.clone());
            if let Some(key) = oldest {
                self.idempotency.remove(&key);
            }
        }
        let record = IdempotencyRecord { request: idempotency.request.clone(), receipt: receipt.clone(), at: self.now };
        self.idempotency.insert(idempotency.scoped_key(&command.by, command.op.cluster()), record);
    }
}
