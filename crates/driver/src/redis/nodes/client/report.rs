//! Reads the state of one server into a [`Reading`]: its `CLUSTER NODES` output, with facts from `INFO`, `CONFIG GET`
//! and `ACL`. A fact that the server does not reveal stays unknown.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use redis::Value;
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Condition, Diagnosis, NodeFacts, NodeId, ServerVersion, plural};
use tokio::time::timeout;

use super::{NodeClient, POLL_INTERVAL, parse_is_serving, to_nodes_error};
use crate::nodes::{Depth, NodesError};
use crate::reading::Reading;
use crate::redis::conn::error::{ErrorReply, Reply};
use crate::redis::conn::reply::{bytes, command, list, text};
use crate::redis::facts;
use crate::redis::info::Info;
use crate::redis::nodes::{condition, endpoints};
use crate::redis::wait::PollTimer;

/// How long to wait for a node to finish its cluster bus handshakes with new peers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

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
