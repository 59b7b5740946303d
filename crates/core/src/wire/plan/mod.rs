//! The plan document, which shows a plan to its reviewers: what was asked for, the actions, the checks and the
//! approvals.
//!
//! The document is separate from the stored [`Plan`], so that either can change without the other. Each submodule has
//! one section with its conversion. Within one `format_version`, fields may be added but not renamed.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

mod actions;
mod diff;
mod intent;
mod limits;
mod metrics;
mod rebalance;
mod shards;
mod status;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub use actions::{ActionKindView, ActionName, ActionView, MoveView};
pub use diff::{FieldDiff, PlanDiff, ShardCount};
pub use intent::{IntentView, ShardWeight, SlotMoveView};
pub use limits::LimitsView;
pub use metrics::{HotSlotView, LoadView, ShardLoadView};
pub use rebalance::{RebalanceBy, RebalanceView};
use serde::{Deserialize, Serialize};
pub use shards::{ShardChangeView, ShardMemoryView};
pub use status::{ApprovalView, EndedView, FreshnessView, PlanStatus};
pub use summary::{BandView, CertificateView, DeviationView, SummaryView};

use super::Revision;
#[cfg(feature = "openapi")]
use super::schema;
use super::timestamp::Timestamp;
use crate::domain::{
    Ack, ApprovalRules, CheckLevel, ClusterId, Digest, DriverKind, Fingerprint, Plan, PlanId, PlanState, Principal,
    Rollback, ShardId,
};
use crate::wire::FindingView;

/// The only supported version of the plan format.
pub const FORMAT_VERSION: &str = "1.0";

/// A plan and its review status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub struct PlanView {
    /// Document format version. Always `1.0`.
    #[cfg_attr(feature = "openapi", schema(example = "1.0"))]
    pub format_version: String,
    /// Plan ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String, example = "p-7q2m4xkz"))]
    pub id: PlanId,
    /// URL path of the plan.
    #[cfg_attr(feature = "openapi", schema(example = "/v1/clusters/default/plans/p-7q2m"))]
    pub href: String,
    /// URL of the plan's review page in the web console. It has no scheme or host unless the controller has a public URL.
    #[cfg_attr(feature = "openapi", schema(example = "https://slots.example.org/ui/clusters/default/plans/p-7q2m"))]
    pub review_url: String,
    /// What the plan does, such as `Add 10.0.0.4:6379`. The wording may change between versions.
    pub title: String,
    /// The request that the plan came from, with IDs for the existing nodes and shards that it names. Absent from a plan
    /// that was computed offline, which also has no URLs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Box<super::PlanRequest>>,
    /// Reason given by the author. May be empty.
    pub reason: String,
    /// Number of slots that change owner.
    pub slots: u32,
    /// The state of the plan.
    #[serde(flatten, with = "super::plan_state")]
    #[cfg_attr(feature = "openapi", schema(value_type = super::StateView))]
    pub state: PlanState,
    /// Whether the plan cannot go on without a person, for example for an approval or after a pause.
    pub needs_person: bool,
    /// SHA-256 of the plan's `intent`, `base`, `driver`, nodes and their addresses, `actions`, `waves`, required
    /// acknowledgements, `limits` and approval rules. An approval must include this value.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub digest: Digest,
    /// The plan this one replaces.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub supersedes: Option<PlanId>,
    /// The plan that has superseded this one, or that does the rest of its request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub next: Option<PlanId>,
    /// Whether the plan starts as soon as it is approved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub starts_on_approval: bool,
    /// Whether the plan restores service or redundancy, or changes a primary. It then goes before other rollouts, and
    /// does not wait for a time window.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub urgent: bool,
    /// What the plan or its rollout waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<super::WaitView>,
    /// Why the plan did not start after its approval, although its request asked for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_failure: Option<String>,
    /// Why the plan has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<super::FailureView>,
    /// The plan this one reverts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub reverts: Option<PlanId>,
    /// The plan's goal, and the shards that it adds, drains or reweights.
    pub intent: IntentView,
    /// Cluster state that the plan was computed from.
    pub base: BaseView,
    /// Driver that executes the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DriverSchema))]
    pub driver: DriverKind,
    /// Whether keys move with their slots. `false` if the plan reassigns the slots of a lost shard, or if the
    /// controller cannot move the values of a cache.
    pub migrates_keys: bool,
    /// Whether the plan is still valid.
    pub freshness: FreshnessView,
    /// Summary statistics of a plan.
    pub summary: SummaryView,
    /// Proof that no plan moves fewer slots.
    pub certificate: CertificateView,
    /// Shards before and after the plan, sorted by ID.
    pub shards: Vec<ShardChangeView>,
    /// Moves grouped by source and target, largest first.
    pub moves: Vec<MoveView>,
    /// Actions, sorted by ID.
    pub actions: Vec<ActionView>,
    /// Groups of action IDs that may run concurrently, in execution order.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Vec<String>>))]
    pub waves: Vec<Vec<ActionName>>,
    /// Load metrics, for a rebalance by keys, memory or operations. The digest does not cover them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<LoadView>,
    /// Explains why the plan has no actions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_plan_reason: Option<String>,
    /// Results of the review and preflight checks.
    pub checks: Vec<FindingView>,
    /// Names of the checks that an approval must acknowledge.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, required = false))]
    pub required_acks: Vec<Ack>,
    /// What a rollback would undo.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::rollback))]
    pub rollback: Rollback,
    /// Rollout limits.
    pub limits: LimitsView,
    /// Approvals received.
    pub approvals: Vec<ApprovalView>,
    /// Number of approvals required, from 0 to 2.
    pub approvals_required: u8,
    /// Whether an author of the plan may approve it.
    #[serde(default)]
    pub author_may_approve: bool,
    /// Whether the approval of a token counts.
    pub tokens_may_approve: bool,
    /// Warnings acknowledged with the approvals.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub acks: Vec<Ack>,
    /// Principal that proposed the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub author: Principal,
    /// Creation time.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub created_at: Timestamp,
    /// Deadline for approving and starting the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub expires_at: Timestamp,
    /// Details of the rejection or withdrawal, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<EndedView>,
    /// The node and shard changes that the start of the plan applies, such as additions and drains.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// Changes that were undone when the plan ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discarded: Vec<String>,
    /// When the rollout has started. Omitted if the plan has no rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, format = DateTime))]
    pub started_at: Option<Timestamp>,
    /// Revision of the plan's record. Omitted for offline plans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
}

/// The cluster state that a plan was computed from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BaseView {
    /// Cluster ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub cluster_id: ClusterId,
    /// Cluster generation at planning time.
    pub generation: u64,
    /// Cluster epoch at planning time.
    pub epoch: u64,
    /// SHA-256 of the planner's inputs. The plan becomes stale if they change before it starts.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub fingerprint: Fingerprint,
}

impl PlanView {
    /// Returns whether `expires_at` applies. A plan that is approved and set to start does not expire.
    #[must_use]
    pub fn can_expire(&self) -> bool {
        self.state.is_open() && !(self.state == PlanState::Approved && self.starts_on_approval)
    }

    /// Builds the plan document. What neither argument has is left empty for the caller: the URLs, the title, the
    /// request and its progress.
    #[must_use]
    pub fn new(plan: &Plan, status: PlanStatus) -> Self {
        Self::with_shards(plan, status, |_| true)
    }

    /// Like [`Self::new`], but `shards` and the certificate's `bands` have only the shards that gain or lose slots.
    #[must_use]
    pub fn short(plan: &Plan, status: PlanStatus) -> Self {
        let kinds = plan.body.actions.iter().map(|action| &action.kind);
        let listed: BTreeSet<_> = kinds.flat_map(|kind| [kind.source(), kind.target()]).flatten().collect();
        Self::with_shards(plan, status, |id| listed.contains(id))
    }

    fn with_shards(plan: &Plan, status: PlanStatus, is_listed: impl Fn(&ShardId) -> bool) -> Self {
        let base = &plan.base;
        let shards = plan.body.shards.iter().filter(|change| is_listed(&change.id));
        Self {
            format_version: FORMAT_VERSION.to_owned(),
            id: plan.id.clone(),
            href: String::new(),
            review_url: String::new(),
            title: String::new(),
            request: None,
            reason: plan.intent.reason.clone(),
            slots: plan.body.summary.slots,
            state: status.state,
            digest: status.digest,
            supersedes: plan.supersedes.clone(),
            next: None,
            needs_person: false,
            starts_on_approval: false,
            urgent: false,
            waiting_for: None,
            start_failure: None,
            failures: Vec::new(),
            reverts: plan.reverts.clone(),
            intent: IntentView::from(&plan.intent),
            base: BaseView {
                cluster_id: base.cluster_id.clone(),
                generation: base.version.generation.0,
                epoch: base.version.epoch.0,
                fingerprint: base.fingerprint,
            },
            driver: plan.driver,
            migrates_keys: plan.migrates_keys(),
            freshness: status.freshness,
            summary: SummaryView::from(&plan.body),
            certificate: CertificateView::new(&plan.body.certificate, &is_listed),
            shards: shards.map(|change| ShardChangeView::with_nodes(change, plan)).collect(),
            moves: plan.body.moves().into_iter().map(MoveView::from).collect(),
            actions: plan.body.actions.iter().map(ActionView::from).collect(),
            waves: plan.body.waves.iter().map(|wave| wave.iter().copied().map(ActionName).collect()).collect(),
            load: plan.body.figures.load.as_ref().map(LoadView::from),
            no_plan_reason: plan.body.no_plan_reason.clone(),
            checks: FindingView::list(plan),
            required_acks: plan.required_acks().collect(),
            rollback: plan.rollback(),
            limits: LimitsView::from(&plan.limits),
            approvals: status.approvals,
            approvals_required: plan.approvals_required,
            author_may_approve: plan.author_may_approve,
            acks: status.acks,
            tokens_may_approve: plan.tokens_may_approve,
            author: plan.author.clone(),
            created_at: Timestamp(plan.created_at),
            expires_at: Timestamp(plan.expires_at),
            ended: status.ended,
            changes: status.changes,
            discarded: status.discarded,
            started_at: None,
            revision: status.revision.map(Revision),
        }
    }

    /// Returns the rules for the plan's approvers.
    #[must_use]
    pub const fn approval_rules(&self) -> ApprovalRules<'_> {
        let Self { author_may_approve, tokens_may_approve, .. } = *self;
        ApprovalRules { author: &self.author, author_may_approve, tokens_may_approve }
    }

    /// Returns whether the plan was made without a controller.
    #[must_use]
    pub fn is_offline(&self) -> bool {
        self.author == Principal::system("offline")
    }

    /// Whether `check` needs an acknowledgement that no approver has given yet.
    #[must_use]
    pub fn awaits_ack(&self, check: &FindingView) -> bool {
        check.needs_ack && !self.acks.contains(&check.code.into())
    }

    /// Whether a failed check prevents the approval and the start.
    #[must_use]
    pub fn has_failed_checks(&self) -> bool {
        self.checks.iter().any(|check| check.level == CheckLevel::Fail)
    }
}
