//! Applies commands to the state. Every member calls [`State::apply`] for each committed entry of the Raft log.
//!
//! A command passes through these steps:
//!
//! 1. Its version, its authorization and its `If-Match` precondition are checked. A retry with a known idempotency key
//!    gets the saved receipt, and ends here.
//! 2. `dispatch` calls the handler of the operation. The handlers are in the submodules, grouped by topic.
//! 3. If the handler has changed a cluster, `update_cluster` derives all that follows from the change, such as the next
//!    epoch, and checks the invariants.
//! 4. An audit record is appended.
//!
//! Each operation is documented on its variant of `Op`.
//!
//! Handlers work on a copy of the cluster, so a rejected command changes nothing except [`State::now`].

mod action_outcomes;
mod actions;
mod active;
mod approval;
mod authorization;
mod cache_values;
mod change;
mod clusters;
mod discard;
mod election;
mod expire;
mod idempotency;
mod import;
mod leases;
mod maintenance;
mod members;
mod nodes;
mod observe;
mod probes_and_failover;
mod problems;
mod propose;
mod queue;
mod releases;
mod remainder;
mod restarts;
mod review;
mod roles;
mod rollout;
mod sessions;
mod settings;
pub(super) mod size;
mod staleness;
mod succession;
mod time_back;
mod tokens;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use slotkeeper_core::domain::{Actor, ClusterName, Instant, NodeId, PlanId, Rejection, ShardId};

use super::{
    Applied, AuditEvent, AuditRecord, BASE_VERSION, COMMAND_VERSION, Change, Cluster, Command, CommandReceipt, Event,
    Names, Op, PlanRecord, State, StateVersion, VERSION_18, invariants,
};

/// Maximum length in bytes of a command's reason or an error message. A longer reason is rejected. A longer error
/// message is truncated, because the failure must still be recorded.
const TEXT_MAX_BYTES: usize = 1024;

/// The metadata of the command being applied.
struct Context<'a> {
    /// The command's version. A rule that a release has changed must look at it, so that old entries keep their meaning.
    version: u16,
    now: Instant,
    by: &'a Actor,
    reason: Option<&'a str>,
}

/// The result of a successful command handler.
#[derive(Default)]
struct Outcome {
    /// The cluster that the audit record names.
    cluster: Option<ClusterName>,
    /// The ID of the plan, node, shard, token or member that the audit record names.
    subject: Option<String>,
    /// Events for the audit record. Empty if the command had no effect, in which case no record is written.
    audit: Vec<AuditEvent>,
    /// The response to the submitter.
    receipt: CommandReceipt,
    /// Notifications for the other components of this process.
    events: Vec<Event>,
    /// The queued plan whose servers the submitter has just checked, so that it may start within this command.
    checked_plan: Option<PlanId>,
}

impl Outcome {
    /// Adds the result of a later step of the same command. Its subject and receipt replace the earlier ones.
    fn append(&mut self, later: Self) {
        self.audit.extend(later.audit);
        self.events.extend(later.events);
        self.subject = later.subject;
        self.receipt = later.receipt;
        self.checked_plan = later.checked_plan;
    }
}

/// Collects the audit events of a list of `Change`s. `node` and `shard` identify what the last change modified, and
/// `revision` is that resource's new revision.
#[derive(Default)]
struct ChangeLog {
    node: Option<NodeId>,
    shard: Option<ShardId>,
    revision: Option<u64>,
    audit: Vec<AuditEvent>,
}

impl State {
    /// Applies a command atomically. [`Self::now`] advances even if the command is rejected.
    ///
    /// # Panics
    /// Panics if the result violates an invariant, so that corrupt state is never acknowledged.
    pub fn apply(&mut self, command: &Command) -> Applied {
        // All members must compute the same state, so the time comes from the log and not from a local clock.
        self.now = self.now.max(command.at);
        self.try_apply(command).unwrap_or_else(|rejection| Applied {
            outcome: Err(rejection),
            events: Vec::new(),
            audit: None,
        })
    }

    fn try_apply(&mut self, command: &Command) -> Result<Applied, Rejection> {
        if !(BASE_VERSION..=COMMAND_VERSION).contains(&command.version) {
            return Err(Rejection::UnknownVersion { version: command.version });
        }
        // Handlers and the audit record see the role that permits this operation, which can be lower than the
        // submitter's highest role.
        let by = Actor { role: self.authorize(&command.by, &command.op)?, ..command.by.clone() };
        if command.reason.as_ref().is_some_and(|reason| reason.len() > TEXT_MAX_BYTES) {
            return Err(Rejection::invalid("reason", &format!("is longer than {TEXT_MAX_BYTES} bytes")));
        }
        if let Some(receipt) = self.cached_receipt(command)? {
            return Ok(Applied { outcome: Ok(receipt), events: Vec::new(), audit: None });
        }
        // This check follows the cache lookup, because the first attempt of a retried request has changed the revision.
        if let Some(precondition) = &command.precondition
            && let Some(cluster) = command.op.cluster().and_then(|name| self.clusters.get(name))
        {
            precondition.check(cluster)?;
        }

        let context = Context { version: command.version, now: self.now, by: &by, reason: command.reason.as_deref() };
        let outcome = self.dispatch(&context, &command.op)?;
        // From now on, only a build that supports this command version can read the state.
        self.version = self.version.max(StateVersion(context.version));
        self.cache_receipt(command, &outcome.receipt);
        invariants::assert_bounds_after(self, outcome.cluster.as_ref());

        // The audit log is bounded. Records of mere progress would push the records of decisions out of it.
        let audit = if outcome.audit.iter().all(AuditEvent::is_progress) {
            None
        } else {
            // `append` fills in the sequence number and both hashes.
            Some(self.audit_head.append(AuditRecord {
                seq: 0,
                at: self.now,
                by,
                action: command.op.name().to_owned(),
                cluster: outcome.cluster,
                subject: outcome.subject,
                events: outcome.audit,
                reason: command.reason.clone(),
                version: outcome.receipt.version,
                previous: String::new(),
                hash: String::new(),
            }))
        };
        Ok(Applied { outcome: Ok(outcome.receipt), events: outcome.events, audit })
    }

    /// Calls the handler of `op`. The operations that are listed here need the whole state. Every other one changes a
    /// single existing cluster.
    fn dispatch(&mut self, context: &Context<'_>, op: &Op) -> Result<Outcome, Rejection> {
        match op {
            Op::CreateCluster { name, id, driver, policy } => self.create_cluster(context, name, id, *driver, policy),
            Op::DeleteCluster { name, if_match } => self.delete_cluster(name, *if_match),
            Op::ImportTopology { cluster, predecessor, nodes, shards, table } => {
                let import = Change::Import {
                    nodes: nodes.clone(),
                    shards: shards.clone(),
                    table: table.clone(),
                    replaces: None,
                };
                self.import_topology(context, cluster, predecessor, import)
            }
            Op::Expire => Ok(self.expire(context)),
            Op::SetTimeBack { to } => Ok(self.set_time_back(context, *to)),
            Op::ReportOverdue { cluster, plan } => self.report_overdue(context, cluster, plan),
            Op::EndReleases { cluster, reports } => self.end_releases(context, cluster, reports),
            Op::Member { change } => self.change_members(context, change),
            Op::Note { what } => Ok(members::note(what)),
            Op::ReportMembers { silent } => {
                let silent = silent.iter().cloned().collect();
                self.transitions.record_members(&self.members.silent, &silent, context.now, &context.by.principal);
                self.members.silent = silent;
                Ok(Outcome::default())
            }
            Op::ReportDivergence { members } => {
                let diverged = members.iter().cloned().collect();
                let by = &context.by.principal;
                self.transitions.record_divergence(&self.members.diverged, &diverged, context.now, by);
                self.members.diverged = diverged;
                Ok(Outcome::default())
            }
            Op::AdvanceWebhook { seq } => {
                self.transitions.advance_webhook(*seq);
                Ok(Outcome::default())
            }
            // A new leader records its Raft term with `Lead`. Its executor wraps each command in `InTerm`, so the late
            // commands of a former leader are rejected.
            Op::Lead { term } => self.fence_executors(*term),
            Op::InTerm { term, what } => {
                self.check_term(*term)?;
                self.dispatch(context, what)
            }
            Op::SignIn { id, credential, secret_sha256, expires_at, source } => {
                self.sign_in(id, credential, secret_sha256, *expires_at, *source)
            }
            Op::SignOut { id } => self.sign_out(id),
            Op::CreateToken { id, name, role, clusters, secret_sha256, expires_at } => {
                let program = context.by.principal.create_program(name.clone());
                self.create_token(id, program, *role, clusters, secret_sha256, *expires_at)
            }
            Op::RevokeToken { id, may_be_last } => self.revoke_token(context, id, *may_be_last),
            _ => {
                let name = op.cluster().expect("every other operation names a cluster");
                self.update_cluster(context, name, |cluster| dispatch_in_cluster(cluster, context, op))
            }
        }
    }

    /// Runs `operation` on a copy of the cluster, derives what follows from its changes, and stores the copy.
    ///
    /// The copy is dropped if `operation` fails or returns no audit event. A handler must therefore report every change
    /// with an event.
    fn update_cluster(
        &mut self,
        context: &Context<'_>,
        name: &ClusterName,
        operation: impl FnOnce(&mut Cluster) -> Result<Outcome, Rejection>,
    ) -> Result<Outcome, Rejection> {
        let before = self.clusters.get_mut(name).ok_or_else(|| Rejection::not_found("cluster", name))?;
        let mut after = Cluster::clone(before);
        let mut outcome = operation(&mut after)?;
        outcome.cluster = Some(name.clone());
        if outcome.audit.is_empty() && outcome.checked_plan.is_none() {
            outcome.receipt.version = Some(before.version());
            return Ok(outcome);
        }

        // A rollout may have to wait for a maintenance. Finished ones are therefore removed first, before
        // `advance_queue` decides which rollout runs.
        outcome.audit.extend(after.prune_maintenance());
        // No handler starts, interrupts or continues a rollout. The queue does that here.
        let queued = queue::advance_queue(&mut after, context, outcome.checked_plan.as_ref())?;
        if !queued.audit.is_empty() {
            outcome.audit.extend(queued.audit);
            outcome.events.extend(queued.events);
            // The plan of a maintenance may just have ended.
            outcome.audit.extend(after.prune_maintenance());
        }

        // The remaining steps compare the final cluster with `before`, so no handler has to remember them.
        // `prune_health` drops outdated health check results. `update_ownership` raises the ownership number of each
        // slot that has a new owner. The order matters: the numbers depend on the health records, and the epoch depends
        // on the numbers.
        after.prune_health(before);
        after.prune_processes(before);
        after.update_ownership(before);
        // A state of that version is in a group whose members all have its rules, whatever the command's version.
        let has_rules_of_18 = context.version.max(self.version.0) >= VERSION_18;
        if !after.hands_slots_over() {
            after.releases.clear();
        } else if has_rules_of_18 {
            after.add_releases(before);
        }
        if has_rules_of_18 {
            let moves = after.list_moves_since(before);
            // Mere progress gets no record, so it needs no names.
            let has_record = !moves.is_empty() || !outcome.audit.iter().all(AuditEvent::is_progress);
            let names = if has_record { Names::of(&outcome.audit, before, &after) } else { None };
            outcome.audit.extend(moves.into_iter().chain(names.map(AuditEvent::Names)));
        }
        after.bump_plan_revisions(before);
        // The handler could not put the plan's new revision into the receipt, because it is known only now.
        if let (Some(plan), None) = (&outcome.receipt.plan, outcome.receipt.revision) {
            outcome.receipt.revision = Some(after.plans[plan].revision);
        }
        after.evict_finished_plans(before);
        if after.update_epoch(before) {
            outcome.events.insert(0, Event::TopologyChanged { cluster: name.clone(), version: after.version() });
        }
        outcome.receipt.version = Some(after.version());

        invariants::assert_cluster_after(before, &after);
        // Queue the state changes of plans and rollouts for the log and the webhook.
        self.transitions.record(before, &after, context.now, &context.by.principal);
        *before = Arc::new(after);
        Ok(outcome)
    }
}

/// Calls the handler of an operation that changes one existing cluster.
#[expect(clippy::too_many_lines, reason = "a table with one handler for each operation")]
fn dispatch_in_cluster(cluster: &mut Cluster, context: &Context<'_>, op: &Op) -> Result<Outcome, Rejection> {
    match op {
        // Requests that take effect without a plan.
        Op::ConfigureCluster { if_match, driver, policy, .. } => {
            settings::configure(cluster, *if_match, *driver, policy.as_ref())
        }
        Op::Change { changes, .. } => change::change(cluster, context, changes),
        Op::RemoveDrained { nodes, .. } => change::remove_drained(cluster, context, nodes),
        Op::Settle { changes, removals, closing, .. } => {
            change::settle(cluster, context, changes, removals, closing.as_ref())
        }
        Op::Authenticate { address, .. } => Ok(clusters::note_authentication(address)),

        // Plans and their review.
        Op::Propose { request, derivation, plan, .. } => propose::propose(cluster, context, request, derivation, plan),
        Op::Approve { plan, digest, acks, .. } => review::approve(cluster, context, plan, *digest, acks),
        Op::Reject { plan, .. } => review::end(cluster, context, plan, review::Decision::Rejected),
        Op::Withdraw { plan, .. } => review::end(cluster, context, plan, review::Decision::Withdrawn),
        Op::ScheduleStart { plan, failure: None, .. } => review::schedule_start(cluster, context, plan),
        Op::ScheduleStart { plan, failure: Some(failure), .. } => {
            review::give_up_start(cluster, context, plan, failure)
        }
        Op::DelayStart { plan, reason, .. } => review::delay_start(cluster, plan, reason),
        Op::Conclude { plan, shortfalls, .. } => review::conclude(cluster, context, plan, shortfalls),
        Op::Maintain { key, step, .. } => maintenance::advance(cluster, context, key, step),

        // The state of a rollout.
        Op::Start { plan, .. } => queue::enqueue(cluster, context, plan),
        Op::Steer { plan, verb, acks, .. } => rollout::steer(cluster, context, plan, *verb, acks),
        Op::Throttle { plan, slots_per_second, .. } => rollout::throttle(cluster, plan, *slots_per_second),
        Op::Block { plan, cause, .. } => rollout::block(cluster, plan, cause),
        Op::Retry { plan, .. } => rollout::retry(cluster, context, plan),
        Op::Complete { plan, .. } => rollout::complete(cluster, context, plan),

        // The actions of a rollout.
        Op::Begin { plan, actions, .. } => actions::begin(cluster, context, plan, actions, None),
        Op::BeginMerged { plan, actions, .. } => actions::begin_merged(cluster, context, plan, actions),
        Op::Finish { plan, actions, undone, arrivals, .. } => {
            actions::finish(cluster, context, plan, actions, *undone, arrivals)
        }
        Op::Stop { plan, action, unmoved, arrivals, .. } => {
            actions::stop(cluster, context, plan, *action, unmoved, arrivals)
        }
        Op::Fail { plan, action, error, .. } => actions::fail(cluster, context, plan, *action, error),
        Op::ReportLease { plan, action, fence, copied, report, .. } => {
            leases::report_lease(cluster, context, plan, *action, *fence, *copied, report)
        }

        // What the leader records during a rollout.
        Op::SetCause { plan, cause, .. } => rollout::set_cause(cluster, plan, cause.as_ref()),
        Op::Warn { plan, warning, .. } => rollout::warn(cluster, plan, warning),
        Op::ReportDataLoss { plan, report, .. } => rollout::report_data_loss(cluster, plan, report),
        Op::SetClaim { plan, action, claim, .. } => rollout::set_claim(cluster, plan, *action, claim.as_ref()),
        Op::AddCheckpoints { plan, checkpoints, .. } => rollout::add_checkpoints(cluster, context, plan, checkpoints),
        Op::SetTargetMemory { plan, shard, memory, .. } => rollout::set_target_memory(cluster, plan, shard, *memory),
        Op::SetMigrated { plan, total, .. } => rollout::set_migrated(cluster, plan, *total),
        Op::EndValueMove { plan, moved, left, .. } => cache_values::end_move(cluster, context, plan, moved, left),

        // What has happened to the servers without a plan, and the leader's reactions.
        Op::Observe { failovers, .. } => observe::record_redis_failovers(cluster, context.now, failovers),
        Op::ObserveKeys { counts, .. } => observe::record_key_counts(cluster, counts),
        Op::ExplainProblem { subject, obstacle, .. } => Ok(problems::explain(cluster, subject, obstacle.as_deref())),
        Op::ObserveMigrations { migrations, .. } => observe::record_migrations(cluster, migrations),
        Op::ObserveAddresses { addresses, .. } => observe::record_addresses(cluster, context, addresses),
        Op::ReportElection { failover, .. } => election::record(cluster, context, failover),
        Op::ReportProcesses { processes, .. } => Ok(restarts::report_processes(cluster, context, processes)),
        Op::ReportRunIds { run_ids, .. } => Ok(restarts::report_run_ids(cluster, context, run_ids)),
        Op::ReportHealth { reports, .. } => probes_and_failover::report_health(cluster, context, reports),
        Op::ReportStopping { workers, .. } => Ok(releases::report_stopping(cluster, context, workers)),
        Op::ReportProblems { found, ended, .. } => problems::report_problems(cluster, context, found, ended),
        Op::Eject { nodes, proposal, .. } => probes_and_failover::eject(cluster, context, nodes, proposal.as_ref()),
        Op::Readmit { nodes, proposal, .. } => probes_and_failover::readmit(cluster, context, nodes, proposal),
        Op::ExpireLeases { .. } => leases::expire_leases(cluster, context),
        Op::ReturnReplicas { .. } => Ok(cache_values::return_replicas(cluster, context)),
        Op::EndOverlaps { shard, .. } => Ok(cache_values::give_up_previous_owner(cluster, shard)),
        Op::EndFill { node, number, is_complete, .. } => {
            Ok(cache_values::end_fill(cluster, node, *number, *is_complete))
        }

        // These are listed one by one, so that a new operation without a handler does not compile.
        Op::CreateCluster { .. }
        | Op::DeleteCluster { .. }
        | Op::ImportTopology { .. }
        | Op::Expire
        | Op::SetTimeBack { .. }
        | Op::ReportOverdue { .. }
        | Op::EndReleases { .. }
        | Op::Member { .. }
        | Op::Note { .. }
        | Op::AdvanceWebhook { .. }
        | Op::ReportDivergence { .. }
        | Op::ReportMembers { .. }
        | Op::Lead { .. }
        | Op::InTerm { .. }
        | Op::SignIn { .. }
        | Op::SignOut { .. }
        | Op::CreateToken { .. }
        | Op::RevokeToken { .. } => unreachable!("`State::dispatch` handles this operation"),
    }
}

/// Rejects a command whose `If-Match` header differs from the `actual` revision of the resource.
pub(super) fn check_revision(
    what: &str,
    id: &dyn std::fmt::Display,
    actual: u64,
    if_match: Option<u64>,
) -> Result<(), Rejection> {
    match if_match {
        Some(expected) if expected != actual => {
            Err(Rejection::RevisionMismatch { what: what.to_owned(), id: id.to_string(), expected, actual })
        }
        _ => Ok(()),
    }
}

impl Cluster {
    fn record(&self, plan: &PlanId) -> Result<&Arc<PlanRecord>, Rejection> {
        self.plans.get(plan).ok_or_else(|| Rejection::not_found("plan", plan))
    }

    fn record_mut(&mut self, plan: &PlanId) -> Result<&mut PlanRecord, Rejection> {
        self.plans.get_mut(plan).map(Arc::make_mut).ok_or_else(|| Rejection::not_found("plan", plan))
    }

    /// Increments the revision of each plan record that differs from `before`.
    fn bump_plan_revisions(&mut self, before: &Self) {
        let mut changed = Vec::new();
        for (id, old, new) in before.plans.differences(&self.plans, Arc::ptr_eq) {
            if let (Some(old), Some(_)) = (old, new) {
                changed.push((id.clone(), old.revision));
            }
        }
        for (id, revision) in changed {
            self.record_mut(&id).expect("the plan exists in both versions").revision = revision + 1;
        }
    }

    /// Returns the highest revision of any current or removed node or shard.
    fn highest_revision(&self) -> u64 {
        let nodes = self.nodes.values().map(|node| node.revision);
        nodes.chain(self.shards.values().map(|shard| shard.revision)).fold(self.revision_high, u64::max)
    }

    /// Removes a node. `revision_high` remembers its revision, and a node that is added later starts above that. An old
    /// `ETag` therefore cannot match a node that was removed and added again.
    fn remove_node(&mut self, id: &NodeId) {
        self.revision_high = self.nodes.get(id).map_or(0, |node| node.revision).max(self.revision_high);
        self.nodes.remove(id);
        self.unjoined.remove(id);
    }

    /// Removes a shard, which must own no slots.
    fn remove_shard(&mut self, id: &ShardId) {
        self.revision_high = self.shards.get(id).map_or(0, |shard| shard.revision).max(self.revision_high);
        self.shards.remove(id);
        self.key_counts.remove(id);
        self.table.remove_shard(id).expect("the shard exists and is empty");
    }

    fn plan_changed(&self, plan: &PlanId) -> Event {
        Event::PlanChanged { cluster: self.name.clone(), plan: plan.clone(), state: self.plans[plan].state() }
    }
}
