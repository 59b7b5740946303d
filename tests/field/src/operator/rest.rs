//! A controller group of one member, and the calls of `docs/how-to/rest-api.md`.

use std::fmt;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use rustix::process::Pid;
use serde_json::{Value, json};
use slotkeeper_test_support::TIMEOUT;

use super::{BINARY_LINK, REQUEST_TIMEOUT, ROLL, Submission, run_once};
use crate::deployment::Deployment;
use crate::draw::RestStyle;
use crate::losses::{Claim, Report};
use crate::memory::Shortage;
use crate::network::{Host, SUBNET};
use crate::process::{capture, log, retry};
use crate::request::{Addition, Drain, Request};
use crate::security::{CA_FILE, CERT_FILE, KEY_FILE, SLOTKEEPER_USER, write_secret};

pub const ENDPOINT: &str = "http://127.0.0.1:7373";
const CLUSTER_NAME: &str = "field";
pub const CLUSTER: &str = "/v1/clusters/field";
pub const ADMIN: &str = "admin";
pub const OPERATOR: &str = "alice";
pub const APPROVER: &str = "carol";
const ADMIN_TOKEN: &str = "sk_first_0123456789abcdefghijklmnopqrstuvwxyz";
const ADMIN_TOKEN_FILE: &str = "admin.token";
pub const CONFIG_FILE: &str = "controller.toml";
const PASSWORD_FILE: &str = "redis.password";
const REVIEW_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// No request asks for this weight.
const CONFLICTING_WEIGHT: usize = 5;

/// Returns the options that lead a command of `user` to the group.
pub fn list_cli_options(user: &str) -> Vec<String> {
    let token_file = format!("{user}.token");
    ["--endpoint", ENDPOINT, "--cluster", CLUSTER_NAME, "--token-file", &token_file].map(str::to_owned).to_vec()
}

pub struct Group {
    /// The process group of the controller.
    pub controller: Pid,
    operators: [Caller; 2],
    approver: Caller,
}

impl Group {
    /// Starts the controller and adopts the cluster.
    pub fn start(deployment: &Deployment) -> Result<Self> {
        write_config(deployment)?;
        let output = File::create("controller.log")?;
        let mut serve = Command::new(BINARY_LINK);
        serve.args(["serve", "--config", CONFIG_FILE]).stdout(output.try_clone()?).stderr(output);
        let controller = Pid::from_child(&serve.process_group(0).spawn()?);
        let admin = adopt(deployment, &[ENDPOINT])?;
        let operators = [admin.create_caller(OPERATOR, "operator")?, admin.create_caller("bob", "operator")?];
        Ok(Self { controller, operators, approver: admin.create_caller(APPROVER, "approver")? })
    }

    /// Sends one request, approves its plan, and waits for its outcome. The other operator proposes a plan meanwhile.
    pub fn submit(
        &self,
        deployment: &Deployment,
        request: &Request,
        style: RestStyle,
        submission: &Submission,
    ) -> Result<()> {
        let author = &self.operators[style.operator];
        let colleague = &self.operators[1 - style.operator];
        let call = build_call(deployment, request, style);
        let read_shards = || anyhow::Ok(author.get(&format!("{CLUSTER}/topology"))?["shards"].take());
        let before = read_shards()?;
        let plan = &author.propose(deployment, &call, &submission.shortage)?;
        if plan.is_null() {
            return Ok(());
        }
        let path = read_text(plan, "href")? + "/rollout";
        let member = deployment.address(request.goal.shards[0].primary());
        let rival = read_text(&colleague.interfere(plan, &member)?, "href")?;
        let withdraw_rival = || colleague.post(&format!("{rival}/withdrawal"), &json!({})).map(drop);
        if !style.has_open_rival {
            withdraw_rival()?;
        }
        author.repeat(&call, plan)?;
        let after = read_shards()?;
        ensure!(after == before, "plans without an approval changed the topology from {before} to {after}");
        let document = author.get(&format!("{CLUSTER}/plans/{}", read_text(plan, "id")?))?;
        for check in document["checks"].as_array().into_iter().flatten().filter(|check| check["level"] != "ok") {
            submission.read_warnings(&check.to_string());
        }
        self.approve(plan, &request.acks)?;
        let rollout = retry(TIMEOUT, || author.get(&path)).context("the approved plan did not start")?;
        if let Some(rate) = submission.slots_per_second
            && rollout["progress"]["slots_total"] != 0
        {
            author.post(&format!("{path}/throttle"), &json!({"slots_per_second": rate}))?;
        }
        submission.shortage.begin(deployment)?;
        author.repeat(&call, plan)?;
        author.follow(deployment, &read_text(plan, "href")?, submission)?;
        withdraw_rival()
    }

    /// Starts the rollout of `request` with a throttle. Returns the path of its plan once slots have moved.
    pub fn start_slowly(&self, deployment: &Deployment, request: &Request, slots_per_second: usize) -> Result<String> {
        let author = &self.operators[0];
        let plan = &author.send(&build_call(deployment, request, RestStyle::default()))?.into_success()?["plan"];
        let href = read_text(plan, "href")?;
        self.approve(plan, &request.acks)?;
        let throttle = json!({"slots_per_second": slots_per_second});
        retry(TIMEOUT, || author.post(&format!("{href}/rollout/throttle"), &throttle))?;
        self.wait_for_progress(&href)?;
        Ok(href)
    }

    /// Waits until the rollout of the plan at `href` has moved more slots, with nobody's help.
    pub fn wait_for_progress(&self, href: &str) -> Result<()> {
        let read = || self.operators[0].get(&format!("{href}/rollout"));
        let before = read()?["progress"]["slots_done"].take();
        retry(2 * TIMEOUT, || {
            thread::sleep(REVIEW_POLL_INTERVAL);
            let rollout = read()?;
            ensure!(rollout["progress"]["slots_done"] != before, "the rollout does not go on: {rollout}");
            Ok(())
        })
    }

    /// Has the other operator make an urgent request, approves it once, and waits until it is done. Returns the time
    /// from the approval to the start.
    pub fn run_urgent(&self, mut body: Value, acks: &[&str]) -> Result<Duration> {
        let author = &self.operators[1];
        let path = format!("{CLUSTER}/plans");
        body["start"] = true.into();
        let response = author.post(&path, &body)?;
        let plan = &response["plan"];
        ensure!(plan["urgent"] == true, "the plan is not urgent: {plan}");
        let href = read_text(plan, "href")?;
        self.approve(plan, acks)?;
        let approved_at = Instant::now();
        retry(TIMEOUT, || {
            let outcome = author.get(&format!("{href}/outcome"))?;
            ensure!(outcome["plan"]["started_at"].is_string(), "the urgent plan has not started: {outcome}");
            Ok(())
        })?;
        let delay = approved_at.elapsed();
        let outcome = author.wait_for_outcome(&href)?;
        ensure!(outcome["state"] == "done", "the urgent request has ended as {outcome}");
        Ok(delay)
    }

    /// Lifts the throttle of the plan at `href`, and returns the outcome of its request.
    pub fn finish_quickly(&self, href: &str) -> Result<Value> {
        let author = &self.operators[0];
        author.post(&format!("{href}/rollout/throttle"), &json!({"slots_per_second": null}))?;
        author.wait_for_outcome(href)
    }

    /// Repeats a request that has succeeded.
    pub fn repeat(&self, deployment: &Deployment, request: &Request, style: RestStyle) -> Result<()> {
        let call = build_call(deployment, request, style);
        let response = self.operators[style.operator].send(&call)?;
        ensure!(response.is_satisfied(), "the repeated call returned {response}");
        Ok(())
    }

    /// Pauses the active rollout, and waits until its state is `paused`.
    pub fn pause(&self) -> Result<()> {
        let operator = &self.operators[0];
        let plan = read_text(&operator.get(CLUSTER)?, "active_plan")?;
        let path = format!("{CLUSTER}/plans/{plan}/rollout");
        let mut rollout = operator.post(&format!("{path}/pause"), &json!({}))?;
        let started = Instant::now();
        while rollout["state_reason"] == "pausing" && started.elapsed() < TIMEOUT {
            rollout = operator.get(&format!("{path}?wait=10s&known_state=pausing"))?;
        }
        ensure!(rollout["state_reason"] == "paused", "the rollout has not paused: {rollout}");
        Ok(())
    }

    /// Restarts every server. Fails if that needs more than one approval.
    pub fn roll(&self) -> Result<()> {
        let user = self.operators[0].name;
        thread::scope(|scope| {
            let roll = scope.spawn(|| run_once(user, &ROLL, &list_cli_options(user)));
            let mut approvals = 0;
            while !roll.is_finished() {
                let plans = self.approver.get(&format!("{CLUSTER}/plans"))?;
                for plan in plans["items"].as_array().into_iter().flatten().filter(|plan| plan["state"] == "proposed") {
                    self.approve(&self.approver.get(&format!("{CLUSTER}/plans/{}", read_text(plan, "id")?))?, &[])?;
                    approvals += 1;
                }
                thread::sleep(REVIEW_POLL_INTERVAL);
            }
            roll.join().unwrap()?;
            ensure!(approvals == 1, "the roll needed {approvals} approvals");
            Ok(())
        })
    }

    fn approve(&self, plan: &Value, expected_acks: &[&str]) -> Result<()> {
        let path = format!("{CLUSTER}/plans/{}", read_text(plan, "id")?);
        log(capture(self.approver.prepare(ENDPOINT, &path).args(["--fail-with-body", "-H", "Accept: text/plain"]))?);
        let required = plan["required_acks"].as_array().into_iter().flatten();
        let acks: Vec<_> = required.filter(|name| expected_acks.iter().any(|ack| *name == ack)).collect();
        self.approver.post(&format!("{path}/approvals"), &json!({"digest": plan["digest"], "acks": acks})).map(drop)
    }
}

/// Waits for a new group whose members listen on `endpoints`, and has it adopt the cluster. Returns its admin.
pub fn adopt(deployment: &Deployment, endpoints: &'static [&'static str]) -> Result<Caller> {
    let admin = Caller { name: ADMIN, token: ADMIN_TOKEN.to_owned(), endpoints };
    retry(TIMEOUT, || admin.get("/v1/clusters"))?;
    admin.post("/v1/clusters", &json!({"name": CLUSTER_NAME, "driver": "redis"}))?;
    admin.post(&format!("{CLUSTER}/adopt"), &json!({"seed": deployment.address(Host::ENTRY)}))?;
    Ok(admin)
}

/// Returns the one call that asks for `request`, and for its start on approval.
pub fn build_call(deployment: &Deployment, request: &Request, style: RestStyle) -> Call {
    let address = |host| deployment.address(host);
    let post = |path: &str, body| Call { method: "POST", path: format!("{CLUSTER}/{path}"), body: Some(body) };
    let describe = |new: &Addition| json!({"address": address(new.host), "replica_of": new.replica_of.map(address)});
    let nodes: Vec<_> = request.additions.iter().map(describe).collect();
    let mut calls: Vec<_> = nodes.iter().map(|node| post("nodes", node.clone())).collect();
    let mut whole = json!({"add": nodes});
    match request.drain {
        Some(Drain::Node(host)) => {
            calls.push(post(&format!("nodes/{}/drain", address(host)), json!({})));
            whole["drain"] = json!([address(host)]);
        }
        Some(Drain::Shard(host)) => {
            calls.clear();
            whole["drain_shards"] = json!([address(host)]);
        }
        None => {}
    }
    if let Some((host, weight)) = request.reweight {
        calls.clear();
        whole["reweight"] = json!({address(host): weight});
    }
    if request.goal.is_rebalanced {
        calls.clear();
        whole["rebalance"] = json!({"by": "slots"});
    }
    let mut call = if style.uses_own_route && calls.len() == 1 { calls.remove(0) } else { post("plans", whole) };
    call.body.get_or_insert_default()["start"] = true.into();
    call
}

pub struct Call {
    pub method: &'static str,
    pub path: String,
    pub body: Option<Value>,
}

impl Response {
    /// Returns whether the call has nothing left to do.
    fn is_satisfied(&self) -> bool {
        self.status == 200 && self.body["plan"].is_null()
    }
}

pub struct Response {
    pub status: u16,
    pub body: Value,
}

impl Response {
    pub fn into_success(self) -> Result<Value> {
        ensure!((200..300).contains(&self.status), "the call returned {self}");
        Ok(self.body)
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.status, self.body)
    }
}

pub struct Caller {
    name: &'static str,
    token: String,
    /// A call goes to the first of these members that answers.
    endpoints: &'static [&'static str],
}

impl Caller {
    /// Returns the plan that `call` proposes. If that lacks memory, first ends the shortage and asks again.
    fn propose(&self, deployment: &Deployment, call: &Call, shortage: &Shortage) -> Result<Value> {
        let mut response = self.send(call)?;
        if shortage.is_active() {
            // A call with `start` gets an error if a check fails, and that has only the plan's ID.
            let id = read_text(&response.body["plan"], "id").or_else(|_| read_text(&response.body, "plan"))?;
            let path = format!("{CLUSTER}/plans/{id}");
            let lacks_memory = |check: &&Value| check["code"] == "memory" && check["level"] != "ok";
            if let Some(check) = self.get(&path)?["checks"].as_array().into_iter().flatten().find(lacks_memory) {
                log(format_args!("The plan has the check {check}"));
                shortage.end(deployment)?;
                response = self.send(call)?;
            }
        }
        Ok(response.into_success()?["plan"].take())
    }

    /// Makes a satisfied and a conflicting request about the primary at `member`, while another user's plan waits.
    /// Returns the plan of the second.
    fn interfere(&self, plan: &Value, member: &str) -> Result<Value> {
        let path = read_text(plan, "href")?;
        let read = || {
            let plan = self.get(&path)?;
            anyhow::Ok(json!([plan["state"], plan["digest"], plan["approvals"], plan["freshness"]["fresh"]]))
        };
        let before = read()?;
        let check_plan = |cause: &str| {
            let after = read()?;
            ensure!(after == before, "{cause} changed another user's plan from {before} to {after}");
            Ok(())
        };
        let options = list_cli_options(self.name);
        run_once(self.name, &["apply", "--yes", "--add", member], &options)?;
        check_plan("a satisfied request")?;

        let body = json!({"reweight": {member: CONFLICTING_WEIGHT}});
        let rival = self.post(&format!("{CLUSTER}/plans"), &body)?["plan"].take();
        ensure!(rival["state"] == "proposed" && rival["id"] != plan["id"], "a conflicting request got {rival}");
        check_plan("a conflicting request").map(|()| rival)
    }

    /// Repeats the call that has proposed `plan`. It must return the same plan, unless that has ended meanwhile.
    fn repeat(&self, call: &Call, plan: &Value) -> Result<()> {
        let response = self.send(call)?;
        if response.is_satisfied() {
            let plan = self.get(&read_text(plan, "href")?)?;
            if plan["state"] == "done" || plan["state"] == "continued" || plan["state_reason"] == "verifying" {
                return Ok(());
            }
        }
        let id = &response.into_success().context("the repeated call failed")?["plan"]["id"];
        ensure!(*id == plan["id"], "the repeated call returned the plan {id} instead of {}", plan["id"]);
        Ok(())
    }

    /// Waits for the outcome of the plan at `href`. An outage needs no operator, so this resumes the rollout only to
    /// acknowledge data loss, or after it has raised a memory limit.
    fn follow(&self, deployment: &Deployment, href: &str, submission: &Submission) -> Result<()> {
        let path = &format!("{href}/rollout");
        let started = Instant::now();
        let mut retries = 0;
        loop {
            let outcome = self.get(&format!("{href}/outcome?wait=10s"))?;
            let rollout = self.get(path)?;
            submission.reports.lock().unwrap().extend(list_reports(&rollout)?);
            submission.read_warnings(&rollout["warnings"].to_string());
            let (state, reason) = (&outcome["state"], &outcome["state_reason"]);
            let status = format!("the request is {state} ({reason}): {} {}", outcome["failures"], rollout["cause"]);
            log(&status);
            let lacks_memory = submission.shortage.is_active() && status.contains("memory");
            if lacks_memory {
                submission.shortage.end(deployment)?;
            }
            let has_lost_keys = reports_loss(&outcome);
            let is_stuck = is_stuck(&outcome);
            match state.as_str() {
                Some("done") => return Ok(()),
                Some("failed") if has_lost_keys && retries > 0 => return Ok(()),
                // Such a report did not need to block the rollout. It still needs a fault that explains it.
                Some("failed") if has_lost_keys && has_only_conflicts(&rollout) => {
                    return submission.wait_to_retry(&mut retries).context(status);
                }
                _ if is_in_progress(&outcome) && started.elapsed() < REQUEST_TIMEOUT => {}
                _ if is_stuck && lacks_memory => _ = self.post(&format!("{path}/resume"), &json!({}))?,
                _ if is_stuck => {
                    submission.wait_to_retry(&mut retries).context(status)?;
                    let blocked = self.get(path)?;
                    let mut acks = Vec::from_iter(submission.choose_values(&blocked.to_string()));
                    acks.extend(blocked["required_ack"].as_str().map(str::to_owned));
                    if !acks.is_empty() {
                        self.post(&format!("{path}/resume"), &json!({"acks": acks}))?;
                    }
                }
                _ => bail!("{status}: {rollout}"),
            }
        }
    }

    /// Returns the outcome of the plan at `href` once its request has ended or needs a person.
    fn wait_for_outcome(&self, href: &str) -> Result<Value> {
        retry(REQUEST_TIMEOUT, || {
            let outcome = self.get(&format!("{href}/outcome?wait=10s"))?;
            ensure!(!is_in_progress(&outcome), "the request does not end: {outcome}");
            Ok(outcome)
        })
    }

    pub fn create_caller(&self, name: &'static str, role: &str) -> Result<Self> {
        let token = read_text(&self.post("/v1/tokens", &json!({"name": name, "role": role}))?, "secret")?;
        write_secret(&format!("{name}.token"), &token)?;
        Ok(Self { name, token, endpoints: self.endpoints })
    }

    pub fn get(&self, path: &str) -> Result<Value> {
        self.send(&Call { method: "GET", path: path.to_owned(), body: None })?.into_success()
    }

    pub fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.send(&Call { method: "POST", path: path.to_owned(), body: Some(body.clone()) })?.into_success()
    }

    pub fn send(&self, Call { method, path, body }: &Call) -> Result<Response> {
        let body = body.as_ref().map(Value::to_string);
        log(format_args!("{}: {method} {path} {}", self.name, body.as_deref().unwrap_or_default()));
        let mut result = Err(anyhow!("the group has no member"));
        for endpoint in self.endpoints {
            let mut command = self.prepare(endpoint, path);
            command.args(["-X", method, "-w", "\n%{http_code}"]).args(body.iter().flat_map(|body| ["--json", body]));
            result = capture(&mut command);
            if result.is_ok() {
                break;
            }
        }
        let output = result?;
        let (body, status) = output.rsplit_once('\n').context("curl printed no status")?;
        Ok(Response { status: status.parse()?, body: serde_json::from_str(body)? })
    }

    fn prepare(&self, endpoint: &str, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-qsS", "--max-time", &REQUEST_TIMEOUT.as_secs().to_string()]);
        command.args(["--oauth2-bearer", &self.token]).arg(format!("{endpoint}{path}"));
        command
    }
}

/// Returns whether the request of `outcome` has ended.
pub fn has_ended(outcome: &Value) -> bool {
    !matches!(outcome["state"].as_str(), Some("proposed" | "approved" | "running" | "stopped"))
}

fn is_in_progress(outcome: &Value) -> bool {
    !has_ended(outcome) && outcome["needs_person"] == false && !is_stuck(outcome)
}

/// Returns whether the request of `outcome` is blocked, or needs a person for more than a review or a start.
pub fn is_stuck(outcome: &Value) -> bool {
    outcome["state_reason"] == "blocked" || outcome["waiting_for"]["code"] == "operator"
}

/// Returns whether `resource` shows a plan that has failed because it has lost keys, or may have.
pub fn reports_loss(resource: &Value) -> bool {
    matches!(resource["state_reason"].as_str(), Some("data-loss" | "possible-data-loss"))
}

/// Returns whether all data loss reports are about keys with two values, a conflict that a client's delete can end.
fn has_only_conflicts(rollout: &Value) -> bool {
    let mut reports = rollout["data_loss"].as_array().into_iter().flatten();
    reports.all(|report| report["evidence"]["message"].as_str().is_some_and(|text| text.contains("a value on both")))
}

pub fn list_reports(rollout: &Value) -> Result<Vec<Report>> {
    let warnings = rollout["warnings"].as_array().into_iter().flatten();
    let mut reports: Vec<_> =
        warnings.filter_map(|warning| Report::from_warning(warning["message"].as_str()?)).collect();
    for report in rollout["data_loss"].as_array().into_iter().flatten() {
        let ranges: Vec<[u16; 2]> = serde_json::from_value(report["slots"].clone())?;
        let slots = ranges.into_iter().flat_map(|[first, last]| first..=last).collect();
        let claim = if report["evidence"]["code"] == "possible-data-loss" { Claim::PossibleLoss } else { Claim::Loss };
        reports.push(Report { claim, slots, text: report.to_string() });
    }
    Ok(reports)
}

pub fn write_config(deployment: &Deployment) -> Result<()> {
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

pub fn read_text(object: &Value, field: &str) -> Result<String> {
    object[field].as_str().map(str::to_owned).with_context(|| format!("the response has no {field}: {object}"))
}
