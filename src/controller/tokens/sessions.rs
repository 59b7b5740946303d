//! Creates and ends sessions. A *session* is a token with a limited lifetime that is created by a sign-in.
//!
//! The API and the web console call [`Tokens::sign_in`] once they have checked a *credential*: a person's identity from
//! an identity provider, or an existing token. Sessions are stored in the replicated state like other tokens, so they
//! work on every member. Each sign-in is a Raft command, so an account has a daily limit of them.

use std::time::Duration;

use slotkeeper_core::domain::{Rejection, TokenId};
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::controller::{Caller, ControlError, Op, Tokens, ids, tokens};
use crate::state::{AccountId, Credential, Source, Token};

/// How long a person's sign-in waits for a leader. It cannot be repeated without another visit to the provider.
const LEADER_WAIT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Tokens<'_> {
    /// Creates a session that lasts at most `lifetime`. Returns it with its secret, `sk_<id>_<secret>`.
    ///
    /// # Errors
    /// Fails if the commit fails, or if the account has used up its sign-ins for the day.
    pub async fn sign_in(
        self,
        credential: Credential,
        source: Source,
        lifetime: Duration,
    ) -> Result<(Token, String), ControlError> {
        let id = ids::token_id(&self.controller.random().bits());
        let (secret_sha256, bearer) = tokens::new_secret(&self.controller.random().bits(), &id);
        let account = credential.account();
        let wait = if matches!(credential, Credential::Person { .. }) { LEADER_WAIT } else { Duration::ZERO };
        let deadline = Instant::now() + wait;
        let expires_at = self.controller.now().plus_ms(u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX));
        let op = Op::SignIn { id: id.clone(), credential, secret_sha256, expires_at, source };
        self.commit_sign_in(&account, op, deadline).await?;
        let session = self.get(&id).ok_or_else(|| Rejection::not_found("session", &id))?;
        info!(principal = %session.principal, grants = %session.grants, session = %id, %source, "signed in");
        Ok((session, bearer))
    }

    /// Commits `op` unless `account` has reached its limit. Retries until `deadline` while the group is unavailable.
    async fn commit_sign_in(self, account: &AccountId, op: Op, deadline: Instant) -> Result<(), ControlError> {
        loop {
            // Hold the lock from the check of the limit until the commit, or concurrent sign-ins could all pass the
            // check.
            let guard = self.memory.session_lock.lock().await;
            let clock = &self.controller.inner.clock;
            self.controller.read(|state| state.check_sign_in_limit(account, state.now.max(clock.now())))?;
            match self.controller.submit(&Caller::system("sign-in"), op.clone()).await {
                // `Exists` means that an earlier attempt has committed, although it timed out.
                Ok(_) | Err(ControlError::Rejected(Rejection::Exists { .. })) => return Ok(()),
                Err(ControlError::Unavailable(_) | ControlError::Timeout) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
            drop(guard);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Ends a session on all members.
    ///
    /// # Errors
    /// Fails if the commit fails, or if the token is no session.
    pub async fn sign_out(self, id: &TokenId, source: Source) -> Result<(), ControlError> {
        let _guard = self.memory.session_lock.lock().await;
        let session = self.get(id).filter(|token| token.session_of.is_some());
        let session = session.ok_or_else(|| Rejection::conflict(format!("token {id} is not a session")))?;
        self.controller.submit(&Caller::system("sign-out"), Op::SignOut { id: id.clone() }).await?;
        info!(principal = %session.principal, session = %id, %source, "signed out");
        Ok(())
    }
}
