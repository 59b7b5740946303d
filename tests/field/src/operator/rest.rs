//! A controller group of one member, and the calls of `docs/how-to/rest-api.md`.

use std::fs::{self, File};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use slotkeeper_test_support::TIMEOUT;

use super::{BINARY_LINK, REQUEST_TIMEOUT, run};
use crate::deployment::Deployment;
use crate::network::{Host, SUBNET};
use crate::process::{capture, log, retry};
use crate::request::{Addition, Drain, Request};
use crate::security::{CA_FILE, CERT_FILE, KEY_FILE, SLOTKEEPER_USER, write_secret};

const ENDPOINT: &str = "http://127.0.0.1:7373";
const CLUSTER_NAME: &str = "field";
const CLUSTER: &str = "/v1/clusters/field";
const ADMIN_TOKEN: &str = "sk_first_0123456789abcdefghijklmnopqrstuvwxyz";
const ADMIN_TOKEN_FILE: &str = "admin.token";
const CONFIG_FILE: &str = "controller.toml";
const PASSWORD_FILE: &str = "redis.password";

/// Returns the options that lead a command to the group.
pub fn list_cli_options() -> Vec<String> {
    ["--endpoint", ENDPOINT, "--cluster", CLUSTER_NAME, "--token-file", ADMIN_TOKEN_FILE].map(str::to_owned).to_vec()
}

pub struct Group {
    operator: Caller,
    approver: Caller,
}

impl Group {
    /// Starts the controller and adopts the cluster.
    pub fn start(deployment: &Deployment) -> Result<Self> {
        write_config(deployment)?;
        let output = File::create("controller.log")?;
        let mut serve = Command::new(BINARY_LINK);
        serve.args(["serve", "--config", CONFIG_FILE]).stdout(output.try_clone()?).stderr(output).spawn()?;
        let admin = Caller { token: ADMIN_TOKEN.to_owned() };
        retry(TIMEOUT, || admin.get("/v1/clusters"))?;
        admin.post("/v1/clusters", &json!({"name": CLUSTER_NAME, "driver": "redis"}))?;
        admin.post(&format!("{CLUSTER}/import"), &json!({"seed": deployment.address(Host::ENTRY)}))?;
        // A roll would otherwise wait for the approval of each switchover.
        run(&["cluster", "set", "--auto-approve-max-slots", "0"], &list_cli_options())?;
        Ok(Self { operator: admin.create_caller("operator")?, approver: admin.create_caller("approver")? })
    }

    /// Runs the plan of a request, and then one that removes the drained nodes.
    pub fn submit(&self, deployment: &Deployment, request: &Request) -> Result<()> {
        self.roll_out(&self.propose(deployment, request)?["plan"], request)?;
        let mut response = Value::Null;
        for &host in &request.removals {
            response = self.operator.call("DELETE", &find_node_path(deployment, host)?, None)?;
        }
        self.roll_out(&response["plan"], request)
    }

    /// Uses the route of a node or shard for a single change, and the route of plans for several.
    fn propose(&self, deployment: &Deployment, request: &Request) -> Result<Value> {
        let find_shard = |host| read_text(&self.operator.get(&find_node_path(deployment, host)?)?, "shard");
        if let Some((host, weight)) = request.reweight {
            let path = format!("{CLUSTER}/shards/{}", find_shard(host)?);
            return self.operator.call("PATCH", &path, Some(&json!({"weight": weight})));
        }
        let describe = |addition: &Addition| {
            let (host, port) = deployment.operator_endpoint(addition.host);
            let primary = match addition.replica_of {
                Some(host) if request.additions.iter().any(|new| new.host == host) => Some(deployment.address(host)),
                member => member.map(find_shard).transpose()?,
            };
            Ok(json!({"host": host, "port": port, "replica_of": primary}))
        };
        let nodes = request.additions.iter().map(describe).collect::<Result<Vec<_>>>()?;
        let plans = format!("{CLUSTER}/plans");
        let (path, body) = match (nodes.as_slice(), request.drain) {
            ([node], None) => (format!("{CLUSTER}/nodes"), node.clone()),
            ([], Some(Drain::Node(host))) => (find_node_path(deployment, host)? + "/drain", json!({})),
            ([], Some(Drain::Shard(host))) => (format!("{CLUSTER}/shards/{}/drain", find_shard(host)?), json!({})),
            (_, None) => (plans, json!({"add": nodes})),
            (_, Some(Drain::Node(host))) => (plans, json!({"add": nodes, "drain": [deployment.read_node_id(host)?]})),
            (_, Some(Drain::Shard(host))) => (plans, json!({"add": nodes, "drain_shards": [find_shard(host)?]})),
        };
        self.operator.post(&path, &body)
    }

    /// Reviews, approves, starts and follows a plan. A change that needs no action has none.
    fn roll_out(&self, plan: &Value, request: &Request) -> Result<()> {
        if plan.is_null() {
            return Ok(());
        }
        let path = read_text(plan, "href")?;
        log(capture(self.approver.prepare(&path).args(["-H", "Accept: text/plain"]))?);
        if plan["state"] != "approved" {
            let required = plan["required_acks"].as_array().into_iter().flatten();
            let acks: Vec<_> = required.filter(|name| request.acks.iter().any(|ack| *name == ack)).collect();
            self.approver.post(&format!("{path}/approvals"), &json!({"digest": plan["digest"], "acks": acks}))?;
        }
        let started = Instant::now();
        let mut rollout = self.operator.post(&format!("{path}/rollout"), &json!({}))?["rollout"].take();
        while rollout["state"] == "running" && started.elapsed() < REQUEST_TIMEOUT {
            rollout = self.operator.get(&format!("{path}/rollout?wait=30s&known_state=running"))?;
        }
        ensure!(rollout["state"] == "succeeded", "the rollout is {}: {rollout}", rollout["state"]);
        Ok(())
    }
}

struct Caller {
    token: String,
}

impl Caller {
    fn create_caller(&self, role: &str) -> Result<Self> {
        let response = self.post("/v1/tokens", &json!({"name": role, "role": role}))?;
        Ok(Self { token: read_text(&response, "secret")? })
    }

    fn get(&self, path: &str) -> Result<Value> {
        self.call("GET", path, None)
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.call("POST", path, Some(body))
    }

    /// Sends a request and returns the body of the response. Fails on an error status.
    fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let body = body.map(Value::to_string);
        log(format_args!("{method} {path} {}", body.as_deref().unwrap_or_default()));
        let mut command = self.prepare(path);
        command.args(["-X", method]).args(body.iter().flat_map(|body| ["--json", body]));
        Ok(serde_json::from_str(&capture(&mut command)?)?)
    }

    fn prepare(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-qsS", "--fail-with-body", "--max-time", &REQUEST_TIMEOUT.as_secs().to_string()]);
        command.args(["--oauth2-bearer", &self.token]).arg(format!("{ENDPOINT}{path}"));
        command
    }
}

fn write_config(deployment: &Deployment) -> Result<()> {
    write_secret(ADMIN_TOKEN_FILE, ADMIN_TOKEN)?;
    let mut lines = vec![
        "data_dir = 'controller'".to_owned(),
        format!("initial_admin_token_file = '{ADMIN_TOKEN_FILE}'"),
        "[redis]".to_owned(),
        format!("allow_networks = ['{SUBNET}', '127.0.0.1/32']"),
    ];
    let access = deployment.site.protection.access(SLOTKEEPER_USER);
    lines.extend(access.user.map(|user| format!("username = '{user}'")));
    if let Some(password) = access.password {
        write_secret(PASSWORD_FILE, &password)?;
        lines.push(format!("password_file = '{PASSWORD_FILE}'"));
    }
    if access.tls {
        lines.push(format!("tls = {{ ca = '{CA_FILE}', cert = '{CERT_FILE}', key = '{KEY_FILE}' }}"));
    }
    Ok(fs::write(CONFIG_FILE, lines.join("\n") + "\n")?)
}

fn find_node_path(deployment: &Deployment, host: Host) -> Result<String> {
    Ok(format!("{CLUSTER}/nodes/{}", deployment.read_node_id(host)?))
}

fn read_text(object: &Value, field: &str) -> Result<String> {
    object[field].as_str().map(str::to_owned).with_context(|| format!("the response has no {field}: {object}"))
}
