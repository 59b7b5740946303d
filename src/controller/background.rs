//! What every member does beside answering: publishes what was applied, and, while it leads, expires what is over, ends
//! changes of the group that were left half-way, and makes a group that was never used usable.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{Caller, ControlError, Controller, Op};
use crate::domain::{ClusterName, DriverKind, PlanState, Policy, PrincipalName, Rejection, Role, TokenId};
use crate::raft::off_thread;
use crate::state::{IDEMPOTENCY_TTL_MS, State};

/// At most one publication per cluster in this time.
const PUBLISH_EVERY: Duration = Duration::from_millis(50);
/// And as much more for each request that waited: who was answered asks again at once, and an answer is some 20 µs of work.
const PUBLISH_LATER: Duration = Duration::from_micros(50);
const PUBLISH_LATEST: Duration = Duration::from_secs(1);
/// Pause between two looks at the state when nothing was published.
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// How often the leader looks for what has expired, and a member looks whether it has recovered.
pub(super) const EXPIRE_EVERY: Duration = Duration::from_secs(1);
/// How long a token that has expired stays listed, and how many of them do at most: others need their places. So many are removed at a
/// time.
const EXPIRED_LISTED_MS: u64 = 7 * 24 * 3600 * 1000;
const EXPIRED_LISTED_MAX: usize = 256;
const TOKENS_AT_ONCE: usize = 8;
const RECOVERED_EVERY: Duration = Duration::from_millis(20);

/// Id of the token that a new group starts with.
const FIRST_TOKEN: &str = "first";

/// What a group that was never used starts with.
#[derive(Clone, Debug)]
pub struct FirstStart {
    /// Driver of the cluster `default`.
    pub driver: DriverKind,
    /// Its policy.
    pub policy: Policy,
}

impl Controller {
    /// Publishes topologies, expires what is over and ends what was left half-way, until `stop` turns true or its sender is
    /// dropped.
    #[must_use = "the handle is awaited at shutdown"]
    pub fn spawn_background(&self, stop: watch::Receiver<bool>) -> JoinHandle<()> {
        let controller = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = stopped(stop) => {}
                () = controller.publish_all() => {}
                () = controller.expire_all() => {}
                () = controller.end_member_changes() => {}
            }
        })
    }

    /// Waits for the group to be in use, and begins its use when this member leads it and it never was: the first
    /// admin token, which `announce` shows once, and the cluster `default`. Safe on every member at the same time, and
    /// again after a crash half-way: then the token is replaced and shown anew.
    ///
    /// # Errors
    /// [`ControlError`] other than a leader that is missing or slow, for which it waits.
    pub async fn bootstrap(
        &self,
        first: &FirstStart,
        mut announce: impl FnMut(&str) + Send,
    ) -> Result<(), ControlError> {
        let (mut applied, mut leading) = (self.applied(), self.leading());
        loop {
            // Linearized: an old leader must not take its own empty state for that of the group.
            let leads = *leading.borrow_and_update();
            applied.borrow_and_update();
            if let Some(term) = leads
                && self.linearize().await.is_ok()
            {
                if self.in_use() {
                    return Ok(());
                }
                match self.begin_use(term, first, &mut announce).await {
                    Ok(()) => return Ok(()),
                    Err(ControlError::Unavailable(why)) => warn!(why, "first start waits"),
                    Err(ControlError::Timeout) => warn!("first start timed out and is tried again"),
                    Err(error) => return Err(error),
                }
            } else if self.in_use() {
                return Ok(());
            }
            let news = async {
                tokio::select! {
                    _ = applied.changed() => {}
                    _ = leading.changed() => {}
                }
            };
            _ = timeout(EXPIRE_EVERY, news).await;
        }
    }

    /// A cluster was created once.
    fn in_use(&self) -> bool {
        self.read(|state| state.generation_high.0 > 0)
    }

    /// In this term only: the next leader begins anew, and shows another token.
    async fn begin_use(
        &self,
        term: u64,
        first: &FirstStart,
        announce: &mut (impl FnMut(&str) + Send),
    ) -> Result<(), ControlError> {
        let caller = Caller::system("first-start");
        let id = TokenId::new(FIRST_TOKEN).expect("a valid name");
        if self.read(|state| state.tokens.contains_key(&id)) {
            self.submit_in(term, &caller, Op::RevokeToken { id: id.clone(), may_be_last: true }).await?;
        }
        let name = PrincipalName::new("admin").expect("a valid name");
        let (token, bearer) = self.new_token(id, name, Role::Admin, None);
        self.submit_in(term, &caller, token).await?;
        announce(&bearer);
        let cluster = Op::CreateCluster {
            name: ClusterName::new("default").expect("a valid name"),
            id: self.fresh_cluster_id(),
            driver: first.driver,
            policy: first.policy.clone(),
        };
        match self.submit_in(term, &caller, cluster).await {
            Ok(_) | Err(ControlError::Rejected(Rejection::Exists { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Publishes every version that is applied, coalesced; only once the member has recovered.
    async fn publish_all(&self) {
        while !self.status().recovered {
            sleep(RECOVERED_EVERY).await;
        }
        info!("this member has recovered and publishes");
        let mut applied = self.applied();
        loop {
            applied.borrow_and_update();
            self.notice_tokens();
            let waiting = u32::try_from(self.publisher().waiting()).unwrap_or(u32::MAX);
            let later = (PUBLISH_LATER * waiting).min(PUBLISH_LATEST);
            let pause = if self.publish_changed().await { PUBLISH_EVERY + later } else { LOOK_EVERY };
            sleep(pause).await;
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Publishes what is newer than what is published, and forgets what is gone; whether anything was. Rendering is
    /// kept away from apply and from the threads that answer.
    async fn publish_changed(&self) -> bool {
        let clusters = self.clusters();
        let publisher = self.publisher();
        let gone: Vec<ClusterName> = publisher
            .published()
            .into_iter()
            .filter(|name| clusters.binary_search_by(|cluster| cluster.name.cmp(name)).is_err())
            .collect();
        for name in &gone {
            publisher.forget(name);
        }
        let newer: Vec<_> = clusters
            .into_iter()
            .filter(|cluster| publisher.version(&cluster.name).is_none_or(|published| published < cluster.version()))
            .collect();
        if newer.is_empty() {
            return !gone.is_empty();
        }
        let publisher = publisher.clone();
        let rendering = off_thread(move || {
            for cluster in newer {
                publisher.publish(&cluster.name, cluster.topology());
            }
        });
        rendering.await.expect("rendering a topology does not fail");
        true
    }

    /// Submits `Expire` while this member leads and something is due, and removes tokens that expired long ago.
    async fn expire_all(&self) {
        let (leading, caller) = (self.leading(), Caller::system("expiry"));
        loop {
            sleep(EXPIRE_EVERY).await;
            if leading.borrow().is_none() {
                continue;
            }
            let now = self.now();
            let expire = self.read(|state| is_due(state, now)).then_some(Op::Expire);
            let tokens = self.read(|state| tokens_over(state, now));
            let revoke = tokens.into_iter().map(|id| Op::RevokeToken { id, may_be_last: false });
            for op in expire.into_iter().chain(revoke) {
                if let Err(error) = self.submit(&caller, op).await {
                    warn!(%error, "expiry was not committed and is tried again");
                    break;
                }
            }
        }
    }
}

/// Expired tokens that need not be listed any more, the oldest first. That of an invitation goes with it.
fn tokens_over(state: &State, now: crate::domain::Instant) -> Vec<TokenId> {
    let invites = |id: &TokenId| state.members.invited.values().any(|invited| invited.token == *id);
    let ended =
        state.tokens.values().filter_map(|token| Some((token.expires_at.filter(|end| *end <= now)?, &token.id)));
    let mut ended: Vec<_> = ended.filter(|(_, id)| !invites(id)).collect();
    ended.sort_unstable();
    let too_many = ended.len().saturating_sub(EXPIRED_LISTED_MAX);
    let over =
        ended.iter().enumerate().filter(|(at, (end, _))| *at < too_many || end.plus_ms(EXPIRED_LISTED_MS) <= now);
    over.take(TOKENS_AT_ONCE).map(|(_, (_, id))| (*id).clone()).collect()
}

/// Whether an `Expire` at this time would end anything.
fn is_due(state: &State, now: crate::domain::Instant) -> bool {
    let waits = |state: PlanState| matches!(state, PlanState::Proposed | PlanState::Approved);
    let plans = state.clusters.values().flat_map(|cluster| cluster.plans.values());
    plans.into_iter().any(|record| waits(record.state) && record.plan.expires_at <= now)
        || state.idempotency.oldest().is_some_and(|(at, _)| at.plus_ms(IDEMPOTENCY_TTL_MS) <= now)
}

/// Returns when the signal is given, or can no longer be.
async fn stopped(mut stop: watch::Receiver<bool>) {
    _ = stop.wait_for(|stop| *stop).await;
}
