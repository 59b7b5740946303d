//! The signal with which the executor stops a move before all of its slots have moved.
//!
//! The executor requests a stop for a pause, an abort or an urgent plan. A classic migration then begins no further
//! turn, and an atomic one no further transfer.

use tokio::sync::watch;

/// What a stop does with an atomic transfer that is running. A classic migration always finishes its open slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopMode {
    /// The transfer runs to its end. This is for reasons that can recur, such as overload: a long transfer that was
    /// cancelled each time would never complete.
    FinishTransfer,
    /// The transfer is cancelled unless it ends within a short time.
    CancelTransfer,
    /// Like `CancelTransfer`, and the move may get no further attempt, even if it leaves slots open.
    GiveUp,
}

/// Asks one move to begin no further turn or transfer. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct StopSignal(watch::Sender<Option<StopMode>>);

impl StopSignal {
    /// Requests a stop. A later request cannot weaken an earlier one.
    pub fn request(&self, mode: StopMode) {
        self.0.send_modify(|current| *current = Some(mode).max(*current));
    }

    /// Returns how the move must stop, or `None` if it may continue.
    #[must_use]
    pub fn mode(&self) -> Option<StopMode> {
        *self.0.borrow()
    }

    /// Returns whether the move must stop.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.mode().is_some()
    }

    /// Waits until the move must stop.
    pub async fn wait(&self) {
        // This cannot fail, because `self` owns the sender.
        drop(self.0.subscribe().wait_for(Option::is_some).await);
    }
}
