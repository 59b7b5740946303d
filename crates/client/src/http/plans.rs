//! Requests for one plan: review, rollout control, and progress reports from external tools that move the data.
//!
//! In a cluster with the driver `manual`, a mover leases an action with `begin_action`, renews that lease while it
//! works, and then reports the result.
//!
//! Requests marked `with_nodes_timeout` make the controller query the Redis servers, and so get a longer timeout.

use slotkeeper_core::domain::{ActionId, PlanId, ShardId, Slot};
use slotkeeper_core::wire::{
    ApprovalRequest, DoneRequest, ExplainView, FailedRequest, LeaseResponse, OutcomeView, PlanDiff, PlanResponse,
    PlanView, ReasonRequest, RenewRequest, RolloutView, SteerRequest, ThrottleRequest,
};

use super::{ApiRequest, ClusterClient};
use crate::ClientError;

/// A handle for requests to one plan.
#[derive(Clone, Debug)]
pub struct PlanHandle {
    cluster: ClusterClient,
    id: PlanId,
}

/// A rollout control operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Steer {
    /// Stop starting new actions.
    Pause,
    /// Continue, and retry failed actions.
    Resume,
    /// End the rollout once no actions are in flight.
    Abort,
    /// Revert the executed actions.
    RollBack,
}

impl ClusterClient {
    /// Returns a handle for a plan.
    #[must_use]
    pub fn plan(&self, id: &PlanId) -> PlanHandle {
        PlanHandle { cluster: self.clone(), id: id.clone() }
    }
}

impl PlanHandle {
    /// Returns the plan ID.
    #[must_use]
    pub const fn id(&self) -> &PlanId {
        &self.id
    }

    fn path(&self, rest: &str) -> String {
        self.cluster.path(&format!("/plans/{}{rest}", self.id))
    }

    /// Fetches the plan and its review status.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn show(&self) -> Result<PlanView, ClientError> {
        self.cluster.client.call(ApiRequest::get(self.path(""))).await
    }

    /// Compares the plan with another plan of the same cluster.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn diff(&self, other: &PlanId) -> Result<PlanDiff, ClientError> {
        self.cluster.client.call(ApiRequest::get(self.path(&format!("/diff/{other}")))).await
    }

    /// Explains the plan's decision for a slot or shard. Exactly one of them must be given.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn explain(&self, slot: Option<Slot>, shard: Option<&ShardId>) -> Result<ExplainView, ClientError> {
        let mut request = ApiRequest::get(self.cluster.path("/explain")).query("plan", self.id.as_str());
        if let Some(slot) = slot {
            request = request.query("slot", slot.to_string());
        }
        if let Some(shard) = shard {
            request = request.query("shard", shard.as_str());
        }
        self.cluster.client.call(request).await
    }

    /// Approves the plan.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn approve(&self, body: &ApprovalRequest) -> Result<PlanView, ClientError> {
        self.cluster.client.call(ApiRequest::post(self.path("/approvals"), body)).await
    }

    /// Rejects the plan as a reviewer.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn reject(&self, body: &ReasonRequest) -> Result<PlanView, ClientError> {
        self.cluster.client.call(ApiRequest::post(self.path("/rejection"), body)).await
    }

    /// Withdraws the plan as an operator.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn withdraw(&self, body: &ReasonRequest) -> Result<PlanView, ClientError> {
        self.cluster.client.call(ApiRequest::post(self.path("/withdrawal"), body)).await
    }

    /// Proposes a new plan to replace this one, computed from the current cluster state.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn refresh(&self, body: &ReasonRequest) -> Result<PlanResponse, ClientError> {
        self.cluster.client.call(ApiRequest::post(self.path("/refresh"), body).with_nodes_timeout()).await
    }

    /// Has the controller start the rollout as soon as the plan is approved.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn start_on_approval(&self, body: &ReasonRequest) -> Result<(), ClientError> {
        let request = ApiRequest::post(self.path("/rollout"), body).query("on_approval", "true").with_nodes_timeout();
        self.cluster.client.send(request).await.map(drop)
    }

    /// Fetches how far the request behind this plan has come. That includes the plans that have replaced this one, and
    /// the follow-up plans for any remaining work.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn outcome(&self) -> Result<OutcomeView, ClientError> {
        self.cluster.client.call(ApiRequest::get(self.path("/outcome"))).await
    }

    /// Starts the rollout. Returns `None` if it must wait for another rollout in the cluster. The controller then
    /// starts it later by itself.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn start(&self, body: &ReasonRequest) -> Result<Option<RolloutView>, ClientError> {
        const ACCEPTED: u16 = 202;
        let response =
            self.cluster.client.send(ApiRequest::post(self.path("/rollout"), body).with_nodes_timeout()).await?;
        if response.status == ACCEPTED { Ok(None) } else { response.read().map(Some) }
    }

    /// Fetches the rollout with its in-flight and failed actions.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn rollout(&self) -> Result<RolloutView, ClientError> {
        self.cluster.client.call(ApiRequest::get(self.path("/rollout"))).await
    }

    /// Fetches the rollout with all of its actions. The actions are fetched in later requests, so their states can be
    /// newer than the rollout's `progress` counters.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn rollout_in_full(&self) -> Result<RolloutView, ClientError> {
        let rollout = self.rollout().await?;
        Ok(RolloutView { actions: self.cluster.client.list(ApiRequest::get(self.path("/actions"))).await?, ..rollout })
    }

    /// Pauses, resumes, aborts or rolls back the rollout.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn steer(&self, steer: Steer, body: &SteerRequest) -> Result<RolloutView, ClientError> {
        let verb = match steer {
            Steer::Pause => "pause",
            Steer::Resume => "resume",
            Steer::Abort => "abort",
            Steer::RollBack => "rollback",
        };
        self.cluster.client.call(ApiRequest::post(self.path(&format!("/rollout/{verb}")), body)).await
    }

    /// Lowers the rollout's rate limit or restores the approved one.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn throttle(&self, body: &ThrottleRequest) -> Result<RolloutView, ClientError> {
        self.cluster.client.call(ApiRequest::post(self.path("/rollout/throttle"), body)).await
    }

    /// Tells the controller that the caller is starting `action`. Used with the `manual` driver, where an external tool
    /// moves the data.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn begin_action(&self, action: ActionId) -> Result<LeaseResponse, ClientError> {
        self.action(action, "begin", &serde_json::json!({})).await
    }

    /// Renews the lease on an action.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails, with status 409 if the lease has ended.
    pub async fn renew_action(&self, action: ActionId, body: &RenewRequest) -> Result<LeaseResponse, ClientError> {
        self.action(action, "renew", body).await
    }

    /// Reports that an action was executed or rolled back.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn finish_action(&self, action: ActionId, body: &DoneRequest) -> Result<LeaseResponse, ClientError> {
        self.action(action, "done", body).await
    }

    /// Reports that an action failed.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn fail_action(&self, action: ActionId, body: &FailedRequest) -> Result<LeaseResponse, ClientError> {
        self.action(action, "failed", body).await
    }

    async fn action(
        &self,
        action: ActionId,
        verb: &str,
        body: &impl serde::Serialize,
    ) -> Result<LeaseResponse, ClientError> {
        self.cluster.client.call(ApiRequest::post(self.path(&format!("/rollout/actions/{action}/{verb}")), body)).await
    }
}
