//! Records observations and checks them against the guarantees in `docs/internals/consistency.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use slotkeeper::raft::Status;
use slotkeeper::state::{AuditHead, AuditRecord, Cluster, State};
use slotkeeper_core::domain::{
    ActionId, ActionState, Closure, Digest, MemberId, PlanId, PlanState, Rollout, SLOT_COUNT, ShardState, UNASSIGNED,
    Version,
};
use slotkeeper_driver::Direction;

use super::nodes::Nodes;

/// How long a leader may rely on a lease that a restarted member has forgotten: 600 ms plus network delay.
const LEASE_MAX_MS: u64 = 800;

/// The observed history of one run.
#[derive(Default)]
pub struct Oracle {
    pub now_ms: u64,
    /// When a member was last started.
    started_ms: u64,
    violations: Vec<String>,
    /// Hash of all events, for comparing runs.
    trace: u64,
    log: Option<String>,
    leaders: BTreeMap<u64, MemberId>,
    hashes: BTreeMap<u64, String>,
    published: BTreeMap<(MemberId, String), Version>,
    tags: BTreeMap<(String, Version), String>,
    client_versions: BTreeMap<(usize, String), Version>,
    registers: BTreeMap<String, Register>,
    /// Highest epoch of the register cluster that a completed operation has observed.
    epoch_floor: u64,
    written_at: BTreeMap<u64, String>,
    executed: BTreeSet<(PlanId, ActionId, bool)>,
    digests: BTreeMap<PlanId, String>,
    audited: BTreeMap<MemberId, AuditHead>,
    /// The term in which each host was leader at the last tick.
    leading: BTreeMap<u64, Option<u64>>,
    group_id: Option<String>,
    /// Addresses of all current and former members.
    addresses: BTreeMap<MemberId, String>,
    /// Member ID of each host.
    member_ids: BTreeMap<u64, MemberId>,
    /// IDs assigned to added members.
    assigned_ids: BTreeSet<MemberId>,
    progress: u64,
    pub nodes: Nodes,
    pub counts: Counts,
}

/// Operation counts, used to verify the coverage of the runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    pub writes: u64,
    pub unknown: u64,
    pub reads: u64,
    pub polls: u64,
    pub rollouts: u64,
    pub terms: u64,
    pub added: u64,
    pub promoted: u64,
    pub removed: u64,
    pub lost: u64,
    /// Snapshots installed on lagging members.
    pub snapshots: u64,
    /// States that were compared with another at the same index.
    pub compared: u64,
    pub keys: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.writes += other.writes;
        self.unknown += other.unknown;
        self.reads += other.reads;
        self.polls += other.polls;
        self.rollouts += other.rollouts;
        self.terms += other.terms;
        self.added += other.added;
        self.promoted += other.promoted;
        self.removed += other.removed;
        self.lost += other.lost;
        self.snapshots += other.snapshots;
        self.compared += other.compared;
        self.keys += other.keys;
    }
}

/// A compare-and-swap register. Revisions order its writes.
#[derive(Default)]
struct Register {
    values: BTreeMap<u64, String>,
    floor: u64,
    /// Values of writes that were definitely rejected.
    rejected: BTreeSet<String>,
}

impl Oracle {
    pub fn logging(log: bool) -> Self {
        Self { log: log.then(String::new), ..Self::default() }
    }

    pub fn violation(&mut self, message: impl Into<String>) {
        let message = format!("at {} ms: {}", self.now_ms, message.into());
        self.event(&message);
        self.violations.push(message);
    }

    fn check(&mut self, condition: bool, message: impl FnOnce() -> String) {
        if !condition {
            self.violation(message());
        }
    }

    /// Records an event. Runs with the same seed must record the same events at the same times.
    pub fn event(&mut self, message: &str) {
        let line = format!("{} {message}", self.now_ms);
        for byte in line.bytes() {
            self.trace = (self.trace ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if let Some(log) = &mut self.log {
            writeln!(log, "{line}").expect("writing to a String cannot fail");
        }
    }

    pub fn first_violation(&self) -> Option<&str> {
        self.violations.first().map(String::as_str)
    }

    pub const fn trace(&self) -> u64 {
        self.trace
    }

    pub fn take_log(&mut self) -> String {
        self.log.take().unwrap_or_default()
    }

    /// A counter that increases with each acknowledged write and each newly published version.
    pub const fn progress(&self) -> u64 {
        self.progress
    }

    /// Records a host's leader term at the end of a tick.
    pub fn observe_leadership(&mut self, host: u64, leading: Option<u64>) {
        self.leading.insert(host, leading);
        if let Some(term) = leading {
            self.record_leader(term, host);
        }
    }

    /// Checks that an executor stops acting within one tick of its member losing leadership.
    pub fn check_acting_term(&mut self, host: u64, term: u64, leading: Option<u64>) {
        let before = self.leading.get(&host).copied().flatten();
        self.check([before, leading].contains(&Some(term)), || {
            format!("member {host} acted in term {term}, but its leader term was {before:?} and is now {leading:?}")
        });
    }

    /// Checks that the ID of an added member was never used before.
    pub fn record_added_member(&mut self, member: MemberId) {
        self.counts.added += 1;
        let new = self.assigned_ids.insert(member) && !self.addresses.contains_key(&member);
        self.check(new, || format!("member ID {member} was reused"));
    }

    /// Checks that the group ID, member IDs and member addresses never change.
    pub fn check_membership(&mut self, host: u64, status: &Status) {
        let group_id = self.group_id.get_or_insert_with(|| status.group_id.clone()).clone();
        self.check(group_id == status.group_id, || format!("member {host} reports another group: {}", status.group_id));
        let number = *self.member_ids.entry(host).or_insert(status.id);
        self.check(number == status.id, || format!("host {host} is member {number} and {}", status.id));
        for (id, address) in &status.members {
            let known = self.addresses.entry(*id).or_insert_with(|| address.clone()).clone();
            self.check(known == *address, || format!("member {id} is at {known} and at {address}"));
        }
    }

    /// Checks that a term has at most one leader.
    fn record_leader(&mut self, term: u64, member: MemberId) {
        if self.leaders.get(&term) == Some(&member) {
            return;
        }
        self.event(&format!("member {member} leads in term {term}"));
        let other = self.leaders.insert(term, member);
        self.check(other.is_none(), || format!("members {other:?} and {member} lead in term {term}"));
        self.counts.terms = self.leaders.len() as u64;
    }

    /// Checks that members have identical state at the same log index.
    pub fn check_state_hash(&mut self, member: MemberId, index: u64, hash: &str) {
        let known = self.hashes.insert(index, hash.to_owned());
        self.counts.compared += u64::from(known.is_some());
        self.check(known.is_none_or(|known| known == hash), || {
            format!("state of member {member} diverged at index {index}")
        });
    }

    /// Checks that slot owners exist, approved plans are unchanged, and completed actions were executed.
    pub fn check_state(&mut self, member: MemberId, state: &State) {
        for (name, cluster) in &state.clusters {
            if name.as_str() == "default" {
                self.check_open_slots(cluster);
                self.check_discarded(cluster);
            }
            let owners = cluster.table.owners();
            let shards = cluster.shards.len();
            let wrong = owners.iter().position(|&owner| usize::from(owner) >= shards && owner != UNASSIGNED);
            self.check(owners.len() == SLOT_COUNT && wrong.is_none(), || {
                format!("member {member}, cluster {name}: slot {wrong:?} of {} has an unknown owner", owners.len())
            });
            for record in cluster.plans.values() {
                let id = &record.plan.id;
                if !record.approvals.is_empty() {
                    let proposed = self.digests.get(id).cloned();
                    let bound = record.digest == Digest::of_plan(&record.plan);
                    let same = proposed.is_none_or(|proposed| proposed == record.digest.to_string());
                    self.check(bound && same, || format!("approved plan {id} differs from its proposal"));
                }
                let actions = record.rollout.iter().flat_map(|rollout| rollout.actions.iter());
                for (action, progress) in actions {
                    let (requires_execution, back) = match progress.state {
                        ActionState::Done | ActionState::Reverting => (true, false),
                        ActionState::Reverted => (true, true),
                        ActionState::Begun | ActionState::Stopped | ActionState::Failed => (false, false),
                    };
                    let executed = !requires_execution || self.executed.contains(&(id.clone(), *action, back));
                    self.check(executed, || format!("{action} of {id} is {:?} but was not executed", progress.state));
                }
            }
        }
    }

    /// Checks that a plan that was closed or rolled back left none of the shards that it drained or added.
    fn check_discarded(&mut self, cluster: &Cluster) {
        let Some(last) = cluster.plans.values().max_by_key(|record| record.sequence) else { return };
        if matches!(last.state(), PlanState::Closed(Closure::Rejected | Closure::Withdrawn) | PlanState::RolledBack) {
            let intent = &last.plan.intent;
            let drains = intent.drain.iter().any(|id| cluster.shards[id].value.state == ShardState::Draining);
            // Draining the added node also withdraws the plan, and that node stays.
            let mut added = intent.add.iter().filter_map(|(id, _)| cluster.shards.get(id));
            let adds = added.any(|shard| {
                shard.value.state == ShardState::Active || last.state() != PlanState::Closed(Closure::Withdrawn)
            });
            self.check(!drains && !adds, || format!("the changes of plan {} were not discarded", last.plan.id));
        }
    }

    /// Checks that finished rollouts left no slot open.
    fn check_open_slots(&mut self, cluster: &Cluster) {
        if !cluster.table.shards().is_empty() {
            self.nodes.initialize(&cluster.table);
        }
        let ended = |id: &&PlanId| cluster.plans[*id].rollout.as_ref().is_some_and(Rollout::has_ended);
        let closed = cluster.plans.keys().filter(ended).try_for_each(|plan| self.nodes.check_closed(plan));
        if let Err(message) = closed {
            self.violation(message);
        }
    }

    /// Checks that no key is lost or duplicated. This also holds during migrations.
    pub fn check_keys(&mut self) {
        if let Err(message) = self.nodes.check() {
            self.violation(message);
        }
        self.counts.keys = self.nodes.keys();
    }

    /// Checks that the nodes match the slot table at the end of a run.
    pub fn check_final_state(&mut self, state: &State) {
        let clusters = state.clusters.values().filter(|cluster| cluster.name.as_str() == "default");
        for cluster in clusters {
            if let Err(message) = self.nodes.check_matches_table(&cluster.table) {
                self.violation(message);
            }
        }
    }

    /// Records that a driver completed an action.
    pub fn record_execution(&mut self, plan: &PlanId, action: ActionId, direction: Direction) {
        self.event(&format!("{action} of {plan} executed {direction:?}"));
        self.executed.insert((plan.clone(), action, matches!(direction, Direction::Back)));
    }

    /// Records the digest returned to the client that proposed a plan.
    pub fn record_proposal(&mut self, plan: &str, digest: &str) {
        let plan = PlanId::new(plan).expect("an id");
        self.digests.insert(plan, digest.to_owned());
    }

    /// Checks that a member's topology version never decreases, even across restarts, and that a version has one tag.
    pub fn check_published(&mut self, member: MemberId, cluster: &str, version: Version, tag: &str) {
        self.counts.polls += 1;
        let key = (member, cluster.to_owned());
        let before = self.published.get(&key).copied().unwrap_or_default();
        self.progress += u64::from(version > before);
        self.check(version >= before, || format!("member {member} served {cluster} at {version} after {before}"));
        self.published.insert(key, version.max(before));
        if !tag.is_empty() {
            let known = self.tags.entry((cluster.to_owned(), version)).or_insert_with(|| tag.to_owned()).clone();
            self.check(known == tag, || format!("member {member} served a different ETag for {cluster} at {version}"));
        }
    }

    /// Checks that the versions read by one client never decrease.
    pub fn check_client_version(&mut self, client: usize, cluster: &str, version: Version) {
        let key = (client, cluster.to_owned());
        let before = self.client_versions.insert(key, version).unwrap_or_default();
        self.check(version >= before, || format!("client {client} got {cluster} {version} after {before}"));
    }

    /// Returns the minimum register revision and cluster epoch that an operation starting now must observe.
    pub fn floor(&mut self, register: &str) -> (u64, u64) {
        (self.registers.entry(register.to_owned()).or_default().floor, self.epoch_floor)
    }

    fn record_value(&mut self, register: &str, revision: u64, value: &str) {
        let history = self.registers.entry(register.to_owned()).or_default();
        let known = history.values.entry(revision).or_insert_with(|| value.to_owned()).clone();
        let rejected = history.rejected.contains(value);
        let duplicate =
            history.values.iter().find(|(other, text)| **other != revision && *text == value && !value.is_empty());
        let duplicate = duplicate.map(|(other, _)| *other);
        history.floor = history.floor.max(revision);
        self.check(known == value, || format!("revision {revision} of {register} is {value:?}, and was {known:?}"));
        self.check(duplicate.is_none(), || {
            format!("{value:?} was written to {register} twice, as {duplicate:?} and {revision}")
        });
        self.check(!rejected, || format!("rejected value {value:?} of {register} was observed"));
    }

    /// Records an acknowledged write.
    pub fn record_write(&mut self, register: &str, floor: (u64, u64), revision: u64, epoch: u64, value: &str) {
        self.counts.writes += 1;
        self.event(&format!("{register} is {value} at revision {revision}, epoch {epoch}"));
        self.check(revision > floor.0, || {
            format!("write to {register} got revision {revision}, expected more than {}", floor.0)
        });
        self.record_ack(floor.1, epoch, value);
        self.record_value(register, revision, value);
    }

    /// Records an acknowledged write that was already overwritten, so that only its epoch is known.
    pub fn record_overwritten_write(&mut self, register: &str, floor: (u64, u64), epoch: u64, value: &str) {
        self.counts.writes += 1;
        self.event(&format!("{register} was {value}, epoch {epoch}"));
        self.record_ack(floor.1, epoch, value);
    }

    fn record_ack(&mut self, floor: u64, epoch: u64, value: &str) {
        self.progress += 1;
        self.check(epoch > floor, || format!("write got epoch {epoch}, expected more than {floor}"));
        let other = self.written_at.insert(epoch, value.to_owned());
        self.check(other.as_ref().is_none_or(|other| other == value), || {
            format!("epoch {epoch} was acknowledged for {other:?} and {value:?}")
        });
        self.epoch_floor = self.epoch_floor.max(epoch);
    }

    /// Records a rejected write, whose value must never be observed.
    pub fn record_rejection(&mut self, register: &str, value: &str) {
        let history = self.registers.entry(register.to_owned()).or_default();
        let observed = history.values.values().any(|known| known == value);
        history.rejected.insert(value.to_owned());
        self.check(!observed, || format!("observed value {value:?} of {register} was rejected"));
    }

    /// Records a linearizable read.
    pub fn read(&mut self, register: &str, floor: (u64, u64), revision: u64, value: &str) {
        self.counts.reads += 1;
        self.event(&format!("{register} is read as {value} at revision {revision}"));
        self.check(revision >= floor.0, || {
            format!("stale read of {register}: revision {revision}, expected at least {}", floor.0)
        });
        self.record_value(register, revision, value);
    }

    /// Records that a member started.
    pub fn record_start(&mut self) {
        self.started_ms = self.now_ms;
    }

    /// Records a lease read. It may be stale only shortly after a restart, when a member may have forgotten the lease.
    pub fn read_by_lease(&mut self, register: &str, began: (u64, (u64, u64)), revision: u64, value: &str) {
        let (began_ms, floor) = began;
        let is_fresh = self.started_ms + LEASE_MAX_MS < began_ms;
        self.read(register, if is_fresh { floor } else { (0, 0) }, revision, value);
    }

    /// Records a linearizable read of the topology.
    pub fn read_epoch(&mut self, floor: (u64, u64), epoch: u64) {
        self.counts.reads += 1;
        self.check(epoch >= floor.1, || format!("stale read: epoch {epoch}, expected at least {}", floor.1));
        self.epoch_floor = self.epoch_floor.max(epoch);
    }

    /// Checks that the audit chain is intact and contains every acknowledged write.
    pub fn check_audit(&mut self, member: MemberId, records: &[AuditRecord], head: &AuditHead) {
        match AuditHead::default().verify(records) {
            Err(error) => self.violation(format!("member {member}: {error}")),
            Ok(end) => {
                let reached = end.seq >= head.seq;
                self.check(reached, || format!("the audit of member {member} ends at {}, not {}", end.seq, head.seq));
                self.audited.insert(member, end);
            }
        }
        let recorded: BTreeSet<u64> = records
            .iter()
            .filter(|record| record.cluster.as_ref().is_some_and(|cluster| cluster.as_str() == "reg"))
            .filter_map(|record| Some(record.version?.epoch.0))
            .collect();
        let lost: Vec<u64> = self.written_at.keys().copied().filter(|epoch| !recorded.contains(epoch)).collect();
        self.check(lost.is_empty(), || format!("member {member} has no record of epochs {lost:?}"));
    }

    /// Number of members whose audit chain was verified.
    pub fn audited_count(&self) -> usize {
        self.audited.len()
    }
}
