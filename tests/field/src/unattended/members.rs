//! A controller group of three members on the operator's host.

use std::fs::File;
use std::process::{Child, Command};
use std::thread;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use slotkeeper_test_support::TIMEOUT;

use super::draw::LeaderDeath;
use super::{wait, webhook};
use crate::deployment::Deployment;
use crate::operator::BINARY_LINK;
use crate::operator::rest::{CLUSTER, CONFIG_FILE, Call, Caller, ENDPOINT, adopt, write_config};
use crate::process::log;
use crate::security::write_secret;

/// The index of a member is its ID minus one.
const ENDPOINTS: [&str; 3] = [ENDPOINT, "http://127.0.0.1:7374", "http://127.0.0.1:7375"];
const PEER_ADDRESSES: [&str; 3] = ["127.0.0.1:7473", "127.0.0.1:7474", "127.0.0.1:7475"];
const PEER_SECRET_FILE: &str = "peer.secret";
const PEER_SECRET: &str = "0123456789abcdefghijklmnopqrstuvwxyz0123456789";
const WEBHOOK_SECRET_FILE: &str = "webhook.secret";
const WEBHOOK_SECRET: &str = "whsec_0123456789abcdefghijklmnopqrstuv";

pub struct Members {
    processes: Vec<Child>,
    pub admin: Caller,
}

impl Members {
    /// Starts the members, adopts the cluster, and has the leader heal it automatically.
    pub fn start(deployment: &Deployment) -> Result<Self> {
        write_config(deployment)?;
        write_secret(PEER_SECRET_FILE, PEER_SECRET)?;
        write_secret(WEBHOOK_SECRET_FILE, WEBHOOK_SECRET)?;
        let processes = (0..ENDPOINTS.len()).map(spawn).collect::<Result<_>>()?;
        let admin = adopt(deployment, &ENDPOINTS)?;
        let body = json!({"policy": {"healing": "automatic"}});
        admin.send(&Call { method: "PATCH", path: CLUSTER.to_owned(), body: Some(body) })?.into_success()?;
        Ok(Self { processes, admin })
    }

    /// Kills the leader, and returns when that member runs again.
    pub fn kill_leader(&mut self, death: LeaderDeath) -> Result<()> {
        thread::sleep(death.delay);
        let id = wait(TIMEOUT, || self.admin.get("/v1/status")?["leader"].as_u64().context("there is no leader"))?;
        let index = usize::try_from(id)? - 1;
        self.check_running()?;
        log(format_args!("The leader, member {id}, gets SIGKILL"));
        self.processes[index].kill()?;
        self.processes[index].wait()?;
        thread::sleep(death.absence);
        log(format_args!("Member {id} starts"));
        self.processes[index] = spawn(index)?;
        // The next death must not take the majority away.
        wait(2 * TIMEOUT, || {
            let mut command = Command::new("curl");
            command.args(["-qsf", "--max-time", "10", "-o", "/dev/null", &format!("{}/readyz", ENDPOINTS[index])]);
            ensure!(command.status()?.success(), "member {id} is not ready after its restart");
            Ok(())
        })
    }

    /// Fails if a member has exited by itself.
    pub fn check_running(&mut self) -> Result<()> {
        for (process, id) in self.processes.iter_mut().zip(1..) {
            if let Some(status) = process.try_wait()? {
                bail!("member {id} has ended with {status}; see member-{id}.log");
            }
        }
        Ok(())
    }
}

fn spawn(index: usize) -> Result<Child> {
    let id = index + 1;
    let output = File::options().create(true).append(true).open(format!("member-{id}.log"))?;
    let peers: Vec<_> = PEER_ADDRESSES.iter().zip(1..).map(|(address, id)| format!("{id}={address}")).collect();
    let mut command = Command::new(BINARY_LINK);
    command.args(["serve", "--config", CONFIG_FILE, "--data-dir", &format!("member-{id}")]);
    command.args(["--listen", ENDPOINTS[index].trim_start_matches("http://"), "--public-url", ENDPOINT]);
    command.args(["--member-id", &id.to_string(), "--initial-members", &peers.join(",")]);
    command.args(["--peer-listen", PEER_ADDRESSES[index], "--peer-secret-file", PEER_SECRET_FILE]);
    command.args(["--webhook-url", &format!("http://{}", webhook::ADDRESS)]);
    command.args(["--webhook-secret-file", WEBHOOK_SECRET_FILE]);
    command.stdout(output.try_clone()?).stderr(output);
    command.spawn().with_context(|| format!("cannot start member {id}"))
}
