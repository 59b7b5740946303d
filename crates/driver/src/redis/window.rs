//! Limits how many migrated keys a target has that its replicas may still lack.
//!
//! `MIGRATE` deletes keys on the source before the target has replicated them, so the driver must keep their copies in
//! memory. All moves to one target therefore share a sliding *window* of `WINDOW_KEYS` or `WINDOW_BYTES`. A batch of
//! keys goes through three stages:
//!
//! 1. Reserved: `Window::reserve` has found room for it, and its `MIGRATE` may be sent. `share` is the room that it
//!    takes.
//! 2. Answered: the `MIGRATE` has ended, and the caller has dropped its `Reservation`.
//! 3. Confirmed: a *confirmation* has read the target's replication offset, and has waited until the replicas reached
//!    it. The batch's room is free again.
//!
//! A confirmation covers the batches that were answered before it began, so other batches can be in flight meanwhile.
//! Its result is a checkpoint.

use std::sync::{Arc, OnceLock};

use slotkeeper_core::domain::{Checkpoint, WINDOW_BYTES, WINDOW_KEYS};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::confirm::{CONFIRM_TIMEOUT, Replicas};
use super::probe::NodeError;

/// Returns how much of the window a batch takes, from 0 to [`WINDOW_KEYS`]. A batch that is larger than the
/// window takes all of it, so that it can still be sent alone.
pub(super) fn window_share(keys: u64, bytes: u64) -> u64 {
    count_as_keys(keys, bytes).min(WINDOW_KEYS)
}

/// Returns `keys`, or the number of keys that take as much of a window as `bytes` do, whichever is larger. A window
/// limits both keys and bytes, and this expresses both in one unit.
pub(super) fn count_as_keys(keys: u64, bytes: u64) -> u64 {
    keys.max(bytes.saturating_mul(WINDOW_KEYS).div_ceil(WINDOW_BYTES))
}

/// The first position of a target that was read after some keys had arrived there. It is empty until then.
pub(crate) type EndMark = Arc<OnceLock<Checkpoint>>;

/// Limits the unconfirmed keys of one target, across all actions.
#[derive(Debug, Default)]
pub(crate) struct Window {
    state: watch::Sender<State>,
    /// Serves reservations in order, so that small batches cannot starve a large one.
    queue: Mutex<()>,
}

/// The four counters are running sums of shares. They never shrink, and
/// `reserved >= answered >= confirming >= confirmed`.
///
/// For example, with 500 reserved, 450 answered and 350 confirmed, 150 of the window are in use: 50 are in flight, and
/// 100 wait for the replicas.
#[derive(Debug, Default)]
struct State {
    reserved: u64,
    answered: u64,
    /// The value of `answered` when the last confirmation began.
    confirming: u64,
    confirmed: u64,
    /// The newest successful confirmation. While there is none, the window counts as full, because a former Raft leader
    /// may have sent keys that are still unconfirmed.
    latest: Option<Checkpoint>,
    /// The newest position that a confirmation has read on the target, whether or not the replicas have reached it.
    latest_read: Option<Checkpoint>,
    /// The marks of the answered batches that are still empty, each with a position from before its batch.
    unmarked: Vec<(Checkpoint, EndMark)>,
    running_confirmations: usize,
}

impl State {
    /// Returns the latest confirmation if it leaves room for `share`. A confirmation does not count if `primary` has
    /// restarted or been promoted since.
    fn find_room(&self, primary: &Checkpoint, share: u64) -> Option<Checkpoint> {
        let has_room = self.reserved - self.confirmed + share <= WINDOW_KEYS;
        let latest = self.latest.as_ref()?;
        if has_room && primary.continues(latest) { Some(latest.clone()) } else { None }
    }

    /// Records a `position` of the target that was read after the batches of `marks` were answered. It says nothing
    /// about a batch from before a restart or a promotion, whose mark stays empty for good.
    fn mark(&mut self, marks: &[(Checkpoint, EndMark)], position: &Checkpoint) {
        for (_, mark) in marks.iter().filter(|(before, _)| position.continues(before)) {
            mark.get_or_init(|| position.clone());
        }
        self.unmarked.retain(|(before, mark)| mark.get().is_none() && position.continues(before));
        self.latest_read = Some(position.clone());
    }

    /// Returns whether only a new confirmation can make room.
    const fn needs_confirmation(&self) -> bool {
        let has_unconfirmed_batches = self.answered > self.confirmed;
        // With nothing in flight, the window is blocked because `latest` is missing or is from before a restart.
        let is_nothing_in_flight = self.answered == self.reserved;
        self.running_confirmations == 0 && (has_unconfirmed_batches || is_nothing_in_flight)
    }
}

/// The permission to send one batch. Hold it until the replies to `MIGRATE` have arrived. If it is dropped earlier, a
/// confirmation could free its share before the target has the keys.
pub(crate) struct Reservation<'a> {
    /// The latest confirmation when the room was granted. The replicas have every batch that has left the window.
    pub(crate) confirmed: Checkpoint,
    /// A position of the target before the batch.
    pub(crate) start: Checkpoint,
    pub(crate) end: EndMark,
    window: &'a Window,
    share: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.window.state.send_modify(|state| {
            state.answered += self.share;
            state.unmarked.push((self.confirmed.clone(), Arc::clone(&self.end)));
        });
    }
}

/// Counts a confirmation until it ends or is cancelled.
struct RunningConfirmation<'a>(&'a Window);

impl Drop for RunningConfirmation<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.running_confirmations -= 1);
    }
}

impl Window {
    /// Waits until the window has room for `share`, a result of [`window_share`].
    ///
    /// # Errors
    /// Fails if the window is full and the replicas do not catch up. The window then stays full.
    pub(super) async fn reserve(&self, replicas: &Replicas<'_>, share: u64) -> Result<Reservation<'_>, NodeError> {
        // Held until this call returns, so that no other caller takes the room between the check and the reservation.
        let _queue_guard = self.queue.lock().await;
        let mut changes = self.state.subscribe();
        let find_room = |state: &State| state.find_room(replicas.primary_checkpoint(), share);
        loop {
            // Wait until there is room, or until no other task is going to make any. After the timeout, confirm in any
            // case, so that a lagging replica leads to an error instead of an endless wait.
            let can_act = changes.wait_for(|state| find_room(state).is_some() || state.needs_confirmation());
            drop(timeout(CONFIRM_TIMEOUT, can_act).await);
            let room = find_room(&self.state.borrow());
            if let Some(confirmed) = room {
                self.state.send_modify(|state| state.reserved += share);
                let start = self.state.borrow().latest_read.clone().unwrap_or_else(|| confirmed.clone());
                return Ok(Reservation { confirmed, start, end: EndMark::default(), window: self, share });
            }
            self.confirm(replicas).await?;
        }
    }

    /// Confirms the answered batches, unless a confirmation for all of them has already begun. The caller runs this
    /// after each reply, so that room is free before the next batch needs it. A failure is left for [`Self::reserve`]
    /// to report.
    pub(super) async fn slide(&self, replicas: &Replicas<'_>) {
        let has_news = |state: &State| state.answered > state.confirming;
        if has_news(&self.state.borrow()) {
            drop(self.confirm(replicas).await);
        }
    }

    /// Waits until the replicas have everything that the target has now, and returns that position.
    ///
    /// # Errors
    /// Fails if the replicas do not catch up.
    pub(crate) async fn confirm(&self, replicas: &Replicas<'_>) -> Result<Checkpoint, NodeError> {
        let mut covered = 0;
        let mut marks = Vec::new();
        self.state.send_modify(|state| {
            covered = state.answered;
            marks.clone_from(&state.unmarked);
            state.confirming = covered;
            state.running_confirmations += 1;
        });
        let _running = RunningConfirmation(self);
        // After a failover, the marks show which batches the new primary has. They matter most if the replicas lag.
        let set_marks = |position: &Checkpoint| self.state.send_modify(|state| state.mark(&marks, position));
        let checkpoint = replicas.read_and_confirm(set_marks).await?;
        self.state.send_modify(|state| {
            // Confirmations can overlap, and an older one may end last.
            if covered >= state.confirmed {
                state.confirmed = covered;
                state.latest = Some(checkpoint.clone());
            }
        });
        Ok(checkpoint)
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::Durability;

    use super::*;

    #[test]
    fn position_after_a_restart_marks_no_earlier_batch() {
        let position = |run_id: &str| Checkpoint {
            node: "a".parse().unwrap(),
            run_id: run_id.to_owned(),
            replication_id: run_id.to_owned(),
            offset: 1,
            fork: None,
            durability: Durability::None,
            uptime_ms: 0,
            evicted_keys: None,
        };
        let marks = ["old", "new"].map(|run_id| (position(run_id), EndMark::default()));
        let mut state = State { unmarked: marks.to_vec(), ..State::default() };
        state.mark(&marks, &position("new"));
        assert_eq!(marks.map(|(_, mark)| mark.get().cloned()), [None, Some(position("new"))]);
        assert!(state.unmarked.is_empty());
    }

    #[test]
    fn share_is_the_larger_of_keys_and_bytes() {
        assert_eq!(window_share(7, 700), 7);
        assert_eq!(window_share(2, 512 << 10), 100);
        assert_eq!(window_share(1, 64 << 20), 2000);
    }
}
