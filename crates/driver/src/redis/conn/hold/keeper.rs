//! The task that bids for the hold of one cluster, and keeps it with heartbeats. The parent module describes the
//! protocol.
//!
//! A *link* is a named connection that carries the hold, and a *rival* is another slotkeeper that bids for the same
//! cluster or holds it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use slotkeeper_core::domain::{Node, NodeId};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{debug, warn};

use super::name::{HolderIdentity, Stage, format_name};
use crate::hold::{HoldRequest, HoldState, Holder, SILENCE_MAX_S};
use crate::redis::config::RedisSettings;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::fence::{kill_clients, name_and_list};
use crate::redis::conn::reply::command;
use crate::redis::wait::delay;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The range of the random delay before the next bid. Bidders that have seen each other both withdraw.
const RETRY_DELAY_MS: std::ops::Range<u64> = 50..500;
/// After this many bids that met another bidder, that bidder counts as a holder. It has probably stalled.
const COLLISIONS_MAX: u32 = 8;

/// Takes and keeps the hold of one cluster.
#[derive(Debug)]
pub(super) struct Keeper {
    settings: Arc<ArcSwap<RedisSettings>>,
    /// The name of this process, if it is a command and not a member of a group.
    process: Option<String>,
    /// The servers and the plan, as last requested.
    pub(super) request: watch::Sender<HoldRequest>,
    /// Each `Hold` is a receiver of this channel.
    pub(super) state: watch::Sender<HoldState>,
    /// The connections that carry the hold. Empty while this process does not have it.
    links: Mutex<BTreeMap<NodeId, Arc<Connection>>>,
    /// `Connection::dial` takes a signal that the Raft term has ended. This one stays false, because the links must
    /// stay open across an election.
    term_ended: watch::Sender<bool>,
}

/// The result of one attempt to take the hold.
enum Bid {
    Won,
    /// A rival was seen, which was bidding or holding according to the stage.
    Met(Stage, Holder),
    /// No server could be named and fenced.
    Unanswered,
}

impl Keeper {
    pub(super) fn new(
        settings: Arc<ArcSwap<RedisSettings>>,
        process: Option<String>,
        request: HoldRequest,
        state: watch::Sender<HoldState>,
    ) -> Self {
        Self {
            settings,
            process,
            request: watch::Sender::new(request),
            state,
            links: Mutex::default(),
            term_ended: watch::Sender::new(false),
        }
    }

    /// Bids until it wins, keeps the hold until it is lost, and starts over. Never returns.
    pub(super) async fn run(&self) {
        // After a failed bid or a lost hold, a rival may have changed the cluster.
        let mut was_interrupted = false;
        let mut collisions = 0;
        loop {
            match self.bid().await {
                Bid::Won => {
                    collisions = 0;
                    self.state.send_replace(HoldState::Held { was_interrupted });
                    self.keep().await;
                    self.links.lock().clear();
                    warn!(cluster = %self.request.borrow().cluster, "lost the hold of the cluster");
                    self.publish(HoldState::Pending);
                }
                // Two bids have collided. The next attempt usually resolves that, so the state stays as it is.
                Bid::Met(Stage::Bid, _) if collisions < COLLISIONS_MAX => collisions += 1,
                Bid::Met(_, holder) => self.publish(HoldState::Refused(holder)),
                Bid::Unanswered => self.publish(HoldState::Unreachable),
            }
            was_interrupted = true;
            delay(Duration::from_millis(rand::random_range(RETRY_DELAY_MS))).await;
        }
    }

    /// Stores `state`, and wakes the receivers if it is news. A rival that differs only in its IP address or its idle
    /// time is no news.
    fn publish(&self, state: HoldState) {
        self.state.send_if_modified(|known| match (std::mem::replace(known, state), &*known) {
            (HoldState::Refused(old), HoldState::Refused(new)) => old.command != new.command || old.plan != new.plan,
            (old, new) => old != *new,
        });
    }

    /// Tries once to take the hold on all servers that reply. After a failure, the connections are dropped, which
    /// withdraws the bid.
    async fn bid(&self) -> Bid {
        let nodes = self.request.borrow().nodes.clone();
        // Connect first, so that a dead server does not prolong the time in which two bids can collide.
        let conns = join_all(nodes.iter().map(|node| self.connect(node))).await;
        let mut links: Vec<_> =
            nodes.into_iter().zip(conns).filter_map(|(node, conn)| Some((node.id, conn?))).collect();
        let mut client_lists: Vec<String> = Vec::new();
        for stage in [Stage::Bid, Stage::Hold] {
            // Servers that do not reply drop out.
            let replies = join_all(links.iter().map(|(_, conn)| self.announce(stage, conn))).await;
            (links, client_lists) =
                links.into_iter().zip(replies).filter_map(|(link, list)| Some((link, list?))).unzip();
            if let Some((their_stage, rival)) = self.find_blocking_rival(stage, &client_lists) {
                return Bid::Met(their_stage, rival);
            }
        }
        let fenced = join_all(links.iter().zip(&client_lists).map(|((_, conn), list)| self.fence(conn, list))).await;
        let mut held = self.links.lock();
        held.extend(links.into_iter().zip(fenced).filter_map(|(link, is_fenced)| is_fenced.then_some(link)));
        if held.is_empty() { Bid::Unanswered } else { Bid::Won }
    }

    /// Returns the most advanced rival in the replies to `CLIENT LIST` to which a bidder at `stage` must yield.
    ///
    /// The first stage yields to any rival, and the second only to a holder. A bidder that appears only in the second
    /// stage has come later, so it sees this one and withdraws.
    fn find_blocking_rival(&self, stage: Stage, client_lists: &[String]) -> Option<(Stage, Holder)> {
        let rivals = client_lists.iter().filter_map(|list| self.with_identity(|identity| identity.find_rival(list)));
        rivals.filter(|(their_stage, _)| *their_stage >= stage).max_by_key(|(their_stage, _)| *their_stage)
    }

    /// Sends heartbeats, and extends the hold to servers that are new or back. Returns when the hold is lost.
    async fn keep(&self) {
        let mut requests = self.request.subscribe();
        let mut ticks = interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A *visit* is one heartbeat or one attempt to connect. `in_flight` has the nodes with a running visit, so that
        // a slow server gets no second one and does not delay the others.
        let mut visits = FuturesUnordered::<BoxFuture<'_, _>>::new();
        let mut in_flight = BTreeSet::new();
        loop {
            tokio::select! {
                Some((id, rival)) = visits.next() => {
                    in_flight.remove(&id);
                    if Option::is_some(&rival) || self.links.lock().is_empty() {
                        return;
                    }
                    continue;
                }
                _ = ticks.tick() => {}
                _ = requests.changed() => {}
            }
            let nodes = requests.borrow_and_update().nodes.clone();
            let ids: BTreeSet<&NodeId> = nodes.iter().map(|node| &node.id).collect();
            self.links.lock().retain(|id, _| ids.contains(id));
            for node in nodes {
                let is_due = in_flight.insert(node.id.clone());
                if is_due {
                    visits.push(Box::pin(async move { (node.id.clone(), self.visit(&node).await) }));
                }
            }
        }
    }

    /// Sends a heartbeat to `node`, or tries to open a link if it has none. Returns the rival that holds the server, if
    /// one was seen. `None` does not mean success: `self.links` shows whether the node has a link now.
    async fn visit(&self, node: &Node) -> Option<Holder> {
        let link = self.links.lock().get(&node.id).cloned();
        if let Some(link) = link {
            if self.send_heartbeat(&link).await {
                return None;
            }
            self.links.lock().remove(&node.id);
        }
        let conn = self.connect(node).await?;
        // A rival may have taken over unnoticed. If we then named this connection `slotkeeper-hold`, the rightful
        // holder would see it and give up. So first check that we still have the hold. If we do not, `keep` ends once
        // the failed heartbeats have removed all links.
        if !self.has_live_link(conn.address()).await {
            return None;
        }
        let clients = self.announce(Stage::Hold, &conn).await?;
        let rival = self.with_identity(|identity| identity.find_holder(&clients));
        // Check again, because a rival can have taken over since the first check. The new link would then revive a hold
        // that has been broken.
        if rival.is_none() && self.has_live_link(conn.address()).await && self.fence(&conn, &clients).await {
            self.links.lock().insert(node.id.clone(), conn);
        }
        rival
    }

    /// Returns whether any link still replies. That shows that no other process has taken over, because a new holder
    /// closes the links. Tries the link to `address` first, and all others if that one fails or is slow.
    pub(super) async fn has_live_link(&self, address: &str) -> bool {
        let (near, far): (Vec<_>, Vec<_>) =
            self.links.lock().values().cloned().partition(|link| link.address() == address);
        let mut heartbeats = FuturesUnordered::new();
        for links in [&near, &far] {
            heartbeats.extend(links.iter().map(|link| self.send_heartbeat(link)));
            // Do not wait for the first link indefinitely: after a partition, an old connection can take long to
            // recover. Its heartbeat keeps running beside the others.
            while let Ok(Some(has_replied)) = timeout(self.settings.load().connect_timeout, heartbeats.next()).await {
                if has_replied {
                    return true;
                }
            }
        }
        false
    }

    /// Opens a connection for the hold, or returns `None`. Checks the node ID, because a server of another cluster can
    /// have taken over the address.
    async fn connect(&self, node: &Node) -> Option<Arc<Connection>> {
        let settings = self.settings.load_full();
        let connecting = async {
            let (credentials, _) = settings.access(&node.host, node.port);
            let conn = Connection::dial(&settings, credentials, (&node.host, node.port), self.term_ended.subscribe());
            let conn = conn.await?;
            conn.check_node_id(&node.id).await.map(|()| Arc::new(conn))
        };
        let result = timeout(settings.connect_timeout, connecting).await.ok()?;
        result.inspect_err(|error| debug!(%error, "could not connect for the hold")).ok()
    }

    /// Names the connection, and returns the server's clients.
    async fn announce(&self, stage: Stage, conn: &Connection) -> Option<String> {
        name_and_list(conn, &self.name(stage), conn.timeout()).await.ok()
    }

    /// Closes the connections of other slotkeepers among `clients`, and returns whether that has worked.
    async fn fence(&self, conn: &Connection, clients: &str) -> bool {
        let ids = self.with_identity(|identity| identity.list_fenced(clients));
        let result = kill_clients(conn, &ids).await;
        result.inspect_err(|error| warn!(%error, "could not fence the former holder of the cluster")).is_ok()
    }

    /// Returns whether the server has replied. An error reply, such as `BUSY`, also resets the idle time.
    ///
    /// The heartbeat sets the name again, which also publishes a change of the plan.
    async fn send_heartbeat(&self, link: &Connection) -> bool {
        let rename = command(&["CLIENT", "SETNAME", &self.name(Stage::Hold)]);
        link.request(&rename, Duration::from_secs(SILENCE_MAX_S)).await.is_ok()
    }

    fn name(&self, stage: Stage) -> String {
        format_name(stage, &self.request.borrow(), self.process.as_deref())
    }

    pub(super) fn with_identity<T>(&self, read: impl FnOnce(HolderIdentity<'_>) -> T) -> T {
        read(HolderIdentity { cluster: Some(&self.request.borrow().cluster), process: self.process.as_deref() })
    }
}
