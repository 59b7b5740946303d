//! Keeps the counters of each slot in memory, and writes each change to the database. `schema.sql` has the fencing.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use deadpool_postgres::{Client, Pool};
use slotkeeper_client::domain::{SLOT_COUNT, Slot};
use tokio::sync::Mutex;
use tokio::time::timeout;

const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Counters {
    database: Pool,
    /// The state of each slot, from its first request on.
    slots: Vec<Mutex<Option<LoadedSlot>>>,
}

struct LoadedSlot {
    ownership: u64,
    /// The result of `take_slot`, which the database checks in each write.
    load: i64,
    values: HashMap<String, i64>,
}

impl Counters {
    pub fn new(database: Pool) -> Self {
        let slots = (0..SLOT_COUNT).map(|_| Mutex::default()).collect();
        Self { database, slots }
    }

    pub async fn check_database(&self) -> Result<()> {
        self.database.get().await?.batch_execute("SELECT FROM slots LIMIT 0").await?;
        Ok(())
    }

    /// Adds one to the counter `name`, unless `request` has done so before. Returns the result of that request.
    pub async fn increment(&self, slot: Slot, ownership: u64, name: &str, request: &str) -> Result<i64> {
        let written = timeout(WRITE_TIMEOUT, self.write(slot, ownership, name, request)).await;
        written.context("the database has not replied")?
    }

    /// Frees the memory of a slot.
    pub async fn forget(&self, slot: Slot) {
        *self.slots[slot.index()].lock().await = None;
    }

    async fn write(&self, slot: Slot, ownership: u64, name: &str, request: &str) -> Result<i64> {
        let mut state = self.slots[slot.index()].lock().await;
        let database = self.database.get().await?;
        let slot = i32::from(slot.get());
        // The state is put back only after a success, because a failed or cancelled write may still have committed.
        let mut loaded = match state.take() {
            Some(loaded) if loaded.ownership == ownership => loaded,
            _ => load_slot(&database, slot, ownership).await?,
        };
        let value = loaded.values.entry(name.to_owned()).or_default();
        let statement = database.prepare_cached("SELECT write_counter($1, $2, $3, $4, $5)").await?;
        let row = database.query_one(&statement, &[&slot, &loaded.load, &name, &request, &(*value + 1)]).await?;
        let reply: i64 = row.try_get(0)?;
        // The reply to a repeated request can be an old value.
        *value = reply.max(*value);
        *state = Some(loaded);
        Ok(reply)
    }
}

/// Fences the former owner, and only then reads the counters. In the other order, it could write in between.
async fn load_slot(database: &Client, slot: i32, ownership: u64) -> Result<LoadedSlot> {
    let taken = database.query_one("SELECT take_slot($1, $2)", &[&slot, &i64::try_from(ownership)?]).await?;
    let load: Option<i64> = taken.try_get(0)?;
    let load = load.with_context(|| format!("slot {slot} has a newer owner"))?;
    let mut values = HashMap::new();
    for row in database.query("SELECT name, value FROM counters WHERE slot = $1", &[&slot]).await? {
        values.insert(row.try_get(0)?, row.try_get(1)?);
    }
    Ok(LoadedSlot { ownership, load, values })
}
