//! Executes the steps of moves and joins on a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slotkeeper_core::domain::{Address, ShardId, Slot, SlotRange, Version, ranges_of};

use super::log::{Entry, Position, State};
use super::message::{Message, PAGE_BYTES_MAX, PAGE_RECORDS_MAX, Page, Reply, Step};
use super::replication::{Cursor, Export, REPLICA_TIMEOUT, Worker};
use super::slots::{Conflict, Status, View};
use super::store::{Error, Record, Store};
use crate::slot_of_key;

impl<S: Store> Worker<S> {
    /// Executes a step. The topology must have reached the step's fencing number.
    pub async fn execute(&mut self, Message { fence, step, .. }: Message) -> Result<Reply, Error> {
        self.recover().await?;
        let fence = fence.0;
        match step {
            Step::Replicate { shard, primary, position, entry } => {
                self.shared.check_sender(&shard, &primary)?;
                self.term = None;
                return self.follow(position, entry).await;
            }
            Step::Inspect { ranges } => {
                self.settle().await?;
                self.confirm().await?;
                return Ok(Reply { held: self.list_held(&ranges), ..Reply::default() });
            }
            Step::Read => return self.read(fence).await,
            Step::Copy { to } => return self.copy(fence, to).await,
            Step::Assign { ranges } => self.assign(fence, &ranges).await?,
            Step::Export { ranges, to, held } => self.export(fence, &ranges, to, &held).await?,
            Step::Write { page } => self.write(fence, page).await?,
            Step::Reset => self.reset(fence).await?,
            Step::Fill { position, entry, records, last } => self.fill(fence, position, entry, &records, last).await?,
            Step::Ready => {
                self.shared.find_shard(&self.shared.service.routes()).ok_or("the node is not in its topology")?;
                self.shared.check_data()?;
            }
        }
        Ok(Reply::default())
    }

    /// Thaws, takes or deletes the slots whose moves have ended.
    pub async fn settle(&mut self) -> Result<(), Error> {
        let unsettled = self.prepare().await?.ledger.list_unsettled();
        self.change(&unsettled, Vec::new(), |_, status, _| Ok(status)).await?;
        let routes = self.shared.service.routes();
        let moving = &routes.topology().moving;
        let is_moving = |range: &SlotRange| moving.iter().any(|moving| moving.range.contains(range.first()));
        self.exports.retain(|_, export| !moving.is_empty() && export.ranges.iter().all(is_moving));
        Ok(())
    }

    /// Settles the slots of `ranges`, passes each status through `rule`, and commits the result with `records`.
    async fn change(
        &mut self,
        ranges: &[SlotRange],
        records: Vec<Record>,
        rule: impl Fn(Slot, Status, View) -> Result<Status, Conflict>,
    ) -> Result<(), Error> {
        let mut entry = self.prepare().await?;
        let routes = self.shared.service.routes();
        let shard = &self.shared.require_primary(&routes)?.id;
        let (mut changes, mut cleared) = (Vec::new(), BTreeSet::new());
        for slot in ranges.iter().flat_map(|range| range.slots()) {
            let (old, view) = (entry.ledger.get(slot), View::of(routes.topology(), shard, slot));
            let settled = old.settle(view);
            let new = rule(slot, settled.clone(), view).map_err(|conflict| format!("slot {slot}: {conflict}"))?;
            if new != *old {
                cleared.extend((!settled.keeps_records(&new)).then_some(slot));
                changes.push((slot, new));
            }
        }
        if changes.is_empty() {
            return Ok(());
        }
        for run in changes.chunk_by(|(slot, status), (next, same)| slot.index() + 1 == next.index() && status == same) {
            entry.ledger.set(SlotRange::new(run[0].0, run[run.len() - 1].0)?, run[0].1.clone());
        }
        self.append(Entry { cleared: ranges_of(cleared), records, ..entry }).await
    }

    fn list_held(&self, ranges: &[SlotRange]) -> Vec<SlotRange> {
        let state = self.state();
        let slots: BTreeSet<Slot> = ranges.iter().flat_map(|range| range.slots()).collect();
        ranges_of(slots.into_iter().filter(|slot| *state.last.ledger.get(*slot) == Status::Held))
    }

    async fn assign(&mut self, fence: Version, ranges: &[SlotRange]) -> Result<(), Error> {
        // Old records would bring back the deleted keys of a lost shard, but may also be their last copy.
        let routes = self.shared.service.routes();
        for range in self.list_held(ranges) {
            let has_owner = routes.shard(range.first()).is_some();
            if has_owner && !self.shared.store.scan(range, b"", 1).await?.is_empty() {
                return Err(
                    format!("the node has old records of the slots {range}; a new node must start empty").into()
                );
            }
        }
        self.change(ranges, Vec::new(), |_, status, view| status.assign(view, fence)).await
    }

    async fn export(
        &mut self,
        fence: Version,
        ranges: &[SlotRange],
        to: ShardId,
        held: &[SlotRange],
    ) -> Result<(), Error> {
        if self.exports.contains_key(&fence) {
            return Err("the export has already begun".into());
        }
        self.change(ranges, Vec::new(), |slot, status, view| status.export(view, fence, &to, contains(held, slot)))
            .await?;
        let ranges = self.list_held(ranges);
        self.exports.retain(|other, export| *other > fence || ranges.is_empty() || export.ranges != ranges);
        let cursor = Cursor { ranges: ranges.clone(), from: Vec::new() };
        self.exports.insert(fence, Export { ranges, to, cursor, dirty: BTreeSet::new(), pages: 0, freezes_at: None });
        Ok(())
    }

    /// Returns the next page of a move: first all records, and then those that have changed meanwhile.
    async fn read(&mut self, fence: Version) -> Result<Reply, Error> {
        // An error ends the export, because a part of it may be used up.
        let mut export = self.exports.remove(&fence).ok_or("the export has ended")?;
        let mut last = false;
        let mut records = Vec::new();
        if export.cursor.ranges.is_empty() && export.pages > 0 {
            // Writes could outpace the copy, so it catches up for only as many pages as it has had.
            let freezes_at = *export.freezes_at.get_or_insert(2 * export.pages);
            let freezes = export.dirty.len() <= PAGE_RECORDS_MAX.into() || export.pages >= freezes_at;
            if freezes {
                self.change(&export.ranges, Vec::new(), |_, status, view| status.freeze(view, fence, &export.to))
                    .await?;
            }
            let mut bytes = 0;
            while records.len() < PAGE_RECORDS_MAX.into() && bytes < PAGE_BYTES_MAX {
                let Some(key) = export.dirty.pop_first() else { break };
                let record = Record { value: self.shared.store.get(slot_of_key(&key), &key).await?, key };
                bytes += record.count_bytes();
                records.push(record);
            }
            last = freezes && export.dirty.is_empty();
        } else {
            records = export.cursor.read(&self.shared.store).await?;
        }
        let reply = Reply::count(&records, last);
        let page = Page { number: export.pages, ranges: export.ranges.clone(), records, last };
        export.pages += 1;
        self.exports.extend((!last).then_some((fence, export)));
        Ok(Reply { page: Some(page), ..reply })
    }

    async fn write(&mut self, fence: Version, Page { number, ranges, records, last }: Page) -> Result<(), Error> {
        if !records.iter().all(|record| contains(&ranges, record.slot())) {
            return Err("a key of the page lies outside its ranges".into());
        }
        self.change(&ranges, records, |_, status, view| status.receive(view, fence, number, last)).await
    }

    async fn reset(&mut self, fence: Version) -> Result<(), Error> {
        let routes = self.shared.service.routes();
        let is_current = fence.generation == routes.version().generation && Some(fence) > self.state().reset_by;
        if !is_current || self.shared.find_shard(&routes).is_some() {
            return Err(Conflict::Fenced.into());
        }
        self.exports.clear();
        self.copies.clear();
        self.term = None;
        self.shared.is_outdated.store(false, Ordering::Relaxed);
        let state = State { last: Entry::default(), reset_by: Some(fence), is_partial: true };
        self.commit(Arc::new(state), &[SlotRange::ALL], &[]).await
    }

    /// Sends the next page of the shard to a joining node. After the last, no write succeeds without that node.
    async fn copy(&mut self, fence: Version, to: Address) -> Result<Reply, Error> {
        let mut next = self.prepare().await?;
        let state = self.state();
        if self.copies.get(&to).is_some_and(|(other, _)| *other > fence) {
            return Err(Conflict::Fenced.into());
        }
        let (mut cursor, entry) = match self.copies.remove(&to) {
            Some((other, cursor)) if other == fence => (cursor, None),
            _ => (Cursor { ranges: vec![SlotRange::ALL], from: Vec::new() }, Some(Box::new(state.last.clone()))),
        };
        let records = cursor.read(&self.shared.store).await?;
        let last = cursor.ranges.is_empty();
        let reply = Reply::count(&records, last);
        let fill = Step::Fill { position: state.last.position, entry, records, last };
        self.shared.service.send(&to, fence, fill, REPLICA_TIMEOUT).await?;
        if last {
            next.joiners.push((to, fence));
            self.append(next).await?;
        } else {
            self.copies.insert(to, (fence, cursor));
        }
        Ok(reply)
    }

    async fn fill(
        &mut self,
        fence: Version,
        position: Position,
        entry: Option<Box<Entry>>,
        records: &[Record],
        is_last: bool,
    ) -> Result<(), Error> {
        let state = self.state();
        if state.reset_by != Some(fence) || !state.is_partial {
            return Err(Conflict::Fenced.into());
        }
        let first = entry.filter(|_| state.last.position == Position::default());
        let last = first.map_or_else(|| state.last.clone(), |entry| *entry);
        if last.position != position {
            return Err("the node has missed writes during the copy".into());
        }
        self.commit(Arc::new(State { last, is_partial: !is_last, ..*state }), &[], records).await
    }
}

impl Cursor {
    async fn read(&mut self, store: &impl Store) -> Result<Vec<Record>, Error> {
        let Some(range) = self.ranges.pop() else { return Ok(Vec::new()) };
        let mut records = store.scan(range, &std::mem::take(&mut self.from), PAGE_RECORDS_MAX + 1).await?;
        let mut bytes = 0;
        let fits = |record: &&Record| {
            bytes += record.count_bytes();
            bytes - record.count_bytes() < PAGE_BYTES_MAX
        };
        let count = records.iter().take(PAGE_RECORDS_MAX.into()).take_while(fits).count();
        if let Some(next) = records.drain(count..).next() {
            self.ranges.push(SlotRange::new(next.slot(), range.last())?);
            self.from = next.key;
        }
        Ok(records)
    }
}

fn contains(ranges: &[SlotRange], slot: Slot) -> bool {
    ranges.iter().any(|range| range.contains(slot))
}
