//! Moves the keys of open slots with `MIGRATE`, from the server that has them to the other, and says of each slot what
//! came of it. What the replies mean: `cluster.c` of Redis 7.0, `migrateCommand`.

mod reconcile;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use redis::{Cmd, Value};
use tokio::time::sleep;

use super::account::{Counted, Sent};
use super::advice;
use super::hold::{self, Guard, Heard};
use super::keys::{Listings, list_keys, too_big};
use super::link::{Link, LinkError, Refusal};
use super::links::Links;
use super::pace::{Bucket, Pace};
use super::portion::{BYTES_MAX, Batch};
use super::sight::{Fault, Sight};
use super::value::{command, list, text};
use crate::domain::{self, MIGRATE_BYTES_PER_MS, Slot, SlotSet, advised};
use crate::driver::Job;

/// Time for one write or read of `MIGRATE`: a source that waits longer is taken for dead by the others.
const MIGRATE_MS: u64 = 500;
/// Taken where the server does not tell how long it may be silent.
const NODE_TIMEOUT_MS: u64 = 15_000;
/// How often a batch is tried whose end is not known, before both ends are looked at again.
const TRIES: u32 = 4;
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// What came of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Drained {
    /// Every key that was there when they were listed has moved.
    Emptied,
    /// Look at both ends again.
    Again(String),
    /// A person has to look.
    Halted(String),
}

/// From where to where, and on which conditions.
pub(super) struct Drain<'a> {
    pub(super) links: &'a Arc<Links>,
    pub(super) job: &'a Job,
    pub(super) source: &'a Sight,
    pub(super) target: &'a Sight,
    pub(super) bucket: &'a Bucket,
    /// The history of the source's data when the target was seen without keys of the slot: all that it has since came from there. None
    /// where the source had closed the slot meanwhile.
    pub(super) trusted: &'a BTreeMap<Slot, Option<String>>,
    /// The source does not own the slots, but imports them: keys are taken back.
    pub(super) homeward: bool,
    /// A larger key stays where it is, if there is a limit.
    pub(super) largest: Option<u64>,
    /// How many portions went: what clients do to the keys is no progress.
    pub(super) sent: &'a AtomicU64,
}

impl Drain<'_> {
    /// Moves all keys of the slots. `known`: what has been listed already.
    pub(super) async fn run(
        &self,
        slots: &[Slot],
        known: &mut Listings,
        pace: &mut Pace,
    ) -> Result<BTreeMap<Slot, Drained>, Fault> {
        let (own, shared);
        let link: &Link = match self.links.own(&self.job.cluster, &self.source.node).await {
            // Who was let in before its password was changed still is: keys that have moved can come home.
            Err(LinkError::Denied { .. }) => {
                shared = self.links.shared(&self.job.cluster, &self.source.node).await?;
                &shared
            }
            new => {
                own = new?;
                &own
            }
        };
        let target = self.target_for(link).await?;
        if link.way().is_zero() {
            // Else the first portion would be taken for the way.
            drop(link.ask(&command(&["PING"]), link.timeout()).await?);
        }
        if pace.is_new() {
            // It writes its log after the command, and does not count the time for that.
            pace.begin(if writes_log_first(link).await? { None } else { counted(link).await? });
        }
        let mut ends: BTreeMap<Slot, Drained> = BTreeMap::new();
        loop {
            let left = |slot: &&Slot| !ends.contains_key(slot);
            let unlisted: Vec<Slot> =
                slots.iter().filter(left).filter(|slot| !known.contains_key(slot)).copied().collect();
            if !unlisted.is_empty() {
                self.job.lease.held().await;
                known.extend(list_keys(link, &unlisted, self.links.settings().busy, self.homeward).await?);
            }
            let mut batches = VecDeque::new();
            for slot in slots.iter().filter(left).copied().collect::<Vec<_>>() {
                let listing = known.remove(&slot).unwrap_or_default();
                if let Some(why) = self.largest.and_then(|limit| too_big(&listing, limit)) {
                    ends.insert(slot, Drained::Halted(why));
                    continue;
                }
                if listing.complete {
                    ends.insert(slot, Drained::Emptied);
                }
                if !listing.keys.is_empty() {
                    batches.push_back(Batch { slot, keys: listing.keys.into(), tries: 0 });
                }
            }
            if batches.is_empty() {
                return Ok(ends);
            }
            self.send((link, &target), batches, &mut ends, pace).await?;
            self.links.settings().failpoints.reach("in-drain").await;
        }
    }

    /// Where the source finds the target. A name it would look up by itself, and might come to an address that nobody checked.
    async fn target_for(&self, source: &Link) -> Result<String, Fault> {
        let node = &self.target.node;
        // Where nothing was checked the source finds it as it always does: names may mean something else there.
        if node.host.as_str().parse::<IpAddr>().is_ok() || self.links.settings().networks.allowed.is_empty() {
            return Ok(node.host.as_str().to_owned());
        }
        let ip = self.links.shared(&self.job.cluster, node).await?.ip().to_canonical();
        if !ip.is_loopback() || source.ip().to_canonical().is_loopback() {
            return Ok(ip.to_string());
        }
        // A host's own name is often one of loopback there, and the source would look on its own machine.
        let why = format!("{node} is {ip} for this controller, which is no address for {}", self.source.node);
        Err(Fault::Lasting(advised(&why, "give the address at which the others reach it (node set)")))
    }

    /// Sends batches, a few at a time. `target`: where the source finds it.
    async fn send(
        &self,
        (link, target): (&Link, &str),
        mut batches: VecDeque<Batch>,
        ends: &mut BTreeMap<Slot, Drained>,
        pace: &mut Pace,
    ) -> Result<(), Fault> {
        let largest = batches.iter().flat_map(|batch| &batch.keys).map(|key| key.bytes).max();
        let node_timeout_ms = match largest {
            Some(bytes) if bytes > BYTES_MAX => node_timeout_ms(link).await?.unwrap_or(NODE_TIMEOUT_MS),
            _ => NODE_TIMEOUT_MS,
        };
        while !batches.is_empty() {
            let group = next_group(&mut batches, ends, pace);
            if group.is_empty() {
                break;
            }
            let bytes = group.iter().map(Batch::bytes).sum();
            let wait_ms: u64 = group.iter().map(|batch| migrate_ms(batch.bytes(), node_timeout_ms)).sum();
            self.bucket.take(bytes, self.job.limits.bytes_per_second).await;
            self.job.lease.held().await;
            let commands = group.iter().map(|batch| self.migrate(target, batch, node_timeout_ms, false)).collect();
            let (begun, way) = (Instant::now(), link.way());
            let replies = link.pipeline(commands, link.timeout() + Duration::from_millis(4 * wait_ms)).await;
            let replies = replies.inspect_err(|_| {
                hold::warn_of_stale_copies(self.job, self.target, &group.iter().map(|batch| batch.slot).collect());
            })?;
            let took = begun.elapsed();
            // By itself: clients that wait for the keys need not wait for this as well. What the replies say counts, whatever comes of it.
            let told = if pace.asks() { counted(link).await.unwrap_or_default() } else { None };
            let moved = |(_, reply): &(&Batch, &Result<Value, Refusal>)| {
                reply.as_ref().is_ok_and(|said| text(said) != Some("NOKEY"))
            };
            let weight = group.iter().zip(&replies).filter(moved).map(|(batch, _)| batch.weight()).sum();
            let commands = u32::try_from(group.len()).expect("a few");
            pace.note(Sent { commands, weight, took, way }, told);
            let (mut silent, mut refused) = (None, BTreeSet::new());
            let mut unguarded = SlotSet::new();
            for (mut batch, reply) in group.into_iter().zip(replies) {
                let Err(refusal) = reply.map(|said| self.count(&said)) else { continue };
                match self.guard().hears(batch.slot, batch.names(), &refusal) {
                    Heard::Held => {
                        let why = self.told(&refusal);
                        silent = Some(why.clone());
                        ends.insert(batch.slot, Drained::Again(why));
                        continue;
                    }
                    Heard::Refused => {
                        refused.insert(batch.slot);
                    }
                    Heard::Unguarded => {
                        batches.push_back(batch);
                        continue;
                    }
                    Heard::Other => {}
                }
                match judge(&refusal) {
                    Verdict::Conflict => {
                        if let Some(end) = self.reconcile((link, target), &batch, node_timeout_ms).await? {
                            ends.insert(batch.slot, end);
                        }
                    }
                    // Both ends may have the keys now. What the source still has is sent once more; where the target has
                    // it too, it says so.
                    Verdict::Unknown if batch.tries < TRIES => {
                        unguarded.insert(batch.slot);
                        batch.tries += 1;
                        sleep(TRY_AGAIN * batch.tries).await;
                        batches.push_back(batch);
                    }
                    Verdict::Unknown | Verdict::Again => {
                        ends.insert(batch.slot, Drained::Again(self.told(&refusal)));
                    }
                    // A target that was started anew has lost the user of the term: it is let in again when it is looked at.
                    Verdict::Denied
                        if !refusal.text().contains("NOPERM") && self.links.is_fenced(&self.job.cluster) =>
                    {
                        ends.insert(batch.slot, Drained::Again(self.told(&refusal)));
                    }
                    Verdict::Denied => {
                        ends.insert(batch.slot, Drained::Halted(self.told(&refusal)));
                    }
                }
            }
            hold::warn_of_stale_copies(self.job, self.target, &unguarded);
            hold::resume(self.links, self.job, (self.source, self.target), &refused).await?;
            if let Some(why) = silent {
                put_off(&mut batches, ends, &why);
            }
        }
        Ok(())
    }

    fn count(&self, said: &Value) {
        if text(said) != Some("NOKEY") {
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn guard(&self) -> Guard<'_> {
        Guard::new((self.links, self.job), self.source, self.target, self.homeward, self.trusted)
    }

    fn told(&self, refusal: &Refusal) -> String {
        let (source, target) = (&self.source.node, &self.target.node);
        let why = format!("{source} answered to MIGRATE to {target}: {}", hold::said(refusal));
        let settings = self.links.settings();
        let [mut whose, other] = [source, target].map(|node| settings.table(&node.host, node.port));
        if whose != other {
            whose = format!("{whose} and that of {other}");
        }
        advised(&why, &advice::of_refusal(refusal, &whose))
    }

    fn migrate(&self, target: &str, batch: &Batch, node_timeout_ms: u64, replace: bool) -> Cmd {
        let to = &self.target.node;
        let mut migrate = command(&["MIGRATE", target]);
        migrate.arg(to.port).arg("").arg(0).arg(migrate_ms(batch.bytes(), node_timeout_ms));
        if replace {
            migrate.arg("REPLACE");
        }
        if let Some(credentials) = self.links.credentials(&self.job.cluster, to) {
            match &credentials.username {
                Some(username) => migrate.arg("AUTH2").arg(username).arg(credentials.password.expose()),
                None => migrate.arg("AUTH").arg(credentials.password.expose()),
            };
        }
        migrate.arg("KEYS");
        for key in &batch.keys {
            migrate.arg(key.name.as_slice());
        }
        self.guard().around(migrate, batch.slot, batch.keys.len())
    }
}

/// What a refusal of `MIGRATE` means.
enum Verdict {
    Conflict,
    Unknown,
    Again,
    Denied,
}

fn judge(refusal: &Refusal) -> Verdict {
    let text = refusal.text();
    if text.contains("BUSYKEY") {
        Verdict::Conflict
    } else if refusal.code() == "IOERR" {
        Verdict::Unknown
    } else if refusal.denies() || ["NOAUTH", "WRONGPASS", "NOPERM"].iter().any(|word| text.contains(word)) {
        Verdict::Denied
    } else {
        // MOVED: the target lost what it had set. OOM, LOADING, CLUSTERDOWN: it may pass.
        Verdict::Again
    }
}

/// Takes out what goes in one go: a portion of one slot, or several small slots.
fn next_group(batches: &mut VecDeque<Batch>, ends: &BTreeMap<Slot, Drained>, pace: &Pace) -> Vec<Batch> {
    let (mut group, mut heavy) = (Vec::new(), 0);
    while let Some(batch) = batches.front_mut() {
        // What stopped a slot stops its other keys.
        if matches!(ends.get(&batch.slot), Some(Drained::Again(_) | Drained::Halted(_))) {
            batches.pop_front();
            continue;
        }
        let (count, weight) = batch.next(pace.weight_max());
        if !group.is_empty() && heavy + weight > pace.together_max() {
            break;
        }
        heavy += weight;
        group.push(batch.take(count));
        if batch.keys.is_empty() {
            batches.pop_front();
        }
    }
    group
}

/// Sends none of these: where the target is silent each would keep the source from its clients for as long again.
fn put_off(batches: &mut VecDeque<Batch>, ends: &mut BTreeMap<Slot, Drained>, why: &str) {
    for batch in batches.drain(..) {
        if !matches!(ends.get(&batch.slot), Some(Drained::Again(_) | Drained::Halted(_))) {
            ends.insert(batch.slot, Drained::Again(why.to_owned()));
        }
    }
}

fn migrate_ms(bytes: u64, node_timeout_ms: u64) -> u64 {
    (MIGRATE_MS + bytes.saturating_sub(BYTES_MAX) / MIGRATE_BYTES_PER_MS).min(node_timeout_ms / 2).max(1)
}

async fn node_timeout_ms(link: &Link) -> Result<Option<u64>, Fault> {
    Ok(setting(link, "cluster-node-timeout").await?.and_then(|text| text.parse().ok()))
}

/// How large a key may be whose move keeps both servers silent for no more than half of the time after which the others take them for dead.
pub(super) async fn bearable_bytes(link: &Link) -> Result<u64, Fault> {
    Ok(domain::max_safe_key_bytes(node_timeout_ms(link).await?.unwrap_or(domain::ASSUMED_NODE_TIMEOUT_MS)))
}

async fn writes_log_first(link: &Link) -> Result<bool, Fault> {
    Ok(setting(link, "appendonly").await?.as_deref() == Some("yes")
        && setting(link, "appendfsync").await?.as_deref() == Some("always"))
}

/// What the server has counted so far; none where it does not tell.
async fn counted(link: &Link) -> Result<Option<Counted>, Fault> {
    let answer = link.ask(&Counted::question(), link.timeout()).await?;
    Ok(answer.ok().as_ref().and_then(Counted::read))
}

/// A setting of the server; none where it is not told.
async fn setting(link: &Link, name: &str) -> Result<Option<String>, Fault> {
    let reply = link.ask(&command(&["CONFIG", "GET", name]), link.timeout()).await?;
    let value = reply.ok();
    Ok(value.as_ref().and_then(list).and_then(|pair| text(pair.get(1)?)).map(str::to_owned))
}
