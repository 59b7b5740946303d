//! Administrative queries and commands for one node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use slotkeeper_cluster_nodes::{self as cluster_nodes, Role, View};
use slotkeeper_core::domain::{Address, NodeFacts};
use tokio::time::{Instant, sleep};

use super::{endpoints, facts};
use crate::nodes::{Depth, LeaseGuard, NodeReport, NodesError};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, command, field, list, text};

/// The default reply timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a node to finish its cluster bus handshakes with new peers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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

    /// Opens a private connection to the server and selects `database` on it.
    pub async fn connect_to_database(&self, database: u32) -> Result<Connection, NodesError> {
        let link = self.links.dial_unfenced(&self.address.host, self.address.port).await;
        let link = link.map_err(|error| to_nodes_error(&error))?;
        let args = ["SELECT", &database.to_string()];
        self.check_reply(link.request(&command(&args), self.timeout).await, &args)?;
        Ok(link)
    }

    fn check_reply(&self, reply: Result<Reply, ConnectionError>, args: &[&str]) -> Result<Value, NodesError> {
        reply.map_err(|error| to_nodes_error(&error))?.map_err(|refusal| {
            NodesError::Refused(format!("{} rejected {}: {refusal}", self.address, command_name(args)))
        })
    }

    /// Runs a command that changes the server, after confirming that this controller is still the leader.
    pub async fn execute(
        &self,
        guard: &LeaseGuard,
        args: &[&str],
        failpoint: &'static str,
    ) -> Result<Value, NodesError> {
        self.execute_command(guard, &command(args), args, failpoint).await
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
        let has_libraries =
            info.is_none_or(|info| field(info, "number_of_libraries").is_some_and(|count| count != "0"));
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
        match self.execute_command(guard, &restore, &args, "before-functions").await {
            Err(NodesError::Refused(reason)) if reason.contains("NOREPLICAS") => Err(NodesError::Refused(format!(
                "{reason}; run CONFIG SET min-replicas-to-write 0 on that node until it has replicas"
            ))),
            result => result.map(drop),
        }
    }

    async fn execute_command(
        &self,
        guard: &LeaseGuard,
        command: &Cmd,
        args: &[&str],
        failpoint: &'static str,
    ) -> Result<Value, NodesError> {
        let mut may_retry = true;
        loop {
            let link = self.links.shared_at(Some(&guard.cluster), &self.address.host, self.address.port).await;
            let link = link.map_err(|error| to_nodes_error(&error))?;
            self.links.settings().failpoints.reach(failpoint).await;
            guard.confirm().await?;
            match link.request(command, REPLY_TIMEOUT).await {
                // Retry once on a new connection, because the server may have restarted since this one was last used.
                // The commands sent here are idempotent.
                Err(ConnectionError::Lost { .. }) if std::mem::take(&mut may_retry) => {}
                reply => return self.check_reply(reply, args),
            }
        }
    }

    pub async fn pipeline(&self, commands: Vec<Cmd>) -> Result<Vec<Reply>, NodesError> {
        self.pipeline_on(&*self.link().await?, commands).await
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
        let link = self.link().await?;
        let reply = link
            .request(&command(&["CLUSTER", "NODES"]), self.timeout)
            .await
            .map_err(|error| to_nodes_error(&error))?;
        self.nodes_reply(reply)
    }

    pub async fn view(&self) -> Result<View, NodesError> {
        let text = self.raw_nodes().await?;
        self.parse_view(&text)
    }

    /// Returns whether `cluster_state` is `ok`, if known.
    pub async fn serves(&self) -> Result<Option<bool>, NodesError> {
        let replies = self.pipeline(vec![command(&["CLUSTER", "INFO"])]).await?;
        Ok(replies.into_iter().next().and_then(serves))
    }

    pub async fn report(&self, depth: Depth) -> Result<NodeReport, NodesError> {
        let (text, mut facts) = if depth == Depth::Views {
            let commands = [&["CLUSTER", "NODES"], &["CLUSTER", "INFO"]].map(|args| command(args));
            let mut replies = self.pipeline(commands.into()).await?.into_iter();
            let mut next = || replies.next().expect("one reply per command");
            (self.nodes_reply(next())?, NodeFacts { serves: serves(next()), ..NodeFacts::default() })
        } else {
            self.status().await?
        };
        let view = self.parse_view(&text)?;
        let config = self.pipeline(vec![command(&["CONFIG", "GET", "cluster-*"])]).await?.pop().and_then(Result::ok);
        let server = (self.address, self.link().await?.ip().to_canonical());
        facts.endpoints =
            view.myself().map(|me| endpoints::parse(server, (me.port, endpoints::bus_port(&text)), config.as_ref()));
        Ok(NodeReport { view, facts })
    }

    /// Like [`Self::status`], but first waits for handshakes, during which peers have temporary IDs.
    pub async fn status_after_handshakes(&self) -> Result<(Vec<u8>, NodeFacts), NodesError> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        loop {
            let (text, facts) = self.status().await?;
            let in_handshake = self.parse_view(&text)?.nodes.iter().any(|node| node.role == Role::Handshake);
            if !in_handshake || Instant::now() >= deadline {
                return Ok((text, facts));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the raw `CLUSTER NODES` output, and the server's `INFO` values, settings and ACL permissions.
    pub async fn status(&self) -> Result<(Vec<u8>, NodeFacts), NodesError> {
        let mut commands = vec![command(&["CLUSTER", "NODES"]), command(&["INFO"])];
        commands.extend(facts::SETTINGS.map(|name| command(&["CONFIG", "GET", name])));
        commands.push(command(&["CLUSTER", "INFO"]));
        commands.push(command(&["ACL", "USERS"]));
        commands.push(command(&["ACL", "WHOAMI"]));
        let mut replies = self.pipeline(commands).await?.into_iter();
        let mut next = || replies.next().expect("one reply per command");
        let nodes = self.nodes_reply(next())?;
        let info =
            next().map_err(|refusal| NodesError::Refused(format!("{} rejected INFO: {refusal}", self.address)))?;
        let info = text(&info).ok_or_else(|| self.unexpected_reply("INFO"))?;
        let mut settings = BTreeMap::new();
        for name in facts::SETTINGS {
            // A denied or unsupported setting stays unknown.
            if let Ok(value) = next()
                && let Some(value) = setting(&value)
            {
                settings.insert(name, value);
            }
        }
        let mut facts = facts::of(info, &settings);
        facts.serves = serves(next());
        match next() {
            Ok(users) => {
                facts.users = list(&users).map(|users| users.iter().filter_map(text).map(str::to_owned).collect());
            }
            Err(refusal) if refusal.is_denied() => facts.unknown.push("ACL users"),
            // The server has no ACLs.
            Err(_) => {}
        }
        let user = next();
        facts.acl_hidden = user.is_err();
        facts.user = user.ok().and_then(|value| text(&value).map(str::to_owned));
        if let Some(user) = facts.user.clone() {
            (facts.denied, facts.acl_hidden) = self.denied(&user).await?;
        }
        Ok((nodes, facts))
    }

    /// Returns the required commands that the ACL user `user` may not run. The flag is `true` if the list may be
    /// incomplete because `ACL DRYRUN` is unsupported or denied.
    async fn denied(&self, user: &str) -> Result<(Vec<String>, bool), NodesError> {
        let commands = facts::REQUIRED_COMMANDS.iter().map(|args| {
            let mut dry_run = command(&["ACL", "DRYRUN", user]);
            for word in args.split(' ') {
                dry_run.arg(word);
            }
            dry_run
        });
        let replies = self.pipeline(commands.collect()).await?;
        // Every call fails if the server has no ACL DRYRUN.
        let is_hidden = replies.iter().all(Result::is_err)
            || replies.iter().any(|reply| reply.as_ref().is_err_and(ErrorReply::is_denied));
        let denied = facts::REQUIRED_COMMANDS.iter().zip(replies).filter(|(_, reply)| match reply {
            Ok(value) => bytes(value).is_some_and(|result| result != b"OK"),
            Err(_) => false,
        });
        Ok((denied.map(|(args, _)| facts::command_of(args)).collect(), is_hidden))
    }

    pub fn parse_view(&self, text: &[u8]) -> Result<View, NodesError> {
        let view = cluster_nodes::view(text, Some(&self.address.host));
        view.map_err(|error| NodesError::Refused(format!("invalid CLUSTER NODES reply from {}: {error}", self.address)))
    }

    fn nodes_reply(&self, reply: Reply) -> Result<Vec<u8>, NodesError> {
        match reply {
            Ok(value) => bytes(&value).map(<[u8]>::to_vec).ok_or_else(|| self.unexpected_reply("CLUSTER NODES")),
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
            Err(refusal) if refusal.is_transient() => {
                Err(NodesError::Unavailable(format!("{} rejected CLUSTER NODES: {refusal}", self.address)))
            }
            Err(refusal) => {
                let reason = format!("{} rejected CLUSTER NODES: {refusal}", self.address);
                Err(if refusal.is_denied() { NodesError::Denied(reason) } else { NodesError::Refused(reason) })
            }
        }
    }

    fn unexpected_reply(&self, command: &str) -> NodesError {
        NodesError::Refused(format!("{} returned a non-text reply to {command}: is it a Redis server?", self.address))
    }
}

/// Parses `cluster_state` from a `CLUSTER INFO` reply.
fn serves(reply: Reply) -> Option<bool> {
    Some(field(text(&reply.ok()?)?, "cluster_state")? == "ok")
}

/// Extracts the value from a `CONFIG GET` reply in RESP2 or RESP3.
fn setting(value: &Value) -> Option<String> {
    let value = match value {
        Value::Map(pairs) => &pairs.first()?.1,
        other => list(other)?.get(1)?,
    };
    text(value).map(str::to_owned)
}

fn command_name(args: &[&str]) -> String {
    args.iter().take(2).copied().collect::<Vec<_>>().join(" ")
}

pub(super) fn to_nodes_error(error: &ConnectionError) -> NodesError {
    match error {
        ConnectionError::Timeout { .. } => NodesError::Unresponsive(error.to_string()),
        other if other.is_transient() || *other == ConnectionError::SteppedDown => {
            NodesError::Unavailable(error.to_string())
        }
        ConnectionError::Denied { .. } => NodesError::Denied(error.to_string()),
        _ => NodesError::Refused(error.to_string()),
    }
}
