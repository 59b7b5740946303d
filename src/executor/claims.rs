//! Lets the driver record in Raft which slots a running move is handing over. See decision record 0010.
//!
//! A *claim* lists the slots that the target of an unfinished move has taken or is about to take, with their key
//! counts. A failover on the source's shard can win such slots back, and the target then deletes their keys. The
//! servers keep no trace of that, so only the committed claim lets this or a later leader notice the loss.
//!
//! The driver cannot reach Raft itself. The runner therefore gives it this implementation of its `ClaimLog` trait.

use std::collections::BTreeMap;
use std::fmt;

use futures::future::BoxFuture;
use slotkeeper_core::domain::{ActionId, Arrival, ClusterName, DataLossReport, PlanId};
use slotkeeper_driver::{ClaimLog, Reason};

use crate::controller::{Caller, Controller, Op};

/// The claims of one rollout in one leader term.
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
