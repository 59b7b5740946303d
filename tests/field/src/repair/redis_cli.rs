//! The comparison: `redis-cli --cluster fix` on the same broken cluster.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::judge::{Consent, Verdict, judge};
use super::keys::Keys;
use super::servers::Servers;
use crate::draw::Server;
use crate::operator::list_credentials;
use crate::process::{log, quote};
use crate::security::ADMIN_USER;

const MAX_ATTEMPTS: usize = 3;
/// `fix` covers the slots of a dead shard one by one, and asks every primary about each.
const TIMEOUT_SECONDS: u32 = 600;

/// Runs `fix` until the cluster is healthy or it finds nothing to do. Returns the last verdict and the number of attempts.
pub fn fix(servers: &Servers, keys: &Keys, tools: &Path) -> Result<(Verdict, usize)> {
    let deployment = &servers.deployment;
    let is_valkey = deployment.site.server == Server::Valkey;
    let program = tools.join(if is_valkey { "valkey/bin/valkey-cli" } else { "redis/bin/redis-cli" });
    let mut attempts = 0;
    loop {
        attempts += 1;
        // `fix` passes this address to MIGRATE, so it must be the one that the servers use.
        let (ip, port) = deployment.peer_endpoint(servers.read_membership()?.entry);
        // Some questions ignore --cluster-yes.
        let script = format!(
            r#"yes yes | timeout {TIMEOUT_SECONDS} "$@" >fix-{attempts}.log 2>&1; status=$?
               tail -n 40 fix-{attempts}.log | cut -c -200; exit $status"#
        );
        let mut command = Command::new("sh");
        command.args(["-c", &script, "sh"]).arg(&program).args(list_credentials(deployment, ADMIN_USER).concat());
        command.args(["--cluster", "fix", &format!("{ip}:{port}"), "--cluster-yes", "--cluster-replace"]);
        command.arg("--cluster-search-multiple-owners");
        command.args(servers.has_dead_nodes.then_some("--cluster-fix-with-unreachable-masters"));
        log(format_args!("$ {}", quote(&command)));
        let status = command.status()?;
        log(status);
        let output = fs::read_to_string(format!("fix-{attempts}.log"))?;
        let is_satisfied = status.success() && !output.contains("[WARNING]") && !output.contains("[ERR]");
        // The options are as much of a consent as this tool can be given.
        let verdict = judge(
            servers,
            keys,
            Consent { may_revive_keys: true, may_lose_cut_off_keys: true, may_lose_stranded_keys: true },
        )?;
        if verdict.problems.is_empty() || is_satisfied || attempts == MAX_ATTEMPTS {
            return Ok((verdict, attempts));
        }
    }
}
