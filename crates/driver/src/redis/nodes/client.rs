//! Administrative queries and commands for one Redis or Valkey server, addressed by host and port.
//!
//! A [`NodeClient`] has simple queries, reads a server's whole state into a [`Reading`], and sends the commands that
//! change it. A fact that the server does not reveal stays unknown. Errors become a [`NodesError`], whose variant tells
//! the caller whether a retry can help.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, Condition, Diagnosis, NodeFacts, NodeId, ServerVersion, plural};
use tokio::time::timeout;

use crate::nodes::{Depth, LeaseGuard, NodesError};
use crate::reading::Reading;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, client_field, command, field, list, text};
use crate::redis::facts;
use crate::redis::info::Info;
use crate::redis::nodes::{condition, endpoints};
use crate::redis::wait::{Interval, PollTimer};

/// The default reply timeout.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(50));

/// How long an empty server may take to end an earlier snapshot or rewrite, and then ours.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for a node to finish its cluster bus handshakes with new peers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// A client for the server at one address.
pub(super) struct NodeClient<'a> {
    links: &'a ConnectionPool,
    address: &'a Address,
    timeout: Duration,
}

impl<'a> NodeClient<'a> {
    pub const fn new(links: &'a ConnectionPool, address: &'a Address) -> Self {
        Self { links, address, timeout: REPLY_TIMEOUT }
    }

    /// Sets the reply timeout for queries. Prefer this to an outer timeout that drops the future, which would leave the
    /// unresponsive connection in the pool.
    pub const fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the shared connection to the server.
    pub async fn link(&self) -> Result<Arc<Connection>, NodesError> {
        let link = self.links.shared_at(None, &self.address.host, self.address.port).await;
        link.map_err(|error| to_nodes_error(&error))
    }

    /// Opens a private connection to the server and selects `database` on it. It is for queries only, because the next
    /// leader does not close it.
    pub async fn connect_to_database(&self, database: u32) -> Result<Connection, NodesError> {
        let link = self.links.dial_unfenced(&self.address.host, self.address.port).await;
        let link = link.map_err(|error| to_nodes_error(&error))?;
        let args = ["SELECT", &database.to_string()];
        self.check_reply(link.request(&command(&args), self.timeout).await, &args)?;
        Ok(link)
    }

    /// Returns the value of a reply to the command `args`. Any error reply becomes [`NodesError::Refused`].
    pub fn check_reply(&self, reply: Result<Reply, ConnectionError>, args: &[&str]) -> Result<Value, NodesError> {
        reply.map_err(|error| to_nodes_error(&error))?.map_err(|refusal| {
            NodesError::Refused(format!("{} rejected {}: {refusal}", self.address, command_name(args)))
        })
    }

    /// Sends queries. Retries once if the pooled connection turns out to be closed: a host that has restarted reveals
    /// that only when it receives data.
    pub async fn pipeline(&self, commands: Vec<Cmd>) -> Result<Vec<Reply>, NodesError> {
        let link = self.link().await?;
        let was_open = link.has_replied();
        match self.pipeline_on(&link, commands.clone()).await {
            Err(NodesError::Unavailable(_)) if was_open => self.pipeline_on(&*self.link().await?, commands).await,
            result => result,
        }
    }

    /// Sends `commands` on a specific connection to the server.
    pub async fn pipeline_on(&self, link: &Connection, commands: Vec<Cmd>) -> Result<Vec<Reply>, NodesError> {
        link.pipeline(commands, self.timeout).await.map_err(|error| {
            // Report the server as unresponsive if any call on this shared connection timed out, even another caller's.
            if link.has_timed_out() { NodesError::Unresponsive(error.to_string()) } else { to_nodes_error(&error) }
        })
    }

    /// Returns the raw `CLUSTER NODES` output.
    pub async fn raw_nodes(&self) -> Result<Vec<u8>, NodesError> {
        let reply = self.pipeline(vec![command(&["CLUSTER", "NODES"])]).await?.remove(0);
        self.cluster_reply(reply, &["CLUSTER", "NODES"])
    }

    /// Returns the parsed `CLUSTER NODES` output, without facts.
    pub async fn read(&self) -> Result<Reading, NodesError> {
        let text = self.raw_nodes().await?;
        self.parse_view(&text)
    }

    /// Returns whether the server knows `node`, as a replica of `primary` if that is set.
    ///
    /// This asks `CLUSTER SLAVES`, whose reply does not grow with the cluster as that of `CLUSTER NODES` does. Without
    /// a `primary`, it asks for the replicas of `node` itself, only to see whether the server rejects the ID as
    /// unknown.
    pub async fn knows(&self, node: &NodeId, primary: Option<&NodeId>) -> Result<bool, NodesError> {
        let query = command(&["CLUSTER", "SLAVES", primary.unwrap_or(node).as_str()]);
        match self.pipeline(vec![query]).await?.remove(0) {
            Ok(replicas) => {
                let mut lines = list(&replicas).into_iter().flatten().filter_map(text);
                Ok(primary.is_none() || lines.any(|line| line.starts_with(node.as_str())))
            }
            Err(refusal) if refusal.text().contains("Unknown node") => Ok(false),
            // The command is denied, or the server lists the ID as a replica. The full output can still answer.
            Err(_) => {
                let reading = self.read().await?;
                Ok(reading.entry(node).is_some_and(|entry| primary.is_none_or(|primary| entry.follows(primary))))
            }
        }
    }

    /// Returns whether `cluster_state` is `ok`, if known.
    pub async fn serves(&self) -> Result<Option<bool>, NodesError> {
        let replies = self.pipeline(vec![command(&["CLUSTER", "INFO"])]).await?;
        Ok(replies.into_iter().next().and_then(parse_is_serving))
    }

    /// Returns whether a client reads keys from this replica, if the server tells.
    pub async fn has_readers(&self) -> Option<bool> {
        // Some libraries send `READONLY` on every connection, even on one that only watches the topology.
        const KEYLESS_COMMANDS: [&str; 8] =
            ["client", "cluster", "command", "dbsize", "hello", "info", "ping", "readonly"];
        let reply = self.pipeline(vec![command(&["CLIENT", "LIST"])]).await.ok()?.remove(0).ok()?;
        Some(text(&reply)?.lines().any(|line| {
            let field = |name| client_field(line, name).unwrap_or_default();
            let last_command = field("cmd").split('|').next().unwrap_or_default();
            // The flag `r` marks a client in `READONLY` mode, and `P` a pub/sub subscriber.
            field("flags").contains('r') && !field("flags").contains('P') && !KEYLESS_COMMANDS.contains(&last_command)
        }))
    }

    /// Returns whether this connection's user may run a command, if the server tells.
    pub async fn may_run(&self, words: &[&str]) -> Option<bool> {
        let user = self.pipeline(vec![command(&["ACL", "WHOAMI"])]).await.ok()?.remove(0).ok()?;
        let dry_run = command(&[&["ACL", "DRYRUN", text(&user)?], words].concat());
        let reply = self.pipeline(vec![dry_run]).await.ok()?.remove(0).ok()?;
        // `ACL DRYRUN` replies with `OK`, or with a sentence that explains the denial.
        Some(bytes(&reply).is_none_or(|result| result == b"OK"))
    }

    pub fn parse_view(&self, text: &[u8]) -> Result<Reading, NodesError> {
        Reading::parse(text, &self.address.host)
            .map_err(|error| NodesError::Refused(format!("invalid CLUSTER NODES reply from {}: {error}", self.address)))
    }

    fn info_reply(&self, reply: Reply) -> Result<String, NodesError> {
        let info =
            reply.map_err(|refusal| NodesError::Refused(format!("{} rejected INFO: {refusal}", self.address)))?;
        text(&info).map(str::to_owned).ok_or_else(|| self.unexpected_reply("INFO"))
    }

    /// Returns the text of the reply to the cluster command `args`.
    fn cluster_reply(&self, reply: Reply, args: &[&str]) -> Result<Vec<u8>, NodesError> {
        match reply {
            Ok(value) => bytes(&value).map(<[u8]>::to_vec).ok_or_else(|| self.unexpected_reply(&command_name(args))),
            Err(refusal) if refusal.text().contains("cluster support disabled") => {
                Err(NodesError::Refused(format!("{} is not in cluster mode (cluster-enabled no)", self.address)))
            }
            Err(refusal) if refusal.code() == "NOAUTH" => {
                let reason = "the server requires a password, but none is configured";
                Err(NodesError::Denied(format!("{}: {reason} ({refusal})", self.address)))
            }
            Err(refusal) if refusal.is_loading() => {
                Err(NodesError::Loading(format!("{} is still loading its data ({refusal})", self.address)))
            }
            Err(refusal) => {
                Err(classify(&refusal)(format!("{} rejected {}: {refusal}", self.address, command_name(args))))
            }
        }
    }

    fn unexpected_reply(&self, command: &str) -> NodesError {
        NodesError::Refused(format!("{} returned a non-text reply to {command}: is it a Redis server?", self.address))
    }
}

/// Parses `cluster_state` from a `CLUSTER INFO` reply.
fn parse_is_serving(reply: Reply) -> Option<bool> {
    Some(field(text(&reply.ok()?)?, "cluster_state")? == "ok")
}

fn command_name(args: &[&str]) -> String {
    args.iter().take(2).copied().collect::<Vec<_>>().join(" ")
}

/// Returns the variant of [`NodesError`] for an error reply.
fn classify(reply: &ErrorReply) -> fn(String) -> NodesError {
    match reply.condition() {
        Condition::Loading => NodesError::Loading,
        Condition::Busy => NodesError::Unresponsive,
        Condition::RefusingConnections => NodesError::Closed,
        Condition::AuthenticationFailed => NodesError::Denied,
        _ if reply.is_transient() => NodesError::Unavailable,
        _ => NodesError::Refused,
    }
}

/// Converts a connection error. `SteppedDown`, which means that this controller is no longer the leader, counts as
/// transient.
pub(super) fn to_nodes_error(error: &ConnectionError) -> NodesError {
    match error {
        ConnectionError::Timeout { .. } => NodesError::Unresponsive(error.to_string()),
        ConnectionError::Server { reply, .. } => classify(reply)(error.to_string()),
        other if other.is_transient() || *other == ConnectionError::SteppedDown => {
            NodesError::Unavailable(error.to_string())
        }
        ConnectionError::Denied { .. } => NodesError::Denied(error.to_string()),
        _ => NodesError::Refused(error.to_string()),
    }
}

/// The commands that change a server, and the queries that only they need.
///
/// A command is sent only after a [`LeaseGuard`] has confirmed that this controller is still the leader. Its
/// `failpoint` names a place at which tests can pause the driver.
impl NodeClient<'_> {
    /// Runs a command that changes the server, after confirming that this controller is still the leader.
    pub async fn execute(
        &self,
        guard: &LeaseGuard,
        args: &[&str],
        failpoint: &'static str,
    ) -> Result<Value, NodesError> {
        self.check_reply(Ok(self.send(guard, &command(args), failpoint).await?), args)
    }

    /// Sends a command that changes the server, on a fenced connection, so that no late command of this leader can run.
    /// The lease must be confirmed after connecting. Otherwise, this connection could open after the next leader's
    /// `CLIENT KILL`.
    async fn send(&self, guard: &LeaseGuard, command: &Cmd, failpoint: &'static str) -> Result<Reply, NodesError> {
        let mut may_retry = true;
        loop {
            let link = self.links.shared_at(Some(&guard.cluster), &self.address.host, self.address.port).await;
            let link = link.map_err(|error| to_nodes_error(&error))?;
            self.links.settings().failpoints.reach(failpoint).await;
            guard.confirm().await?;
            match link.request(command, REPLY_TIMEOUT).await {
                // Retry once on a new connection, because the server may have restarted since this one was last used.
                // The commands sent here are idempotent.
                Err(ConnectionError::Lost { .. }) if may_retry => may_retry = false,
                reply => return reply.map_err(|error| to_nodes_error(&error)),
            }
        }
    }

    /// Makes the server forget a node. Succeeds if it does not know the node.
    pub async fn forget(&self, guard: &LeaseGuard, id: &NodeId) -> Result<(), NodesError> {
        let args = ["CLUSTER", "FORGET", id.as_str()];
        match self.send(guard, &command(&args), "before-forget").await? {
            Err(refusal) if refusal.text().contains("Unknown node") => Ok(()),
            reply => self.check_reply(Ok(reply), &args).map(drop),
        }
    }

    /// Returns the `FUNCTION DUMP` payload, or `None` if the server has no function libraries.
    pub async fn functions(&self) -> Result<Option<Vec<u8>>, NodesError> {
        const ARGS: [&str; 2] = ["FUNCTION", "DUMP"];
        let mut replies = self.pipeline(vec![command(&["INFO", "memory"]), command(&ARGS)]).await?.into_iter();
        let mut next = || replies.next().expect("one reply per command");
        // Ignore the `FUNCTION DUMP` reply if `INFO` shows no function libraries, so that the controller needs
        // permission for that command only if there is something to copy.
        let info = next().ok();
        let info = info.as_ref().and_then(text);
        let has_libraries = match info {
            Some(info) => field(info, "number_of_libraries").is_some_and(|count| count != "0"),
            // Without `INFO`, only the dump can tell.
            None => true,
        };
        if !has_libraries {
            return Ok(None);
        }
        match next() {
            Ok(dump) => Ok(bytes(&dump).map(<[u8]>::to_vec)),
            Err(refusal) if refusal.is_transient() => {
                Err(NodesError::Unavailable(format!("{} rejected {}: {refusal}", self.address, command_name(&ARGS))))
            }
            Err(refusal) => Err(NodesError::Refused(format!(
                "{} rejected {}: {refusal}; to copy functions to a new primary, the controller's user needs \
                 +function|dump and +function|restore",
                self.address,
                command_name(&ARGS)
            ))),
        }
    }

    /// Restores function libraries, replacing those with the same name.
    pub async fn restore_functions(&self, guard: &LeaseGuard, dump: &[u8]) -> Result<(), NodesError> {
        let args = ["FUNCTION", "RESTORE"];
        let mut restore = command(&args);
        restore.arg(dump).arg("REPLACE");
        match self.send(guard, &restore, "before-functions").await? {
            Err(refusal) if refusal.code() == "NOREPLICAS" => Err(NodesError::Refused(format!(
                "{} rejected {}: {refusal}; run CONFIG SET min-replicas-to-write 0 on that node until it has replicas",
                self.address,
                command_name(&args)
            ))),
            reply => self.check_reply(Ok(reply), &args).map(drop),
        }
    }

    /// Replaces the RDB file and the AOF of a server that was just reset.
    ///
    /// `CLUSTER RESET` empties only the memory of a replica, and an emptied primary becomes a replica by default. After
    /// a restart, Redis would bring the keys in the files back, and Valkey may fail to load its AOF.
    pub async fn rewrite_data_files(&self, guard: &LeaseGuard) -> Result<(), NodesError> {
        let mut timer = PollTimer::start(POLL_INTERVAL);
        let info = self.wait_until_saved(&mut timer).await?;
        self.execute(guard, &["SAVE"], "before-save").await?;
        if field(&info, "aof_enabled") == Some("0") {
            return Ok(());
        }
        self.execute(guard, &["BGREWRITEAOF"], "before-save").await?;
        match field(&self.wait_until_saved(&mut timer).await?, "aof_last_bgrewrite_status") {
            Some("ok") => Ok(()),
            _ => Err(NodesError::Refused(format!("{} failed to rewrite its AOF", self.address))),
        }
    }

    /// Returns `INFO persistence` once the server is writing neither a snapshot nor a new AOF.
    async fn wait_until_saved(&self, timer: &mut PollTimer) -> Result<String, NodesError> {
        const BUSY_FIELDS: [&str; 3] = ["rdb_bgsave_in_progress", "aof_rewrite_in_progress", "aof_rewrite_scheduled"];
        loop {
            let info = self.info_reply(self.pipeline(vec![command(&["INFO", "persistence"])]).await?.remove(0))?;
            if BUSY_FIELDS.iter().all(|name| field(&info, name) == Some("0")) {
                return Ok(info);
            }
            if timer.has_lasted(REWRITE_TIMEOUT) {
                return Err(NodesError::Unavailable(format!("{} is still writing its data files", self.address)));
            }
            timer.pause().await;
        }
    }
}

impl NodeClient<'_> {
    /// Reads as much of the server's state as `depth` asks for:
    ///
    /// - `Status` reads the node ID, `INFO` and `CLUSTER INFO`.
    /// - `Views` adds `CLUSTER NODES`, and the addresses that the server announces.
    /// - `Full` adds the other settings and the ACL permissions.
    /// - `Keys` and `ChangedKeys` are like `Full` here. The module `stray_keys` then counts the keys in slots that the
    ///   server does not own.
    pub async fn report(&self, depth: Depth) -> Result<Reading, NodesError> {
        let (text, mut facts) = match depth {
            Depth::Status => return Ok(Reading::default().with_facts(self.read_own_facts().await?)),
            Depth::Views => self.query_with_facts(&["CLUSTER", "NODES"]).await?,
            Depth::Full | Depth::Keys | Depth::ChangedKeys => self.status().await?,
        };
        let reading = self.parse_view(&text)?;
        let config = self.pipeline(vec![command(&["CONFIG", "GET", "cluster-*"])]).await?.pop().and_then(Result::ok);
        let server = (self.address, self.link().await?.ip().to_canonical());
        facts.id = reading.own_id().cloned();
        facts.endpoints = reading
            .own_entry()
            .map(|me| endpoints::parse(server, (me.port, endpoints::bus_port(&text)), config.as_ref()));
        Ok(reading.with_facts(facts))
    }

    /// Returns the raw `CLUSTER NODES` output, and the server's `INFO` values, settings and ACL permissions.
    pub async fn status(&self) -> Result<(Vec<u8>, NodeFacts), NodesError> {
        let mut commands = vec![command(&["CLUSTER", "NODES"]), command(&["INFO"])];
        commands.extend(facts::SETTINGS.map(|name| command(&["CONFIG", "GET", name])));
        commands.push(command(&["CLUSTER", "INFO"]));
        commands.push(command(&["ACL", "USERS"]));
        commands.push(command(&["ACL", "WHOAMI"]));
        commands.push(command(&["CONFIG", "GET", "masterauth"]));
        // The calls of `next` below must follow the order of the commands above.
        let mut replies = self.pipeline(commands).await?.into_iter();
        let mut next = || replies.next().expect("one reply per command");
        let nodes = self.cluster_reply(next(), &["CLUSTER", "NODES"])?;
        let info = self.info_reply(next())?;
        let mut settings = BTreeMap::new();
        for name in facts::SETTINGS {
            // A denied or unsupported setting stays unknown.
            if let Ok(value) = next()
                && let Some(value) = setting(&value)
            {
                settings.insert(name, value);
            }
        }
        let mut facts = self.read_facts(&info, &settings, next()).await?;
        let users = next().ok();
        let user = next().ok();
        let primary_auth = next().ok();
        facts.users =
            users.as_ref().and_then(list).map(|users| users.iter().filter_map(text).map(str::to_owned).collect());
        facts.has_primary_auth = primary_auth.and_then(|value| setting(&value)).map(|password| !password.is_empty());
        facts.user = user.and_then(|value| text(&value).map(str::to_owned));
        if let Some(user) = &facts.user
            && !facts.release().is_some_and(ServerVersion::lacks_acl_dry_run)
        {
            facts.denied = self.find_denied_commands(user).await?;
        }
        Ok((nodes, facts))
    }

    /// Like [`Self::status`], but first waits for handshakes, during which peers have temporary IDs.
    pub async fn status_after_handshakes(&self) -> Result<Reading, NodesError> {
        let mut timer = PollTimer::start(POLL_INTERVAL);
        loop {
            let (text, facts) = self.status().await?;
            let reading = self.parse_view(&text)?;
            let in_handshake = reading.entries().any(NodeEntry::is_in_handshake);
            if !in_handshake || timer.has_lasted(HANDSHAKE_TIMEOUT) {
                return Ok(reading.with_facts(facts));
            }
            timer.pause().await;
        }
    }

    /// Opens a new connection, and returns why the server rejects it, if it does. Queries on a pooled connection do not
    /// show that: they still work after the password has changed or `maxclients` is reached.
    pub async fn find_connection_refusal(&self) -> Option<Diagnosis> {
        const ARGS: [&str; 2] = ["CLUSTER", "MYID"];
        let attempt = async {
            let link = self.links.dial_unfenced(&self.address.host, self.address.port).await;
            let reply = link.map_err(|error| to_nodes_error(&error))?.request(&command(&ARGS), self.timeout).await;
            match reply.map_err(|error| to_nodes_error(&error))? {
                // The server checks permissions only after it has accepted the connection and the user.
                Err(refusal) if refusal.code() == "NOPERM" => Ok(()),
                reply => self.cluster_reply(reply, &ARGS).map(drop),
            }
        };
        // A slow handshake proves nothing about a server that has just replied.
        let error = timeout(self.timeout, attempt).await.ok()?.err()?;
        matches!(error, NodesError::Denied(_) | NodesError::Closed(_)).then(|| error.diagnosis())
    }

    /// Returns the server's node ID, and the facts from `INFO` and `CLUSTER INFO`.
    async fn read_own_facts(&self) -> Result<NodeFacts, NodesError> {
        match self.query_with_facts(&["CLUSTER", "MYID"]).await {
            Ok((id, facts)) => {
                let id =
                    NodeId::new(&String::from_utf8_lossy(&id)).map_err(|_| self.unexpected_reply("CLUSTER MYID"))?;
                Ok(NodeFacts { id: Some(id), ..facts })
            }
            // A user for monitoring may have only the commands of `redis-cli --cluster check`.
            Err(NodesError::Denied(_) | NodesError::Refused(_)) => {
                let (text, facts) = self.query_with_facts(&["CLUSTER", "NODES"]).await?;
                Ok(NodeFacts { id: self.parse_view(&text)?.own_id().cloned(), ..facts })
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the reply to the cluster command `args`, and the facts from `INFO` and `CLUSTER INFO`.
    async fn query_with_facts(&self, args: &[&str]) -> Result<(Vec<u8>, NodeFacts), NodesError> {
        let commands = [args, &["INFO"], &["CLUSTER", "INFO"]].map(command);
        let mut replies = self.pipeline(commands.into()).await?.into_iter();
        let mut next = || replies.next().expect("one reply per command");
        let output = self.cluster_reply(next(), args)?;
        let facts = match self.info_reply(next()) {
            Ok(info) => self.read_facts(&info, &BTreeMap::new(), next()).await?,
            // Without `INFO`, the reply is still enough to compare roles and slots with the recorded ones. `diagnosis`
            // tells operators why the other facts are missing.
            Err(error) => NodeFacts {
                diagnosis: Some(error.diagnosis()),
                serves: parse_is_serving(next()),
                ..NodeFacts::default()
            },
        };
        Ok((output, facts))
    }

    /// Derives the server's facts and health from `INFO`, the given `settings` and the reply to `CLUSTER INFO`.
    async fn read_facts(
        &self,
        info: &str,
        settings: &BTreeMap<&'static str, String>,
        cluster_info: Reply,
    ) -> Result<NodeFacts, NodesError> {
        let info = &Info::parse(info);
        let mut facts = facts::of(info, settings);
        facts.diagnosis = condition::diagnose(info);
        facts.min_replicas = self.read_min_replicas(info).await?;
        if !facts.is_replica()
            && let Some(refusal) = self.find_write_refusal(info, &facts).await?
        {
            condition::add_diagnosis(&mut facts, Condition::RefusingWrites.because(refusal));
        }
        let cluster_text = cluster_info.as_ref().ok().and_then(text).unwrap_or_default();
        let cluster_hash = hash_cluster_view(cluster_text, info, &facts);
        Ok(NodeFacts { cluster_hash, serves: parse_is_serving(cluster_info), ..facts })
    }

    /// Returns `min-replicas-to-write`. Queries the server only if its `INFO` shows that the setting is in effect.
    async fn read_min_replicas(&self, info: &Info<'_>) -> Result<u64, NodesError> {
        if info.number("min_slaves_good_slaves").is_none() {
            return Ok(0);
        }
        let reply = self.pipeline(vec![command(&["CONFIG", "GET", "min-slaves-to-write"])]).await?.pop();
        // The setting is in effect, so it is at least 1 even if `CONFIG GET` is denied.
        Ok(reply.and_then(|reply| setting(&reply.ok()?)?.parse().ok()).unwrap_or(1))
    }

    /// Returns why a primary rejects all writes. Queries the server only if its `INFO` gives a reason to.
    async fn find_write_refusal(&self, info: &Info<'_>, facts: &NodeFacts) -> Result<Option<String>, NodesError> {
        if facts.has_disk_error {
            // `PING` is the only command that changes nothing and is rejected whenever a disk error stops writes.
            let refusal = self.pipeline(vec![command(&["PING"])]).await?.pop().and_then(Result::err);
            if let Some(refusal) = refusal.filter(|refusal| refusal.condition() == Condition::RefusingWrites) {
                return Ok(Some(refusal.to_string()));
            }
        }
        let required = facts.min_replicas;
        let good = info.number("min_slaves_good_slaves").unwrap_or(0);
        Ok((good < required)
            .then(|| format!("min-replicas-to-write is {required}, but it has {}", plural(good, "good replica"))))
    }

    /// Returns the required commands that the ACL user `user` may not run, or `None` if `ACL DRYRUN` is unsupported or
    /// denied.
    async fn find_denied_commands(&self, user: &str) -> Result<Option<Vec<String>>, NodesError> {
        let commands = facts::REQUIRED_COMMANDS.iter().map(|args| {
            let mut dry_run = command(&["ACL", "DRYRUN", user]);
            for word in args.split(' ') {
                dry_run.arg(word);
            }
            dry_run
        });
        let replies = self.pipeline(commands.collect()).await?;
        // The permissions are hidden if the server has no `ACL DRYRUN`, in which case every call fails, or denies it. A
        // single other error only means that this server lacks that command.
        let is_hidden = replies.iter().all(Result::is_err)
            || replies.iter().any(|reply| reply.as_ref().is_err_and(ErrorReply::is_denied));
        let mut denied = Vec::new();
        for (args, reply) in facts::REQUIRED_COMMANDS.iter().zip(replies) {
            // `ACL DRYRUN` replies with `OK`, or with a sentence that explains the denial.
            if reply.is_ok_and(|value| bytes(&value).is_some_and(|result| result != b"OK")) {
                denied.push(facts::command_of(args));
            }
        }
        Ok(if is_hidden && denied.is_empty() { None } else { Some(denied) })
    }
}

/// Returns a hash by which a later poll sees cheaply whether the node's view of the cluster may have changed.
fn hash_cluster_view(cluster_info: &str, info: &Info<'_>, facts: &NodeFacts) -> u64 {
    let mut hasher = DefaultHasher::new();
    // Leave out the lines that count messages, because they change all the time.
    for line in cluster_info.lines().filter(|line| !line.contains("stats")) {
        line.hash(&mut hasher);
    }
    let is_linked = facts.replica().map(|replica| replica.is_linked);
    (&facts.run_id, is_linked, info.get("master_host"), info.get("master_port")).hash(&mut hasher);
    hasher.finish()
}

/// Extracts the value from a `CONFIG GET` reply in RESP2 or RESP3.
fn setting(value: &Value) -> Option<String> {
    let value = match value {
        Value::Map(pairs) => &pairs.first()?.1,
        other => list(other)?.get(1)?,
    };
    text(value).map(str::to_owned)
}
