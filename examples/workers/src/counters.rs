//! Keeps the counters of each slot in memory, and saves them only when it releases the slot. A worker that fails loses
//! what it has counted since it acquired its slots. `schema.sql` has the fencing.

use std::collections::{HashMap, VecDeque};

use deadpool_postgres::Pool;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use slotkeeper_client::domain::SLOT_COUNT;
use slotkeeper_client::{CallbackError, SlotCallbacks, SlotGuard, WorkerRange};
use tracing::{info, warn};

/// A retry counts again if the counter has had this many other requests meanwhile.
const REQUESTS_KEPT: usize = 1000;

pub struct Counters {
    database: Pool,
    /// The counters of each slot, by name.
    slots: Vec<Mutex<HashMap<String, Counter>>>,
}

#[derive(Default, Serialize, Deserialize)]
struct Counter {
    value: usize,
    /// The IDs of the latest requests, the newest first. They move with the slot, so a retry is safe at its next owner.
    requests: VecDeque<String>,
}

impl Counters {
    pub fn new(database: Pool) -> Self {
        Self { database, slots: (0..SLOT_COUNT).map(|_| Mutex::default()).collect() }
    }

    /// Adds one to the counter `name`, unless `request` has done so before. Returns the result of that request.
    pub fn increment(&self, guard: &SlotGuard, name: String, request: String) -> usize {
        let mut counters = self.slots[guard.slot.index()].lock();
        let counter = counters.entry(name).or_default();
        if let Some(age) = counter.requests.iter().position(|earlier| *earlier == request) {
            return counter.value - age;
        }
        counter.requests.push_front(request);
        counter.requests.truncate(REQUESTS_KEPT);
        counter.value += 1;
        counter.value
    }

    async fn load(&self, ranges: &[WorkerRange]) -> Result<(), CallbackError> {
        let (mut firsts, mut lasts, mut numbers) = (Vec::new(), Vec::new(), Vec::new());
        for WorkerRange { range, ownership } in ranges {
            firsts.push(i32::from(range.first().get()));
            lasts.push(i32::from(range.last().get()));
            numbers.push(i64::try_from(*ownership)?);
        }
        let statement = "SELECT slot, state::text FROM acquire_slots($1, $2, $3)";
        for row in self.database.get().await?.query(statement, &[&firsts, &lasts, &numbers]).await? {
            let slot = usize::try_from(row.try_get::<_, i32>(0)?)?;
            *self.slots[slot].lock() = serde_json::from_str(row.try_get(1)?)?;
        }
        Ok(())
    }

    async fn save(&self, ranges: &[WorkerRange]) -> Result<(), CallbackError> {
        let (mut slots, mut numbers, mut states) = (Vec::new(), Vec::new(), Vec::new());
        for WorkerRange { range, ownership } in ranges {
            for slot in range.slots() {
                let counters = self.slots[slot.index()].lock();
                if !counters.is_empty() {
                    slots.push(i32::from(slot.get()));
                    numbers.push(i64::try_from(*ownership)?);
                    states.push(serde_json::to_string(&*counters)?);
                }
            }
        }
        if slots.is_empty() {
            return Ok(());
        }
        let statement = "SELECT save_slots($1, $2, $3)";
        let saved = self.database.get().await?.query(statement, &[&slots, &numbers, &states]).await?;
        if saved.len() < slots.len() {
            // This is no error, because a retry would be fenced too.
            warn!("dropped the state of {} slots, which have a later owner", slots.len() - saved.len());
        }
        Ok(())
    }

    fn forget(&self, ranges: &[WorkerRange]) {
        for slot in ranges.iter().flat_map(|owned| owned.range.slots()) {
            *self.slots[slot.index()].lock() = HashMap::new();
        }
    }
}

impl SlotCallbacks for Counters {
    async fn acquire(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        info!("acquiring slots {}", format_ranges(slots));
        // A release that has failed for good leaves its counters behind.
        self.forget(slots);
        self.load(slots).await.inspect_err(|error| warn!(error, "cannot load slots {}", format_ranges(slots)))
    }

    async fn release(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        self.save(slots).await.inspect_err(|error| warn!(error, "cannot save slots {}", format_ranges(slots)))?;
        self.forget(slots);
        info!("released slots {}", format_ranges(slots));
        Ok(())
    }
}

fn format_ranges(ranges: &[WorkerRange]) -> String {
    ranges.iter().map(|owned| owned.range.to_string()).collect::<Vec<_>>().join(",")
}
