//! The commands that change a server, and the queries that only they need.
//!
//! A command is sent only after a [`LeaseGuard`] has confirmed that this controller is still the leader. Its
//! `failpoint` names a place at which tests can pause the driver.

use std::time::Duration;

use redis::{Cmd, Value};
use slotkeeper_core::domain::NodeId;

use super::{NodeClient, POLL_INTERVAL, REPLY_TIMEOUT, command_name, to_nodes_error};
use crate::nodes::{LeaseGuard, NodesError};
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::conn::reply::{bytes, command, field, text};
use crate::redis::wait::PollTimer;

/// How long an empty server may take to end an earlier snapshot or rewrite, and then ours.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(15);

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

    /// Sends a command that changes the server, on a *fenced* connection: one that the next leader closes with
    /// `CLIENT KILL` before it uses the server, so that no late command of this leader can run. The lease must be
    /// confirmed after connecting. Otherwise, this connection could open after that `CLIENT KILL`.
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
