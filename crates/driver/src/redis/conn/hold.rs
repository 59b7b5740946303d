//! Takes and keeps the hold.
//!
//! Two slotkeepers that move slots at once delete each other's keys. They share nothing but the servers. A lock in a
//! key would not do, because its slot can move or be down, and a failover can lose it. The hold therefore consists of
//! one named connection to each server, called a *link*, which any other slotkeeper (a *rival*) sees in `CLIENT LIST`.
//!
//! 1. A *bidder* sends `CLIENT SETNAME slotkeeper-bid:...` and then `CLIENT LIST`, so of two bidders at least one sees
//!    the other. A bidder that sees a rival withdraws and tries again after a random delay.
//! 2. The winner renames its connections to `slotkeeper-hold:...`. It then fences all other slotkeepers by closing
//!    their connections with `CLIENT KILL`.
//! 3. The holder sends a heartbeat on each link every second. Rivals ignore a holder that is silent for more than
//!    `SILENCE_MAX_S` (10 s).
//!
//! Suppose that holder A stalls for a minute, and B takes over and closes all of A's connections. When A wakes up, it
//! must not simply reconnect and send its next `MIGRATE`. It therefore uses a new connection only after one of its old
//! links has replied. None does, so A stops, without reliance on a clock. One link is enough, and no majority is
//! needed, because a repair may have to work while most servers are down.
//!
//! The connection pool calls [`Holds`], which runs one `Keeper` task per cluster.
//!
//! A connection's name is `slotkeeper-bid:CLUSTER:PLAN:PROCESS` or `slotkeeper-hold:CLUSTER:PLAN:PROCESS`:
//!
//! - `CLUSTER` is the cluster ID in the slotkeeper's own state. Redis has no such ID, so two slotkeepers usually have
//!   different IDs for the same servers.
//! - `PLAN` is the ID of the running plan. It is empty if the cluster is held for the maintenance of a node.
//! - `PROCESS` identifies a command, such as `slotkeeper apply`, and ends with a random part, as in
//!   `ann@ci/7#1f3a9c07`. It is empty for a group.
//!
//! Different releases must recognize each other, so the format may only gain fields at its end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterId, ClusterName, Node, NodeId, PlanId};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{debug, warn};

use super::connection::Connection;
use super::error::ConnectionError;
use crate::hold::{Hold, HoldRequest, HoldState, Holder, SILENCE_MAX_S};
use crate::redis::config::RedisSettings;
use crate::redis::conn::fence::{kill_clients, name_and_list, parse_cluster_id};
use crate::redis::conn::reply::{client_field, command};
use crate::redis::wait::delay;

/// Precedes the random part of `PROCESS`, which tells apart containers with the same host name and process ID.
const NONCE_SEPARATOR: char = '#';

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The range of the random delay before the next bid. Bidders that have seen each other both withdraw.
const RETRY_DELAY_MS: std::ops::Range<u64> = 50..500;

/// After this many bids that met another bidder, that bidder counts as a holder. It has probably stalled.
const COLLISIONS_MAX: u32 = 8;

/// The holds of one process.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// The name of this process, if it is a command and not a member of a group.
    process: Option<String>,
    keepers: Arc<Mutex<BTreeMap<ClusterName, Arc<Keeper>>>>,
}

impl Holds {
    pub(super) fn for_command(description: &str) -> Self {
        Self { process: Some(name_process(description)), keepers: Arc::default() }
    }

    /// Returns what tells this process's connections from those of rivals.
    pub(crate) fn identity<'a>(&'a self, cluster: Option<&'a ClusterId>) -> HolderIdentity<'a> {
        HolderIdentity { cluster, process: self.process.as_deref() }
    }

    /// Begins to hold `cluster`, or updates the hold that exists.
    ///
    /// This returns at once, and the `Hold` reports whether the bid has succeeded. Keep it for as long as the cluster
    /// is being changed: a group releases the cluster when its last `Hold` is dropped. A command never releases it
    /// before it exits.
    pub(super) fn request(
        &self,
        settings: &Arc<ArcSwap<RedisSettings>>,
        cluster: &ClusterName,
        request: HoldRequest,
    ) -> Hold {
        let mut keepers = self.keepers.lock();
        if let Some(keeper) = keepers.get(cluster) {
            // Store the new request, and wake the keeper only if it differs.
            keeper.request.send_if_modified(|known| std::mem::replace(known, request) != *known);
            return Hold::new(keeper.state.subscribe());
        }
        let (state, receiver) = watch::channel(HoldState::Pending);
        let keeper = Arc::new(Keeper::new(Arc::clone(settings), self.process.clone(), request, state));
        keepers.insert(cluster.clone(), Arc::clone(&keeper));
        let keepers = Arc::clone(&self.keepers);
        let cluster = cluster.clone();
        // A command holds the cluster between its plans too.
        let is_group = self.process.is_none();
        tokio::spawn(async move {
            tokio::select! {
                () = remove_when_released(&keepers, &cluster, &keeper), if is_group => {}
                () = keeper.run() => {}
            }
        });
        Hold::new(receiver)
    }

    /// Returns whether this process has asked for the hold of `cluster` and does not have it. This sends a fresh
    /// heartbeat, first to the server at `address`, so it also finds a loss that the keeper has not noticed yet.
    pub(crate) async fn is_lost(&self, cluster: &ClusterId, address: &str) -> bool {
        let keeper = self.keepers.lock().values().find(|keeper| keeper.request.borrow().cluster == *cluster).cloned();
        match keeper {
            Some(keeper) => !keeper.has_live_link(address).await,
            None => false,
        }
    }

    /// The pool calls this before it uses a new connection. Fails if a rival holds that server, or if none of our links
    /// replies. Passes if no hold is requested. `clients` is the reply to `CLIENT LIST` on `conn`, after it was named.
    pub(super) async fn admit(
        &self,
        cluster: &ClusterName,
        conn: &Connection,
        clients: &str,
    ) -> Result<(), ConnectionError> {
        let Some(keeper) = self.keepers.lock().get(cluster).cloned() else { return Ok(()) };
        let has_rival = keeper.with_identity(|identity| identity.find_holder(clients)).is_some();
        if has_rival || !keeper.has_live_link(conn.address()).await {
            return Err(ConnectionError::NotHeld { address: conn.address().to_owned() });
        }
        Ok(())
    }
}

/// Waits until the last `Hold` of `cluster` has been dropped, and removes its keeper. Dropping that closes its links.
async fn remove_when_released(
    keepers: &Mutex<BTreeMap<ClusterName, Arc<Keeper>>>,
    cluster: &ClusterName,
    keeper: &Keeper,
) {
    loop {
        keeper.state.closed().await;
        // A new request can have come in before this task has the lock.
        let mut keepers = keepers.lock();
        if keeper.state.is_closed() {
            keepers.remove(cluster);
            return;
        }
    }
}

/// How far a slotkeeper has come. The order matters: a hold outranks a bid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// It asks for the hold, and withdraws if it sees a rival.
    Bid,
    /// It saw no rival during its bid.
    Hold,
}

impl Stage {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Bid => "slotkeeper-bid",
            Self::Hold => "slotkeeper-hold",
        }
    }
}

/// Returns the `PROCESS` field for a CLI process. `CLIENT SETNAME` rejects spaces and special characters, so these
/// become `_`, as do the two separators.
fn name_process(description: &str) -> String {
    let valid = description.replace(|c: char| !c.is_ascii_graphic() || [':', NONCE_SEPARATOR].contains(&c), "_");
    format!("{valid}{NONCE_SEPARATOR}{:08x}", rand::random::<u32>())
}

fn format_name(stage: Stage, request: &HoldRequest, process: Option<&str>) -> String {
    let plan = request.plan.as_ref().map_or("", PlanId::as_str);
    format!("{}:{}:{plan}:{}", stage.prefix(), request.cluster, process.unwrap_or_default())
}

/// A connection that bids or holds.
pub(crate) struct Entry<'a> {
    stage: Stage,
    cluster: &'a str,
    plan: &'a str,
    /// The `PROCESS` field, or `None` for a group.
    process: Option<&'a str>,
    address: &'a str,
    /// The seconds since the connection's last Redis command, which is normally a heartbeat.
    idle_s: u64,
}

impl<'a> Entry<'a> {
    /// Parses a line of `CLIENT LIST`. Returns `None` for any client that neither bids nor holds.
    pub(crate) fn parse(line: &'a str) -> Option<Self> {
        let mut fields = client_field(line, "name")?.split(':');
        let prefix = fields.next()?;
        Some(Self {
            stage: [Stage::Bid, Stage::Hold].into_iter().find(|stage| stage.prefix() == prefix)?,
            cluster: fields.next()?,
            plan: fields.next()?,
            process: fields.next().filter(|process| !process.is_empty()),
            address: client_field(line, "addr")?,
            idle_s: client_field(line, "idle")?.parse().ok()?,
        })
    }

    /// Describes the entry for messages. The text comes from a server, so control characters are escaped.
    fn to_holder(&self) -> Holder {
        let description = self.process.and_then(|process| process.split(NONCE_SEPARATOR).next());
        Holder {
            command: description.map(|text| text.escape_debug().to_string()),
            plan: PlanId::new(self.plan).ok(),
            ip: self.address.rsplit_once(':').map_or(self.address, |(ip, _)| ip).escape_debug().to_string(),
            silent_s: self.idle_s,
        }
    }
}

/// Tells own connections from those of rivals.
///
/// The members of a group share their hold, and recognize each other by the cluster ID. A CLI process shares it with
/// no other process. Its state directory, and thus its cluster ID, can have been copied, so only its `PROCESS` field
/// counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HolderIdentity<'a> {
    /// Our cluster ID, or `None` if we only inspect servers that belong to none of our clusters. No cluster ID then
    /// counts as ours.
    cluster: Option<&'a ClusterId>,
    /// Our `PROCESS` field, or `None` if this process is a member of a group.
    process: Option<&'a str>,
}

impl HolderIdentity<'_> {
    /// Returns a living rival in a reply to `CLIENT LIST`: one that has not been silent for more than `SILENCE_MAX_S`.
    /// Prefers a holder to a bidder, and then the one that was active last.
    fn find_rival(self, clients: &str) -> Option<(Stage, Holder)> {
        let rivals = clients.lines().filter_map(|line| self.parse_rival(line));
        let living = rivals.filter(|entry| entry.idle_s <= SILENCE_MAX_S);
        let first = living.max_by_key(|entry| (entry.stage, std::cmp::Reverse(entry.idle_s)))?;
        Some((first.stage, first.to_holder()))
    }

    /// Returns a living rival that holds the cluster.
    pub(crate) fn find_holder(self, clients: &str) -> Option<Holder> {
        self.find_rival(clients).filter(|(stage, _)| *stage == Stage::Hold).map(|(_, holder)| holder)
    }

    /// Returns the client IDs that a new holder closes with `CLIENT KILL`, so that a stalled former holder can neither
    /// go on nor believe that it still holds the cluster.
    fn list_fenced(self, clients: &str) -> Vec<&str> {
        let parse_hold = |line| self.parse_rival(line).filter(|entry| entry.stage == Stage::Hold);
        // Besides its hold, a slotkeeper has working connections for `MIGRATE` and the like, named
        // `slotkeeper:CLUSTER:TERM`. Normally we close those whose cluster ID is not ours. But a rival that runs on a
        // copy of our state directory (a *twin*) has our cluster ID. Its working connections look like ours, so we then
        // close all of them, including our own. The pool drops broken connections and opens new ones. Our hold is on
        // other connections, which stay open.
        let has_twin = clients.lines().filter_map(parse_hold).any(|entry| self.has_cluster(entry.cluster));
        let may_be_rival_work = |line: &str| {
            let cluster = client_field(line, "name").and_then(parse_cluster_id);
            cluster.is_some_and(|cluster| has_twin || !self.has_cluster(cluster))
        };
        let fenced = clients.lines().filter(|line| parse_hold(line).is_some() || may_be_rival_work(line));
        fenced.filter_map(|line| client_field(line, "id")).collect()
    }

    /// Parses a line of `CLIENT LIST`, if it is the bid or the hold of another slotkeeper, living or not.
    fn parse_rival(self, line: &str) -> Option<Entry<'_>> {
        let entry = Entry::parse(line)?;
        let is_own = match self.process {
            Some(process) => entry.process == Some(process),
            None => entry.process.is_none() && self.has_cluster(entry.cluster),
        };
        (!is_own).then_some(entry)
    }

    fn has_cluster(self, cluster: &str) -> bool {
        self.cluster.is_some_and(|own| own.as_str() == cluster)
    }
}

/// The task that bids for the hold of one cluster, and keeps it with heartbeats.
#[derive(Debug)]
struct Keeper {
    settings: Arc<ArcSwap<RedisSettings>>,
    /// The name of this process, if it is a command and not a member of a group.
    process: Option<String>,
    /// The servers and the plan, as last requested.
    request: watch::Sender<HoldRequest>,
    /// Each `Hold` is a receiver of this channel.
    state: watch::Sender<HoldState>,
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
    fn new(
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
    async fn run(&self) {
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
    async fn has_live_link(&self, address: &str) -> bool {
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

    fn with_identity<T>(&self, read: impl FnOnce(HolderIdentity<'_>) -> T) -> T {
        read(HolderIdentity { cluster: Some(&self.request.borrow().cluster), process: self.process.as_deref() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(clients: &[(&str, u64)]) -> String {
        let lines = clients.iter().enumerate();
        let lines = lines.map(|(id, (name, idle_s))| format!("id={id} addr=10.0.0.9:5041 name={name} idle={idle_s}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn only_a_living_hold_of_somebody_else_counts() {
        let cluster = ClusterId::new("c-own").unwrap();
        let find = |process, name, idle_s| {
            let identity = HolderIdentity { cluster: Some(&cluster), process };
            identity.find_holder(&list(&[(name, idle_s)])).map(|holder| holder.to_string())
        };
        let group = "another slotkeeper (a controller group, from 10.0.0.9) holds the cluster for maintenance";
        assert_eq!(find(None, "slotkeeper-hold:c-other::", 1).unwrap(), group);
        let twin = "another slotkeeper (ann@ci/7, from 10.0.0.9) holds the cluster for plan p-1";
        assert_eq!(find(Some("ann@ci/7#01"), "slotkeeper-hold:c-own:p-1:ann@ci/7#02:newer", 0).unwrap(), twin);
        assert!(find(None, "slotkeeper-hold:c-other::", 10).unwrap().contains("fallen silent"));
        assert_eq!(find(None, "slotkeeper-hold:c-other::", 11), None);
        assert_eq!(find(None, "slotkeeper-bid:c-other::", 0), None);
        assert_eq!(find(None, "slotkeeper-hold:c-own:p-1:", 0), None);
        assert_eq!(find(Some("ann@ci/7#01"), "slotkeeper-hold:c-old::ann@ci/7#01", 0), None);
    }

    #[test]
    fn takeover_spares_applications_and_the_own_group() {
        let cluster = ClusterId::new("c-own").unwrap();
        let identity = HolderIdentity { cluster: Some(&cluster), process: None };
        let mut clients = vec![("app", 99), ("slotkeeper:c-own:3", 0), ("slotkeeper-hold:c-own:p-1:", 0)];
        clients.extend([("slotkeeper-hold:c-other:p-2:", 30), ("slotkeeper:c-other:9", 30)]);
        assert_eq!(identity.list_fenced(&list(&clients)), ["3", "4"]);
        clients.push(("slotkeeper-hold:c-own:p-1:ann@ci/7#01", 30));
        assert_eq!(identity.list_fenced(&list(&clients)), ["1", "3", "4", "5"]);
    }
}
