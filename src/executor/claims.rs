//! Lets the Redis driver record in Raft which slots an unfinished move has given to its target.
//!
//! The record is needed to notice this loss of keys:
//!
//! 1. Slot 7 moves from A to B, and B takes it with `CLUSTER SETSLOT 7 NODE`.
//! 2. A fails before its replica has learned of that.
//! 3. The replica is promoted, and announces all of A's former slots with a higher config epoch, including slot 7.
//! 4. B gives the slot up and deletes its keys. The servers keep no trace of that.
//!
//! Before the target claims slots, the driver therefore commits a record of that claim, from which this or a later
//! leader can tell what is missing. The record has the type `Arrival`. Each action has at most one, and committing
//! `None` removes it.
//!
//! The driver cannot reach Raft itself, so the executor gives it this implementation of its `ClaimLog` trait.

use std::collections::BTreeMap;
use std::fmt;

use futures::future::BoxFuture;
use slotkeeper_core::domain::{ActionId, Arrival, ClusterName, DataLossReport, PlanId};
use slotkeeper_driver::{ClaimLog, Reason};

use crate::controller::{Caller, Controller, Op};

/// Reads and writes the recorded claims of one running plan, on behalf of the leader of the Raft term `term`.
pub(super) struct ReplicatedClaims {
    pub controller: Controller,
    pub cluster: ClusterName,
    pub plan: PlanId,
    pub term: u64,
}

impl ClaimLog for ReplicatedClaims {
    fn read(&self) -> BTreeMap<ActionId, Arrival> {
        let Ok(cluster) = self.controller.cluster(&self.cluster) else { return BTreeMap::new() };
        let rollout = cluster.plans.get(&self.plan).and_then(|record| record.rollout.as_ref());
        let Some(rollout) = rollout else { return BTreeMap::new() };
        let claims = rollout.evidence.claims.iter();
        claims.map(|(action, claim)| (*action, Arrival::clone(claim))).collect()
    }

    fn commit(&self, action: ActionId, claim: Option<Arrival>) -> BoxFuture<'_, Result<(), Reason>> {
        let op = Op::SetClaim { cluster: self.cluster.clone(), plan: self.plan.clone(), action, claim };
        Box::pin(self.submit(op, "the claim"))
    }

    fn commit_loss(&self, report: DataLossReport) -> BoxFuture<'_, Result<(), Reason>> {
        let op = Op::ReportDataLoss { cluster: self.cluster.clone(), plan: self.plan.clone(), report };
        Box::pin(self.submit(op, "the data loss report"))
    }
}

impl ReplicatedClaims {
    /// Commits `op` unless another leader has taken over. `subject` names it in the error.
    async fn submit(&self, op: Op, subject: &'static str) -> Result<(), Reason> {
        // The term is checked twice. `submit_in` commits only while this member leads in that term. `InTerm` makes the
        // state machine refuse `op` if the leader of a later term has announced itself in the log.
        let op = Op::InTerm { term: self.term, what: Box::new(op) };
        let committed = self.controller.submit_in(self.term, &Caller::system("executor"), op).await;
        committed.map(drop).map_err(|error| format!("cannot commit {subject}: {error}").into())
    }
}

impl fmt::Debug for ReplicatedClaims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedClaims").field("plan", &self.plan).finish_non_exhaustive()
    }
}
