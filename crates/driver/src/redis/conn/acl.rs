//! Creates the ACL user of a leader term and deletes the users of earlier terms.

use std::fmt::Write as _;

use rand::Rng as _;
use slotkeeper_core::domain::ClusterName;

use super::connection::Connection;
use super::error::ConnectionError;
use super::reply::{command, list, text};
use crate::redis::config::{Credentials, Secret};

/// The commands that the driver uses, including those that `MIGRATE` runs on the target.
const COMMANDS: [&str; 19] = [
    "+cluster",
    "+migrate",
    "+restore-asking",
    "+select",
    "+info",
    "+role",
    "+ping",
    "+asking",
    "+memory|usage",
    "+dump",
    "+pttl",
    "+config|get",
    "+command",
    "+eval",
    "+time",
    "+unlink",
    "+client|id",
    "+client|list",
    "+client|kill",
];

const COMMANDS_SINCE_7: [&str; 2] = ["+function|dump", "+function|restore"];

/// The Redis ACL user with which the Raft leader of one term connects to the servers of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct TermUser {
    pub(crate) credentials: Credentials,
    prefix: String,
    term: u64,
}

impl TermUser {
    pub(crate) fn new(cluster: &ClusterName, term: u64) -> Self {
        let prefix = format!("slotkeeper-{cluster}-t");
        let mut secret = [0_u8; 32];
        rand::rng().fill_bytes(&mut secret);
        let mut password = String::new();
        for byte in secret {
            write!(password, "{byte:02x}").expect("writing to a String cannot fail");
        }
        let credentials = Credentials { username: Some(format!("{prefix}{term}")), password: Secret::new(&password) };
        Self { credentials, prefix, term }
    }

    pub(crate) const fn is_of(&self, term: u64) -> bool {
        self.term == term
    }

    /// Parses the Raft term from an ACL user name. Returns `None` unless the name has this cluster's prefix.
    fn term_of(&self, user: &str) -> Option<u64> {
        user.strip_prefix(&self.prefix)?.parse().ok()
    }
}

/// Creates the ACL user `user` on one server and deletes the users of earlier Raft terms. Fails with `SteppedDown` if
/// the leader of a later term has already created its user there.
pub(crate) async fn install_user(conn: &Connection, user: &TermUser) -> Result<(), ConnectionError> {
    if prune_or_find_newer(conn, user).await? {
        return Err(ConnectionError::SteppedDown);
    }
    let mut create = command(&["ACL", "SETUSER"]);
    let name = user.credentials.username.as_deref().unwrap_or_default();
    create.arg(name);
    create.arg("reset").arg("on").arg("~*").arg(format!(">{}", user.credentials.password.expose())).arg(&COMMANDS);
    let mut create_since_7 = create.clone();
    create_since_7.arg(&COMMANDS_SINCE_7);
    // Fall back to the shorter permission list: servers before 7.0 reject the entire `ACL SETUSER` if it names an
    // unknown command.
    if conn.request(&create_since_7, conn.timeout()).await?.is_err() {
        conn.call(&create).await?;
    }
    // Check again: if the leaders of two terms create their users concurrently, the one that finishes last sees both
    // users.
    if prune_or_find_newer(conn, user).await? {
        conn.call(command(&["ACL", "DELUSER"]).arg(name)).await?;
        return Err(ConnectionError::SteppedDown);
    }
    Ok(())
}

/// Returns `true` and changes nothing if the server has an ACL user from a later Raft term than `user`. Otherwise
/// deletes the users of earlier terms and returns `false`.
async fn prune_or_find_newer(conn: &Connection, user: &TermUser) -> Result<bool, ConnectionError> {
    let users = conn.call(&command(&["ACL", "USERS"])).await?;
    let users: Vec<&str> =
        list(&users).ok_or_else(|| conn.unexpected("list of users"))?.iter().filter_map(text).collect();
    if users.iter().filter_map(|name| user.term_of(name)).any(|term| term > user.term) {
        return Ok(true);
    }
    let earlier: Vec<&str> =
        users.into_iter().filter(|name| user.term_of(name).is_some_and(|term| term < user.term)).collect();
    if !earlier.is_empty() {
        conn.call(command(&["ACL", "DELUSER"]).arg(&earlier)).await?;
    }
    Ok(false)
}
