//! Rebalances the cluster with a slotkeeper process.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use slotkeeper_test_support::redis::cluster::Cluster;
use slotkeeper_test_support::until;

use super::Throttle;

const BINARY: &str = env!("CARGO_BIN_EXE_slotkeeper");

/// A controller with an approved plan.
pub struct Prepared {
    child: Child,
    endpoint: String,
    plan: String,
}

/// Starts a controller, adopts the cluster, adds the server, and approves the plan for it.
pub fn prepare(folder: &Path, cluster: &Cluster, new: usize, throttle: Throttle) -> Prepared {
    let listen = std::net::TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).expect("a port");
    let log = std::fs::File::create(folder.join("controller.log")).expect("a file");
    let config = folder.join("slotkeeper.toml");
    std::fs::write(&config, format!("[redis]\nmax_block_time = \"{}us\"\n", throttle.block_time_us)).expect("a file");
    let child = Command::new(BINARY)
        .args(["serve", "--insecure-dev", "--listen", &listen.to_string(), "--data-dir"])
        .arg(folder.join("controller"))
        .arg("--config")
        .arg(config)
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a handle"))
        .stderr(log)
        .spawn()
        .expect("start the controller");
    let mut prepared = Prepared { child, endpoint: format!("http://{listen}"), plan: String::new() };
    until("the controller is ready", || prepared.call(&["cluster", "list"]).map(drop));
    prepared.call_ok(&["cluster", "create", "default", "--driver", "redis"]);
    let seed = cluster.servers[0].address().to_string();
    prepared.call_ok(&["cluster", "import", "--seed", &seed]);
    let moves = throttle.moves_per_target.to_string();
    prepared.call_ok(&["cluster", "set", "default", "--moves-per-target", &moves]);
    // The server joins before the measurement, as it does for the other tools.
    let address = cluster.servers[new].address().to_string();
    let join = approve(&prepared, &["node", "add", &address, "--weight=0", "--shard=new"]);
    prepared.call_ok(&["plan", "start", &join, "--yes"]);
    prepared.call_ok(&["rollout", "watch", &join]);
    prepared.plan = approve(&prepared, &["plan", "create", "--weight=new=1"]);
    prepared
}

/// Runs a command that proposes a plan, approves the plan and returns its ID.
fn approve(prepared: &Prepared, command: &[&str]) -> String {
    let plan = &prepared.call_ok(command)["plan"];
    let id = plan["id"].as_str().expect("a plan");
    let mut approve = vec!["plan", "approve", id, "--digest", plan["digest"].as_str().expect("a digest")];
    for check in plan["checks"].as_array().expect("checks").iter().filter(|check| check["needs_ack"] == true) {
        approve.extend(["--ack", check["name"].as_str().expect("a name")]);
    }
    prepared.call_ok(&approve);
    id.to_owned()
}

impl Prepared {
    fn call(&self, args: &[&str]) -> Result<Value, String> {
        let output = Command::new(BINARY)
            .args(args)
            .args(["--endpoint", &self.endpoint, "-o", "json"])
            .stdin(Stdio::null())
            .output()
            .expect("process is running");
        if !output.status.success() {
            return Err(format!("{args:?}: {}", String::from_utf8_lossy(&output.stderr)));
        }
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    fn call_ok(&self, args: &[&str]) -> Value {
        self.call(args).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Starts the rollout and waits for it to finish.
    pub fn execute(self) {
        self.call_ok(&["plan", "start", &self.plan, "--yes"]);
        self.call_ok(&["rollout", "watch", &self.plan]);
    }
}

impl Drop for Prepared {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
