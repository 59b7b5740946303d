//! Background tasks that `Raft::start` spawns on every member of the controllers' Raft group:
//!
//! - [`initialize_group`] writes the first log entry of a new group.
//! - [`run_handshakes`] keeps contacting all other members, to detect one that has lost its Raft state.
//! - [`watch_removal`] stops a member that has been removed from the group.
//!
//! Raft is unsafe if a member forgets its votes or its log. A *handshake* is an empty request whose headers, like those
//! of the response, describe the sender's *store* (its data directory). They have the store's random ID, and a
//! *watermark*: a log index that is committed and on disk. If a member reports index 900 and later restarts with only
//! 700 entries, its peers know that its disk was rolled back. The module `identity` makes these comparisons.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::BasicNode;
use openraft::async_runtime::watch::WatchReceiver;
use slotkeeper_core::domain::MemberId;
use tokio::time::{Instant, sleep, timeout};

use super::config::RETRY_DELAY;
use super::leader::membership::OwnAddress;
use super::peer::auth::PeerAuthenticator;
use super::peer::client::{PeerClient, PeerError};
use super::state_machine::{AppliedState, Core};
use super::status::{is_member, members};

/// Maximum delay between handshakes.
const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(2);

/// How often the watermarks that peers report are saved to disk.
const PERSIST_INTERVAL: Duration = Duration::from_secs(30);

/// Membership information available at startup.
pub(crate) struct Bootstrap {
    /// Initial members of a new group. Empty if this member joined an existing group.
    pub(crate) members: BTreeMap<MemberId, BasicNode>,
    /// The members that the group has listed in its response to this member's request to join.
    pub(crate) known: BTreeMap<MemberId, BasicNode>,
    /// The configured peer address. `None` if this member joined an existing group.
    pub(crate) own_address: Option<OwnAddress>,
}

/// Initializes the group if necessary. All initial members write the same first entry, so racing is safe. `core` is the
/// `openraft` handle. `bootstrap_members` is empty if this member has joined an existing group.
pub(crate) async fn initialize_group(core: Core, bootstrap_members: BTreeMap<MemberId, BasicNode>) {
    if bootstrap_members.is_empty() {
        return;
    }
    let alone = bootstrap_members.len() == 1;
    match core.is_initialized().await {
        Ok(false) => match core.initialize(bootstrap_members).await {
            Ok(()) => {}
            Err(error) => tracing::info!("group is already initialized: {error}"),
        },
        // The only voter need not wait for an election timeout.
        Ok(true) if alone && core.voter_ids().count() == 1 => {
            if let Err(error) = core.trigger().elect(false).await {
                tracing::warn!("failed to start an election: {error}");
            }
        }
        Ok(true) => {}
        Err(error) => tracing::error!("raft did not start: {error}"),
    }
}

/// Periodically exchanges store IDs and watermarks with all peers. `others` has the peers that are known at startup.
/// Never returns.
///
/// Every pair of members does this, because only a peer that recorded a store's earlier identity can detect that the
/// store was replaced or rolled back. The responses also tell this member if its own store is rejected.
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
        // Flush the store, and make the applied index the watermark that this member sends from now on. Then, now and
        // again, save the watermarks of the peers, so that this member still knows them after its own restart.
        let advertised = peers.auth.advertise_watermark(applied).await;
        let persisted = if persisted_at.elapsed() < PERSIST_INTERVAL {
            Ok(())
        } else {
            persisted_at = Instant::now();
            peers.auth.persist_watermarks().await
        };
        if let Err(error) = advertised.and(persisted) {
            // Debug level is enough, because the store itself reports a failed write as fatal.
            tracing::debug!("failed to persist log watermarks: {error}");
        }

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

/// Requests shutdown once this member's removal is committed.
pub(crate) async fn watch_removal(
    id: MemberId,
    applied_state: Arc<AppliedState>,
    core: Core,
    auth: Arc<PeerAuthenticator>,
) {
    let mut applied = applied_state.applied();
    loop {
        // Two log entries record a removal: a command marks the member in the replicated state, and a membership entry
        // takes it out of Raft. Until both are committed, the group may need its vote.
        let is_marked_removed = applied_state.read(|state, _| state.members.removed.contains(&id));
        if is_marked_removed && !is_member(&core.metrics().borrow_watched(), id) {
            return auth.on_removed(&format!("member {id} was removed from the group")).await;
        }
        // Also recheck on a timer, because the membership in the Raft metrics can update after the last entry is
        // applied. `Ok(Err(_))` means that the channel is closed, so no further entry will be applied.
        if let Ok(Err(_)) = timeout(HANDSHAKE_INTERVAL, applied.changed()).await {
            return;
        }
    }
}
