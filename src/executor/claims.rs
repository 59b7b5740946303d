//! Commits the claims of moves in flight, so that a later leader can tell that one was undone.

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
        let cluster = self.controller.cluster(&self.cluster).ok();
        let rollout = cluster.as_ref().and_then(|cluster| cluster.plans.get(&self.plan)?.rollout.as_ref());
        let claims = rollout.into_iter().flat_map(|rollout| &rollout.evidence.claims);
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
