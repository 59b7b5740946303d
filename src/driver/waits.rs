//! What actions in flight wait for, by their driver's word: told to a person long before the driver gives up. And what has gone
//! wrong for good meanwhile: told for ever.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, watch};

use crate::domain::{ActionId, SlotSet};

/// What the actions of one rollout wait for, and warn of. Cheap to clone; clones share it.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    said: Mutex<BTreeMap<ActionId, String>>,
    warned: Mutex<Warned>,
    news: Notify,
    ends: watch::Sender<bool>,
}

/// What was warned of so far, each once, and how much of it is kept with the rollout.
#[derive(Debug, Default)]
struct Warned {
    all: Vec<(ActionId, String)>,
    kept: usize,
    /// Data loss reports, oldest first.
    data_loss: Vec<(ActionId, SlotSet, String)>,
    data_loss_committed: usize,
}

impl Waits {
    /// An action waits for something, or goes on.
    pub fn say(&self, action: ActionId, why: Option<String>) {
        let mut said = self.0.said.lock().unwrap_or_else(PoisonError::into_inner);
        let before = match why {
            Some(why) => said.insert(action, why),
            None => said.remove(&action),
        };
        if before.is_some() != said.contains_key(&action) {
            self.0.news.notify_one();
        }
    }

    /// The first of the actions that wait, and for what.
    #[must_use]
    pub fn first(&self) -> Option<(ActionId, String)> {
        let said = self.0.said.lock().unwrap_or_else(PoisonError::into_inner);
        said.iter().next().map(|(action, why)| (*action, why.clone()))
    }

    /// Queues evidence of lost keys for the executor to commit. Duplicates are ignored.
    pub fn report_data_loss(&self, action: ActionId, slots: &SlotSet, message: &str) {
        let report = (action, slots.clone(), message.to_owned());
        let mut state = self.warned();
        if !state.data_loss.contains(&report) {
            state.data_loss.push(report);
            self.0.news.notify_one();
        }
    }

    /// Returns the action, slots and message of the oldest uncommitted data loss report.
    #[must_use]
    pub fn pending_data_loss(&self) -> Option<(ActionId, SlotSet, String)> {
        let state = self.warned();
        state.data_loss.get(state.data_loss_committed).cloned()
    }

    /// Removes the oldest data loss report, after it was committed.
    pub fn pop_data_loss(&self) {
        self.warned().data_loss_committed += 1;
    }

    /// Queues a warning for the executor to commit. Duplicates are ignored.
    pub fn warn(&self, action: ActionId, message: &str) {
        let warning = (action, message.to_owned());
        let mut warned = self.warned();
        if !warned.all.contains(&warning) {
            warned.all.push(warning);
            self.0.news.notify_one();
        }
    }

    /// Returns the oldest uncommitted warning as one line.
    #[cfg(test)]
    pub(crate) fn warning(&self) -> Option<String> {
        self.pending_warning().map(|(action, message)| format!("action {action}: {message}"))
    }

    /// Returns the action and message of the oldest uncommitted warning.
    #[must_use]
    pub fn pending_warning(&self) -> Option<(ActionId, String)> {
        let warned = self.warned();
        warned.all.get(warned.kept).cloned()
    }

    /// The first warning is kept: on to the next.
    pub fn keep(&self) {
        self.warned().kept += 1;
    }

    fn warned(&self) -> MutexGuard<'_, Warned> {
        self.0.warned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when an action has begun to wait, or has gone on, or when something was warned of.
    pub async fn changed(&self) {
        self.0.news.notified().await;
    }

    /// The rollout is being aborted or rolled back: what has not begun at the nodes need not begin.
    pub fn end(&self) {
        self.0.ends.send_if_modified(|ends| !std::mem::replace(ends, true));
    }

    /// Whether the rollout is being aborted or rolled back.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        *self.0.ends.borrow()
    }

    /// Returns when the rollout is being aborted or rolled back.
    pub async fn ended(&self) {
        // The sender lives as long as this.
        drop(self.0.ends.subscribe().wait_for(|ends| *ends).await);
    }
}
