//! A background task that keeps contacting all other members, to detect one whose data directory was replaced or rolled
//! back.
//!
//! A *handshake* is an empty request. Its headers and those of the response describe each side's data directory, and
//! `auth` compares them with what that side has reported before. Every pair of members shakes hands, because only a
//! peer that knows the earlier reports can notice a change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::BasicNode;
use openraft::async_runtime::watch::WatchReceiver;
use slotkeeper_core::domain::MemberId;
use tokio::time::{Instant, sleep};

use super::auth::PeerAuthenticator;
use super::client::{PeerClient, PeerError};
use crate::raft::config::RETRY_DELAY;
use crate::raft::state_machine::{AppliedState, Core};
use crate::raft::status::members;

/// Maximum delay between handshakes.
pub(crate) const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the watermarks that peers report are saved to disk.
const PERSIST_INTERVAL: Duration = Duration::from_secs(30);

/// Shakes hands with all peers, again and again. `others` has the peers that are known at startup. Never returns.
pub(crate) async fn run_handshakes(
    peers: PeerClient,
    core: Core,
    applied_state: Arc<AppliedState>,
    mut others: BTreeMap<MemberId, BasicNode>,
) {
    let own = peers.auth.identity.member_id;
    let mut pause = RETRY_DELAY;
    let mut persisted_at = Instant::now();
    let mut unreachable = UnreachablePeers::default();
    loop {
        let applied = *applied_state.applied().borrow();
        update_watermarks(&peers.auth, applied, &mut persisted_at).await;

        let handshakes = others.iter().map(|(&id, node)| peers.handshake((id, &node.addr)));
        let outcomes = futures::future::join_all(handshakes).await;
        let all_reachable = outcomes.iter().all(Result::is_ok);
        for ((&id, node), outcome) in others.iter().zip(outcomes) {
            unreachable.record(id, &node.addr, outcome);
        }

        // The pause starts short and doubles, so that peers which start a moment later are reached soon.
        pause = if all_reachable { HANDSHAKE_INTERVAL } else { (2 * pause).min(HANDSHAKE_INTERVAL) };
        sleep(pause).await;
        let metrics = core.metrics().borrow_watched().clone();
        // Until the log has a membership, keep contacting the members that were known at startup.
        if metrics.membership_config.log_id().is_some() {
            others = members(&metrics).filter(|(id, _)| *id != own).map(|(id, node)| (id, node.clone())).collect();
        }
    }
}

/// Reports the log as durable up to `applied` from now on. Now and again, also saves what the peers have reported of
/// their logs, so that this member still knows it after its own restart.
async fn update_watermarks(auth: &PeerAuthenticator, applied: u64, persisted_at: &mut Instant) {
    let mut result = auth.advertise_watermark(applied).await;
    if persisted_at.elapsed() >= PERSIST_INTERVAL {
        *persisted_at = Instant::now();
        let persisted = auth.persist_watermarks().await;
        result = result.and(persisted);
    }
    if let Err(error) = result {
        // Debug level is enough, because the store itself reports a failed write as fatal.
        tracing::debug!("failed to persist log watermarks: {error}");
    }
}

/// Logs each outage of a peer once, and its end.
#[derive(Default)]
struct UnreachablePeers(BTreeMap<MemberId, Outage>);

/// The time since which handshakes with a peer have failed.
struct Outage {
    since: Instant,
    logged: bool,
}

impl UnreachablePeers {
    fn record(&mut self, id: MemberId, address: &str, outcome: Result<(), PeerError>) {
        match outcome {
            Ok(()) => {
                if let Some(Outage { logged: true, .. }) = self.0.remove(&id) {
                    tracing::info!("member {id} at {address} is reachable again");
                }
            }
            // A peer that rejects the handshake, for example because it finds this member's store rolled back, is
            // reachable. `PeerClient` has already handled the rejection.
            Err(PeerError::Refused { .. }) => {}
            Err(error) => {
                let outage = self.0.entry(id).or_insert_with(|| Outage { since: Instant::now(), logged: false });
                // Do not warn about a peer that is only starting up.
                if !outage.logged && outage.since.elapsed() >= HANDSHAKE_INTERVAL {
                    outage.logged = true;
                    tracing::warn!("member {id} at {address} is unreachable: {error}");
                }
            }
        }
    }
}
