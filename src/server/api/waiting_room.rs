//! Limits the number of waiting requests, and wakes each one when it must check whether it may go on waiting.
//!
//! A change of a topology ends thousands of long polls at once. Timers and channels keep their waiters in linked lists,
//! so leaving one touches the memory of other requests, which is not in the CPU's cache. A request therefore has only a
//! *seat* in one table, and a single task looks through that table at each tick.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A request is woken up to this much later than it has asked for. One wakeup of a thread then serves many requests.
pub(super) const TICK: Duration = Duration::from_millis(50);

/// The seats for one kind of long polls and event streams.
pub struct WaitingRoom {
    table: Arc<Mutex<Table>>,
    seats_max: usize,
    /// Counts the changes of the state that have removed a token.
    revocations: watch::Receiver<u64>,
}

#[derive(Default)]
struct Table {
    /// A seat has no alarm while its request is awake.
    seats: Slab<Option<Alarm>>,
    /// Whether the task of `tick` is running. It ends when the room is empty.
    is_ticking: bool,
}

/// When to wake a request.
pub(super) struct Alarm {
    pub(super) due: Instant,
    /// The count of revocations before the request last checked its token. Any other count wakes the request early.
    pub(super) revocations: u64,
    pub(super) waker: Waker,
}

/// The place of one request, which is free again when this is dropped.
pub(super) struct Seat {
    table: Arc<Mutex<Table>>,
    index: usize,
}

impl WaitingRoom {
    pub fn new(seats_max: usize, revocations: watch::Receiver<u64>) -> Self {
        Self { table: Arc::default(), seats_max, revocations }
    }

    pub(super) const fn seats_max(&self) -> usize {
        self.seats_max
    }

    /// Returns `None` if the room is full.
    pub(super) fn take_seat(&self) -> Option<Seat> {
        let mut table = self.table.lock();
        if table.seats.len() >= self.seats_max {
            return None;
        }
        if !table.is_ticking {
            table.is_ticking = true;
            tokio::spawn(tick(Arc::clone(&self.table), self.revocations.clone()));
        }
        Some(Seat { table: Arc::clone(&self.table), index: table.seats.insert(None) })
    }
}

impl Seat {
    /// Replaces the alarm of this seat.
    pub(super) fn set(&self, alarm: Alarm) {
        self.table.lock().seats[self.index] = Some(alarm);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.table.lock().seats.remove(self.index);
    }
}

/// Wakes the requests whose alarm is due, until the room is empty.
async fn tick(table: Arc<Mutex<Table>>, revocations: watch::Receiver<u64>) {
    loop {
        sleep(TICK).await;
        let (now, revocations) = (Instant::now(), *revocations.borrow());
        let is_due = |alarm: &mut Alarm| alarm.due <= now || alarm.revocations != revocations;
        let due: Vec<Alarm> = {
            let mut table = table.lock();
            if table.seats.is_empty() {
                *table = Table::default();
                return;
            }
            table.seats.iter_mut().filter_map(|(_, alarm)| alarm.take_if(is_due)).collect()
        };
        for alarm in due {
            alarm.waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Wakeups(AtomicUsize);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sets an alarm in `seconds`, and returns a function that counts its wakeups.
    fn set(seat: &Seat, seconds: u64, revocations: u64) -> impl Fn() -> usize + use<> {
        let wakeups = Arc::new(Wakeups::default());
        let due = Instant::now() + Duration::from_secs(seconds);
        seat.set(Alarm { due, revocations, waker: Arc::clone(&wakeups).into() });
        move || wakeups.0.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_alarm_of_a_seat_wakes_it_and_only_once() {
        let room = WaitingRoom::new(2, watch::channel(0).1);
        let (first, second) = (room.take_seat().unwrap(), room.take_seat().unwrap());
        let (replaced, early, late) = (set(&first, 1, 0), set(&first, 2, 0), set(&second, 4, 0));
        sleep(Duration::from_millis(1990)).await;
        assert_eq!([replaced(), early(), late()], [0, 0, 0]);
        sleep(Duration::from_millis(70)).await;
        assert_eq!([replaced(), early(), late()], [0, 1, 0]);
        sleep(Duration::from_secs(10)).await;
        assert_eq!([replaced(), early(), late()], [0, 1, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn revocation_between_the_check_of_a_token_and_its_alarm_is_not_missed() {
        let (revocations, count) = watch::channel(0);
        let room = WaitingRoom::new(2, count);
        let (first, second) = (room.take_seat().unwrap(), room.take_seat().unwrap());
        revocations.send_replace(1);
        sleep(Duration::from_secs(1)).await;
        let (checked_before, checked_after) = (set(&first, 50, 0), set(&second, 50, 1));
        sleep(Duration::from_millis(60)).await;
        assert_eq!([checked_before(), checked_after()], [1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn seat_is_free_when_its_request_ends_and_an_emptied_room_ticks_again() {
        let room = WaitingRoom::new(1, watch::channel(0).1);
        let seat = room.take_seat().unwrap();
        assert!(room.take_seat().is_none());
        let abandoned = set(&seat, 1, 0);
        drop(seat);
        sleep(Duration::from_secs(5)).await;
        let seat = room.take_seat().unwrap();
        let current = set(&seat, 1, 0);
        sleep(Duration::from_secs(2)).await;
        assert_eq!([abandoned(), current()], [0, 1]);
    }
}
