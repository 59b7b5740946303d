//! Starts the controller's background tasks, and implements two of them: the bootstrap and the expiry.
//!
//! A *member* is one slotkeeper process of the Raft group. At startup, every member calls
//! [`Controller::spawn_background`] and [`MemberAdmin::bootstrap`].
//!
//! - The *bootstrap* gives a new Raft group its first admin token, and optionally a first cluster. Only the leader
//!   commits these, and the other members wait for them.
//! - The *expiry* runs on the leader. The state machine has no clock, so the leader commits a command whenever a plan
//!   or another record has reached the end of its life. It also removes tokens some time after they have expired.
//!
//! The expiry uses the *group time*, on which the clocks of most voters agree (see `clock`). A deletion cannot be
//! undone, so the expiry pauses after that time has jumped.

use std::time::Duration;

use slotkeeper_core::domain::{
    ClusterName, ClusterScope, DriverKind, PlanState, Policy, PrincipalName, Rejection, Role, TokenId,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::nodes::takeover;
use super::rollouts::eta;
use super::tokens::{self, Bearer, FIRST_TOKEN};
use super::{Caller, ControlError, Controller, MemberAdmin, Op, clock, events, members, publishing};
use crate::raft::RaftError;
use crate::state::{COMMAND_VERSION, Command, IDEMPOTENCY_TTL_MS, State};

/// How often the leader checks for expired plans, tokens and idempotency records.
pub(super) const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long an expired token stays in the list of tokens. It is then removed, because it counts against the token
/// limit.
const EXPIRED_LISTED: Duration = Duration::from_secs(7 * 24 * 3600);
/// If more tokens than this have expired, the oldest are removed before `EXPIRED_LISTED` has passed.
const EXPIRED_LISTED_MAX: usize = 256;
/// How long nothing is deleted after the group time has jumped, so that an operator can correct wrong clocks.
const JUMP_HOLD: Duration = Duration::from_secs(3600);
/// The most tokens that one round of the expiry removes. Each takes a Raft command.
const TOKEN_BATCH_SIZE: usize = 8;

/// The initial configuration of a new group.
#[derive(Clone, Debug)]
pub struct BootstrapConfig {
    /// The driver and policy of a first cluster, named `default`. `None` creates no cluster.
    pub cluster: Option<(DriverKind, Policy)>,
    /// The first admin token, from [`Bearer::read_initial`]. `None` generates one.
    pub admin_token: Option<Bearer>,
}

impl Controller {
    /// Publishes topologies, follows the group time, expires old records and finishes interrupted membership changes,
    /// until `stop` becomes true or its sender is dropped.
    #[must_use = "the handle is awaited at shutdown"]
    pub fn spawn_background(&self, stop: watch::Receiver<bool>) -> JoinHandle<()> {
        let controller = self.clone();
        // This machine's clock may be wrong. Do not trust it until `sync_loop` has learned the group time.
        self.inner.clock.require_confirmation();
        tokio::spawn(async move {
            tokio::select! {
                () = wait_for_stop(stop) => {}
                () = publishing::publish_loop(&controller) => {}
                () = events::leader_drift_loop(controller.group(), &controller.inner.leader_drift) => {}
                () = clock::sync_loop(&controller) => {}
                () = eta::measure_loop(&controller) => {}
                () = expiry_loop(&controller) => {}
                () = super::request::queue::queue_loop(&controller) => {}
                () = takeover::takeover_loop(&controller) => {}
                () = members::finish_member_changes(&controller) => {}
            }
        })
    }
}

impl MemberAdmin<'_> {
    /// Waits until the group is bootstrapped. The leader of a new group creates the first admin token, and the cluster
    /// of `config` if there is one. All members may call this concurrently.
    ///
    /// A generated token is passed to `announce` before it is committed, so a crash cannot leave the group with a token
    /// that nobody knows. If the commit fails, the next leader announces its own token.
    ///
    /// # Errors
    /// Returns any [`ControlError`] except `Unavailable` and `Timeout`, which are retried.
    pub async fn bootstrap(
        self,
        config: &BootstrapConfig,
        mut announce: impl FnMut(&str) + Send,
    ) -> Result<(), ControlError> {
        // `applied` changes with each applied log entry. `leading` holds the term while this member is the leader.
        let mut applied = self.controller.applied();
        let mut leading = self.controller.leading();
        // Every attempt submits the same token, because an attempt that has timed out may still commit.
        let mut first_token: Option<Op> = None;
        loop {
            // A leader does a linearizable read before it bootstraps. Otherwise, a deposed leader with stale, empty
            // state could conclude that the group is new.
            let leader_term = *leading.borrow_and_update();
            applied.borrow_and_update();
            if let Some(term) = leader_term
                && self.controller.linearize().await.is_ok()
            {
                if self.is_bootstrap_complete(config) {
                    return Ok(());
                }
                // The token exists already if an earlier attempt has failed only to create the cluster.
                let token = if self.is_bootstrapped() {
                    None
                } else {
                    let prepare = || prepare_first_token(self.controller, config, &mut announce);
                    Some(first_token.get_or_insert_with(prepare).clone())
                };
                match initialize(self.controller, term, config, token).await {
                    Ok(()) => return Ok(()),
                    Err(ControlError::Unavailable(reason)) => warn!(reason, "bootstrap failed; retrying"),
                    Err(ControlError::Timeout) => warn!("bootstrap timed out; retrying"),
                    Err(error) => return Err(error),
                }
            } else if self.is_bootstrap_complete(config) {
                return Ok(());
            }
            let changed = async {
                tokio::select! {
                    _ = applied.changed() => {}
                    _ = leading.changed() => {}
                }
            };
            _ = timeout(EXPIRY_INTERVAL, changed).await;
        }
    }

    /// Returns whether the group has a token or has ever had a cluster.
    pub(crate) fn is_bootstrapped(self) -> bool {
        self.controller.read(State::is_bootstrapped)
    }

    fn is_bootstrap_complete(self, config: &BootstrapConfig) -> bool {
        if config.cluster.is_none() {
            return self.is_bootstrapped();
        }
        // `generation_high` is 0 until the first cluster is created, and never falls. A first cluster that was deleted
        // is thus not created again.
        self.controller.read(|state| state.generation_high.0 > 0)
    }
}

/// Returns the operation that creates the first admin token. Announces the token unless `config` supplies it.
fn prepare_first_token(controller: &Controller, config: &BootstrapConfig, announce: &mut impl FnMut(&str)) -> Op {
    let id = TokenId::new(FIRST_TOKEN).expect("`FIRST_TOKEN` is a valid token ID");
    let name = PrincipalName::new("admin").expect("`admin` is a valid principal name");
    let clusters = ClusterScope::ALL;
    if let Some(supplied) = &config.admin_token {
        info!("creating a new group with the supplied admin token");
        let secret_sha256 = supplied.secret_sha256.clone();
        return Op::CreateToken { id, name, role: Role::Admin, clusters, secret_sha256, expires_at: None };
    }
    let (token, bearer) = tokens::new_token(&controller.random().bits(), id, name, Role::Admin, clusters, None);
    announce(&bearer);
    token
}

/// Creates `token` and the cluster of `config`, provided that this member is still the leader in `term`.
///
/// Each Raft command has a version, so that old and new releases can share a group during an upgrade. A command
/// normally gets the lowest version that has its operation. These get the highest version of this build, so that the
/// new group starts with all features of this build.
async fn initialize(
    controller: &Controller,
    term: u64,
    config: &BootstrapConfig,
    token: Option<Op>,
) -> Result<(), ControlError> {
    let caller = Caller::system("first-start");
    let cluster = config.cluster.clone().map(|(driver, policy)| Op::CreateCluster {
        name: ClusterName::new("default").expect("`default` is a valid cluster name"),
        id: controller.random().cluster_id(),
        driver,
        policy,
    });
    for op in token.into_iter().chain(cluster) {
        controller.inner.clock.wait_until_confirmed().await?;
        let command = Command { version: COMMAND_VERSION, ..controller.stamp(&caller, op) };
        let committed = controller.inner.group.submit_in(term, command).await.map_err(|error| match error {
            // Not all members are known to support that version. `Unavailable` makes `bootstrap` try again.
            RaftError::UnsupportedLevel { .. } => ControlError::Unavailable(error.to_string()),
            error => error.into(),
        })?;
        match committed.applied.outcome {
            // `Exists` means that an earlier attempt has committed this operation.
            Ok(_) | Err(Rejection::Exists { .. }) => {}
            Err(rejection) => return Err(rejection.into()),
        }
    }
    Ok(())
}

/// On the leader, periodically submits `Op::Expire` if it has something to do, and removes old expired tokens.
async fn expiry_loop(controller: &Controller) {
    let leading = controller.leading();
    let caller = Caller::system("expiry");
    loop {
        sleep(EXPIRY_INTERVAL).await;
        if leading.borrow().is_none() {
            continue;
        }
        let now = controller.now();
        // `steady` says how long the group time has advanced without a jump. It is `None` while that time is unknown,
        // or while the state machine's time is far ahead of it and has yet to be set back.
        let steady = controller.read(|state| controller.inner.clock.steady(state.now));
        let Some(steady) = steady else { continue };
        if steady.after_jump && steady.duration < JUMP_HOLD {
            continue;
        }
        let expire = controller.read(|state| has_expired_records(state, now)).then_some(Op::Expire);
        let tokens = controller.read(|state| tokens_to_purge(state, now, steady.duration));
        // `may_be_last: false` keeps the protection against revoking the last admin token.
        let revoke = tokens.into_iter().map(|id| Op::RevokeToken { id, may_be_last: false });
        for op in expire.into_iter().chain(revoke) {
            if let Err(error) = controller.submit(&caller, op).await {
                warn!(%error, "could not expire old plans, tokens or idempotency records; retrying");
                break;
            }
        }
    }
}

/// Returns the next batch of expired tokens to remove, oldest first. Skips the join token of a member that was added
/// but has not joined yet, because that token is removed together with the pending member.
///
/// `steady` is how long this member has seen the group time advance without a jump. Only that period counts as time
/// since a token expired, because the clocks may have been wrong since before this member started.
fn tokens_to_purge(state: &State, now: slotkeeper_core::domain::Instant, steady: Duration) -> Vec<TokenId> {
    // This also holds for the first hour after this member has started, even without a jump.
    if steady < JUMP_HOLD {
        return Vec::new();
    }
    let mut expired = Vec::new();
    for token in state.tokens.values() {
        let Some(expired_at) = token.expires_at.filter(|end| *end <= now) else { continue };
        // A *session* is the token that a user gets by signing in. Expired sessions are left to the next sign-in, which
        // removes them without an audit record for each.
        let is_session = token.session_of.is_some();
        let is_join_token = state.members.invited.values().any(|invited| invited.token == token.id);
        if !is_session && !is_join_token {
            expired.push((expired_at, &token.id));
        }
    }
    expired.sort_unstable();

    let excess = expired.len().saturating_sub(EXPIRED_LISTED_MAX);
    let mut batch = Vec::new();
    for (index, (expired_at, id)) in expired.into_iter().enumerate().take(TOKEN_BATCH_SIZE) {
        let expired_for = steady.min(Duration::from_millis(now.since_ms(expired_at)));
        if index < excess || expired_for >= EXPIRED_LISTED {
            batch.push(id.clone());
        }
    }
    batch
}

/// Returns whether `Op::Expire` has one of these to end:
///
/// - A plan that has not started in time.
/// - The period after a slot of a cache has moved, in which clients may still fetch values from the previous owner.
/// - The lease that an external data-moving program holds on one step of a plan.
/// - An *idempotency record*, which remembers a request so that a client's retry does not run it twice.
fn has_expired_records(state: &State, now: slotkeeper_core::domain::Instant) -> bool {
    let mut plans = state.clusters.values().flat_map(|cluster| cluster.plans.values());
    let has_expired_plan = plans.any(|record| {
        matches!(record.state, PlanState::Proposed | PlanState::Approved) && record.plan.expires_at <= now
    });
    has_expired_plan
        || state.clusters.values().any(|cluster| cluster.has_expired_moves(now))
        || state.idempotency.oldest().is_some_and(|(at, _)| at.plus_ms(IDEMPOTENCY_TTL_MS) <= now)
}

async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    _ = stop.wait_for(|stop| *stop).await;
}
