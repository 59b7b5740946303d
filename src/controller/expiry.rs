//! Ends the plans, tokens and other records that have reached the end of their life. The state machine has no clock, so
//! the leader commits a command for that.
//!
//! The expiry uses the group time (see `clock`). A deletion cannot be undone, so the expiry pauses after that time has
//! jumped ahead.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::{Instant, PlanId, TokenId};
use tokio::time::sleep;
use tracing::warn;

use super::{Caller, Controller, Op};
use crate::state::{IDEMPOTENCY_TTL_MS, State};

/// How often the leader checks for expired plans, tokens and idempotency records.
pub(super) const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long an expired token stays in the list of tokens. It is then removed, because it counts against the token
/// limit.
const EXPIRED_LISTED: Duration = Duration::from_secs(7 * 24 * 3600);
/// If more tokens than this have expired, the oldest are removed before `EXPIRED_LISTED` has passed.
const EXPIRED_LISTED_MAX: usize = 256;
/// How long nothing is deleted after the group time has jumped ahead, so that an operator can correct wrong clocks.
const JUMP_HOLD: Duration = Duration::from_secs(3600);
/// The most tokens that one round of the expiry removes. Each takes a Raft command.
const TOKEN_BATCH_SIZE: usize = 8;

/// On the leader, periodically submits `Op::Expire` if it has something to do, and removes old expired tokens.
pub(super) async fn expiry_loop(controller: &Controller) {
    let leading = controller.leading();
    let caller = Caller::system("expiry");
    // The plans past their deadline that this member has announced.
    let mut announced = BTreeSet::new();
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
        let has_jumped_recently = steady.after_jump && steady.duration < JUMP_HOLD;
        let mut expire = Vec::new();
        if has_jumped_recently {
            // A lease that ends too early costs only another attempt, because its mover is fenced.
            for cluster in controller.clusters().iter().filter(|cluster| !cluster.find_expired_leases(now).is_empty()) {
                expire.push(Op::ExpireLeases { cluster: cluster.name.clone() });
            }
            announce_overdue_plans(controller, &caller, &mut announced).await;
        } else {
            announced.clear();
            if controller.read(|state| has_expired_records(state, now)) {
                expire.push(Op::Expire);
            }
        }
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

/// Announces each plan that is past its deadline and not in `announced`, which then has exactly those plans.
async fn announce_overdue_plans(controller: &Controller, caller: &Caller, announced: &mut BTreeSet<PlanId>) {
    let earlier = std::mem::take(announced);
    for cluster in controller.clusters() {
        for record in cluster.list_expired_plans(controller.now()) {
            let plan = &record.plan.id;
            let op = Op::ReportOverdue { cluster: cluster.name.clone(), plan: plan.clone() };
            if earlier.contains(plan) || controller.submit(caller, op).await.is_ok() {
                announced.insert(plan.clone());
            }
        }
    }
}

/// Returns whether `Op::Expire` has one of these to end:
///
/// - A plan that has not started in time.
/// - An overlap.
/// - A mover's lease.
/// - The saved receipt of an idempotency key.
fn has_expired_records(state: &State, now: Instant) -> bool {
    state
        .clusters
        .values()
        .any(|cluster| cluster.list_expired_plans(now).next().is_some() || cluster.has_expired_moves(now))
        || state.idempotency.oldest().is_some_and(|(at, _)| at.plus_ms(IDEMPOTENCY_TTL_MS) <= now)
}

/// Returns the next batch of expired tokens to remove, oldest first. Skips the join token of a member that was added
/// but has not joined yet, because that token is removed together with the pending member.
///
/// `steady` is how long this member has seen the group time advance without a jump. Only that period counts as time
/// since a token expired, because the clocks may have been wrong since before this member started.
fn tokens_to_purge(state: &State, now: Instant, steady: Duration) -> Vec<TokenId> {
    // This also holds for the first hour after this member has started, even without a jump.
    if steady < JUMP_HOLD {
        return Vec::new();
    }
    let mut expired = Vec::new();
    for token in state.tokens.values() {
        let Some(expired_at) = token.expires_at.filter(|end| *end <= now) else { continue };
        // Expired sessions are left to the next sign-in, which removes them without an audit record for each.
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
