//! Output and exit codes of the CLI commands that contact a controller.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use super::*;
use crate::support::harness::{BINARY, TIMEOUT};

/// Primaries in `01-3m3r.nodes.txt`.
const FIRST: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
const LAST: &str = "3ff99ba2b5e26e3974d67804ec06fc2106c86fea";
/// The replica of `LAST`.
const REPLICA: &str = "80ad6197a3463699a3e5cf35e01b589d759c2136";
/// At this rate, moving 4096 slots takes more than a minute.
const SLOW: [&str; 2] = ["--slots-per-second", "50"];
/// At this rate, moving 4096 slots takes about a second.
const FAST: [&str; 2] = ["--slots-per-second", "4000"];

/// Runs a command, asserts its exit code, and returns stderr.
#[track_caller]
fn assert_exit(member: &Member, args: &[&str], code: i32) -> String {
    let output = member.cli(args);
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{args:?}\n{out}\n{err}");
    assert!(!err.contains("panicked"), "{args:?}\n{err}");
    err.into_owned()
}

/// Runs a command, asserts that stdout contains every `expected` string, and returns stdout.
#[track_caller]
fn assert_prints(member: &Member, args: &[&str], expected: &[&str]) -> String {
    let out = member.cli_ok(args);
    for needle in expected {
        assert!(out.contains(needle), "output of {args:?} lacks {needle:?}:\n{out}");
    }
    out
}

fn names<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array().unwrap().iter().map(|item| item[field].as_str().unwrap()).collect()
}

/// Runs `plan create` and returns the plan.
fn create_plan(member: &Member, args: &[&str]) -> Value {
    let response = cli_json(member, &[&["plan", "create"], args].concat());
    response["plan"].clone()
}

#[track_caller]
fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_else(|| panic!("no {field} in {value}"))
}

/// Approves the plan with all required acknowledgements.
fn approve(member: &Member, plan: &Value) {
    let mut args = vec!["plan", "approve", text(plan, "id"), "--digest", text(plan, "digest")];
    for check in plan["checks"].as_array().unwrap().iter().filter(|check| check["needs_ack"] == true) {
        args.extend(["--ack", text(check, "code")]);
    }
    assert_prints(member, &args, &["is approved (1 of 1 approvals)", "plan start"]);
}

/// A long-running command whose stdout is read line by line.
struct BackgroundCommand {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl BackgroundCommand {
    fn start(member: &Member, args: &[&str]) -> Self {
        // A shell ignores SIGINT in background jobs, and child processes inherit that setting.
        const RESET_SIGINT: &str =
            "import os, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); os.execv(sys.argv[1], sys.argv[1:])";
        let mut command = Command::new("python3");
        command.args(["-c", RESET_SIGINT, BINARY]).args(args).args(["--endpoint", &member.url]);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (send, lines) = mpsc::channel();
        std::thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|line| send.send(line)));
        Self { child, lines }
    }

    /// Waits for the next line that contains `needle`.
    fn wait_for_line(&mut self, needle: &str) -> String {
        let mut skipped = Vec::new();
        loop {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) if line.contains(needle) => return line,
                Ok(line) => skipped.push(line),
                Err(error) => {
                    drop(self.child.kill());
                    panic!("no line contains {needle:?} ({error}): {skipped:#?}\n{}", self.stderr());
                }
            }
        }
    }

    fn stderr(&mut self) -> String {
        let mut text = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
        text
    }

    /// Sends SIGINT. Returns the exit code (`None` if the signal killed the process) and stderr.
    fn interrupt(mut self) -> (Option<i32>, String) {
        Command::new("kill").args(["-INT", &self.child.id().to_string()]).status().unwrap();
        self.wait()
    }

    fn wait_at_most(&mut self, limit: Duration) -> (Option<i32>, String) {
        let started = std::time::Instant::now();
        while self.child.try_wait().unwrap().is_none() {
            assert!(started.elapsed() < limit, "the command is still running");
            std::thread::sleep(Duration::from_millis(20));
        }
        self.wait()
    }

    fn wait(&mut self) -> (Option<i32>, String) {
        let text = self.stderr();
        (self.child.wait().unwrap().code(), text)
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Starts a controller and imports `01-3m3r.nodes.txt` into the default cluster.
async fn start_with_cluster(temp_dir: &std::path::Path) -> Member {
    let member = Member::dev(temp_dir);
    member.ready().await;
    super::turn_off_probe(&member).await;
    let file = temp_dir.join("nodes.txt");
    std::fs::write(&file, fixture("01-3m3r.nodes.txt")).unwrap();
    let stdout =
        assert_prints(&member, &["cluster", "adopt", "--nodes", file.to_str().unwrap()], &["6 nodes in 3 shards"]);
    assert!(stdout.contains("0 slots unassigned"), "{stdout}");
    // This linearizable read also waits until the topology is published.
    assert_only_probe_is_missing(&member, "3 shards, 3 ranges, 16384 of 16384 slots assigned");
    member
}

/// Runs `check` on a cache without a probe, which cannot pass because its servers may be down.
#[track_caller]
fn assert_only_probe_is_missing(member: &Member, heading: &str) {
    let output = member.cli(&["check"]);
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!((output.status.code(), stdout.matches("FAIL").count()), (Some(3), 1), "{output:?}");
    assert!(stdout.contains(heading) && stdout.contains("--probe auto"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_member_token_and_config_commands_work() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = start_with_cluster(temp_dir.path()).await;
    let m = &member;
    assert_prints(m, &["status"], &["ready", "authenticated as", "default"]);
    assert_eq!(cli_json(m, &["status"])["role"], "leader");
    assert_eq!(cli_json(m, &["member", "list"]).as_array().unwrap().len(), 1);
    assert_prints(m, &["member", "list"], &["PEER ADDRESS", "leader"]);

    assert_prints(m, &["cluster", "create", "other", "--driver", "manual", "--reason", "try"], &["other", "manual"]);
    assert!(assert_exit(m, &["cluster", "create", "other", "--driver=cache"], 3).contains("other"));
    let list = cli_json(m, &["cluster", "list"]);
    assert_eq!(names(&list, "name"), ["default", "other"]);
    let set = ["cluster", "set", "other", "--approvals", "2", "--slots-per-second", "7"];
    assert_prints(m, &set, &["2 approvals", "slots/s 7"]);
    let shown = cli_json(m, &["cluster", "show", "other"]);
    assert_eq!((&shown["policy"]["approvals"], &shown["policy"]["limits"]["slots_per_second"]), (&json!(2), &json!(7)));
    assert!(assert_exit(m, &["cluster", "set", "other"], 2).contains("nothing to change"));
    let nights = ["cluster", "set", "other", "--approvals", "1", "--window", "mon-fri 22:00-06:00"];
    let stdout = assert_prints(m, &nights, &["1 approval,", "mon-fri 22:00-06:00 (UTC)"]);
    assert!(!stdout.contains("1 approvals"), "{stdout}");
    let typed = ["cluster", "set", "other", "--window", "Sat, Sun 2:00 - 5:00 UTC", "--window", "22:00-23:00"];
    assert_prints(m, &typed, &["sat 02:00-05:00", "sun 02:00-05:00", "mon-sun 22:00-23:00"]);
    assert_exit(m, &["cluster", "set", "other", "--window", "22:00-06:00 CET"], 2);
    assert_prints(m, &["cluster", "set", "other", "--window", "none"], &["any time"]);
    for command in [&["plan", "create"][..], &["apply"]] {
        let add = [command, &["--cluster", "other", "--add", "10.0.0.9"]].concat();
        assert!(assert_exit(m, &add, 2).contains("10.0.0.9 needs a port"));
    }
    assert_exit(m, &["cluster", "show", "missing"], 5);
    assert_exit(m, &["--cluster", "other", "check"], 3);

    // Export followed by import preserves slot ownership.
    let exported = temp_dir.path().join("exported.txt");
    std::fs::write(&exported, m.cli_ok(&["cluster", "export", "--cluster-nodes"])).unwrap();
    assert_prints(
        m,
        &["--cluster", "other", "cluster", "adopt", "--nodes", exported.to_str().unwrap()],
        &["6 nodes in 3 shards"],
    );
    // Without a probe, nothing shows that these nodes exist.
    let check = m.cli(&["--cluster", "other", "check"]);
    assert_eq!(check.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&check.stdout).contains("16384 of 16384 slots assigned"));
    let owners = |cluster| m.cli_ok(&["--cluster", cluster, "cluster", "export", "--cluster-nodes"]);
    assert_eq!(owners("other"), owners("default"));
    std::fs::write(&exported, "").unwrap();
    let stderr = assert_exit(m, &["cluster", "adopt", "--nodes", exported.to_str().unwrap()], 2);
    assert!(stderr.contains("the CLUSTER NODES output is empty") && !stderr.contains("line 0"), "{stderr}");

    assert!(assert_exit(m, &["cluster", "delete", "other"], 8).contains("--yes"));
    assert_prints(m, &["cluster", "delete", "other", "--yes"], &["other deleted"]);
    assert_exit(m, &["cluster", "delete", "other", "--yes"], 5);

    let created = cli_json(m, &["token", "create", "alice", "--role", "viewer", "--expires-in", "1h"]);
    let id = text(&created["token"], "id");
    let secret = temp_dir.path().join("alice.token");
    std::fs::write(&secret, text(&created, "secret")).unwrap();
    let stderr = assert_exit(m, &["--token-file", secret.to_str().unwrap(), "status"], 2);
    assert!(stderr.contains("alice.token") && stderr.contains("chmod 600"), "{stderr}");
    std::fs::set_permissions(&secret, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let alice = ["--token-file", secret.to_str().unwrap()];
    assert_prints(m, &[&["status"][..], &alice].concat(), &["authenticated as alice (viewer)"]);
    assert_exit(m, &[&["cluster", "create", "mine", "--driver=cache"][..], &alice].concat(), 4);
    let listed = cli_json(m, &["token", "list"]);
    let holder = json!({"kind": "program", "name": "alice", "created_by": {"kind": "program", "name": "dev"}});
    assert!(listed.as_array().unwrap().iter().any(|token| token["principal"] == holder), "{listed}");
    assert!(assert_exit(m, &["token", "revoke", id], 8).contains("--yes"));
    assert_prints(m, &["token", "revoke", id, "-y"], &[" revoked."]);
    assert_exit(m, &[&["status"][..], &alice].concat(), 4);
    assert_exit(m, &["token", "revoke", "missing", "-y"], 5);

    assert_eq!(cli_json(m, &["config", "show"])["endpoints"], json!([m.url]));
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_add_resolves_replica_of_by_node_address() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = start_with_cluster(temp_dir.path()).await;
    let m = &member;
    let nodes = cli_json(m, &["node", "list"]);
    let replica = nodes.as_array().unwrap().iter().find(|node| node["role"] == "replica").unwrap();
    let add = format!("127.0.0.1:21033,name=copy,replica-of={}", text(replica, "address"));
    approve_and_execute(m, &create_plan(m, &["--add", &add, "--reason", "one more"]));
    let copy = cli_json(m, &["node", "show", "copy"]);
    assert_eq!((&copy["shard"], &copy["role"]), (&replica["shard"], &json!("replica")));
    let stderr = assert_exit(m, &["plan", "create", "--add", "127.0.0.1:21034,replica-of=127.0.0.1:1"], 5);
    assert!(stderr.contains("add[0].replica_of") && stderr.contains("127.0.0.1:1"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_and_shard_commands_change_desired_state() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = start_with_cluster(temp_dir.path()).await;
    let m = &member;
    set_limits(m, json!({"slots_per_second": null, "overlap": "0s"})).await;
    let added = cli_json(m, &["plan", "create", "--add", "127.0.0.1:21003,name=new-1,zone=a", "--reason", "more"]);
    assert_eq!(added["plan"]["intent"]["add"][0]["shard"], "new-1");
    assert_eq!(added["plan"]["summary"]["slots"], 4096);
    assert_exit(m, &["node", "show", "new-1"], 5);
    approve_and_execute(m, &added["plan"]);
    let add_replica = ["plan", "create", "--add", "127.0.0.1:21013,name=new-2,replica-of=new-1"];
    approve_and_execute(m, &cli_json(m, &add_replica)["plan"]);
    assert_eq!(cli_json(m, &["node", "show", "new-2"])["shard"], "new-1");
    assert!(assert_exit(m, &["plan", "create", "--add", "127.0.0.1:21003,name=other"], 3).contains("21003"));
    assert_eq!(cli_json(m, &["node", "list"]).as_array().unwrap().len(), 8);
    assert_prints(m, &["node", "list"], &["NODE", "new-1", "127.0.0.1:21000"]);
    assert_prints(m, &["node", "list", "-o", "wide"], &[FIRST]);
    assert_prints(m, &["node", "set", "new-1", "--zone", "b"], &[" updated."]);
    // Nodes can be selected by name, address or ID prefix.
    assert_eq!(cli_json(m, &["node", "show", "new-1"])["zone"], "b");
    assert_eq!(cli_json(m, &["node", "show", "127.0.0.1:21000"])["id"], FIRST);
    assert_eq!(cli_json(m, &["node", "show", &REPLICA[..6]])["shard"], LAST);
    assert_exit(m, &["node", "show", "missing"], 5);
    let error = assert_exit(m, &["node", "remove", FIRST, "--yes"], 3);
    assert!(error.contains("\"127.0.0.1:21000\" is in use") && !error.contains(FIRST), "{error}");
    assert!(assert_exit(m, &["node", "remove", "new-2"], 8).contains("--yes"));
    // It is the only replica of its shard, so its removal needs a review.
    let removal = cli_json(m, &["node", "remove", "new-2", "--yes"])["plan"].take();
    let shown = ["only changes the topology", "remove new-2 127.0.0.1:", "single-node-shard"];
    assert_prints(m, &["plan", "show", removal["id"].as_str().unwrap()], &shown);
    approve_and_execute(m, &removal);
    assert_exit(m, &["node", "show", "new-2"], 5);

    // The shard has another node, so it stays active.
    let drained = cli_json(m, &["plan", "create", "--drain", LAST, "--keep"]);
    assert_eq!(cli_json(m, &["node", "show", LAST])["state"], "active");
    approve_and_execute(m, &drained["plan"]);
    assert_eq!(cli_json(m, &["node", "show", LAST])["state"], "draining");
    assert_eq!(find_shard(m, LAST)["state"], "active");
    let stdout = assert_prints(
        m,
        &["node", "undrain", LAST],
        &["Node 127.0.0.1:21002 of shard ", "is active again", "undrain node "],
    );
    assert!(!stdout.contains(LAST), "{stdout}");
    assert_eq!(cli_json(m, &["node", "show", LAST])["state"], "active");

    assert_eq!(cli_json(m, &["shard", "list"]).as_array().unwrap().len(), 4);
    assert_prints(m, &["shard", "list"], &["WEIGHT", "127.0.0.1:21000", "4096"]);
    assert_prints(m, &["shard", "list", "-o", "wide"], &[LAST]);
    assert_eq!(find_shard(m, FIRST)["slots"], 4096);
    let set = cli_json(m, &["shard", "set", FIRST, "--weight", "2", "--max-slots", "8000", "--pin", "0-9"]);
    assert_eq!(find_shard(m, FIRST)["weight"], 1);
    approve_and_execute(m, &set["plan"]);
    let shard = find_shard(m, FIRST);
    assert_eq!((&shard["weight"], &shard["max_slots"]), (&json!(2), &json!(8000)));
    let stdout = assert_prints(m, &["shard", "set", FIRST, "--weight", "2"], &["Shard 127.0.0.1:21000 is updated"]);
    assert!(!stdout.contains(FIRST), "{stdout}");
    assert_exit(m, &["shard", "set", "missing", "--weight", "2"], 5);

    // Only wide and JSON output have IDs.
    assert_prints(m, &["slot", "show", "5", "-o", "wide"], &[FIRST]);
    assert_eq!(cli_json(m, &["slot", "show", "5"])["shard"], FIRST);
    let explained = assert_prints(m, &["slot", "show", "5"], &["slot 5 is on 127.0.0.1:21000", "pinned"]);
    assert!(!explained.contains(FIRST), "{explained}");
    assert_eq!(m.cli_ok(&["slot", "of-key", "foo"]).trim(), "12182");
    let audit = assert_prints(m, &["audit", "list", "--action", "plan.propose"], &[" | more"]);
    assert!(!audit.contains(LAST), "{audit}");
    assert!(audit.lines().all(|line| line.chars().count() <= 94), "{audit}");
    assert_prints(m, &["audit", "list", "--action", "node.undrain"], &["127.0.0.1:21002"]);
    assert_prints(m, &["audit", "list", "--action", "node.undrain", "-o", "wide"], &[LAST]);
    assert_eq!(names(&cli_json(m, &["audit", "list", "--action", "node.undrain"]), "subject"), [LAST]);
    assert_prints(m, &["audit", "list", "-o", "wide"], &["new-2 removed"]);

    // `--watch` prints existing records and then follows new ones.
    let mut tail = BackgroundCommand::start(m, &["audit", "list", "--watch", "--action", "token.create"]);
    m.cli_ok(&["token", "create", "bob", "--role", "viewer"]);
    tail.wait_for_line("bob");
    m.cli_ok(&["token", "create", "carol", "--role", "viewer"]);
    tail.wait_for_line("carol");
    let (_, stderr) = tail.interrupt();
    assert!(has_only_progress(&stderr), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_are_proposed_compared_and_reviewed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = start_with_cluster(temp_dir.path()).await;
    let m = &member;
    let add = ["--add", "127.0.0.1:21003,name=new-1"];
    assert_exit(m, &[&["plan", "create", "--dry-run", "--detailed-exitcode"][..], &add].concat(), 10);
    assert_exit(m, &["plan", "create", "--dry-run", "--detailed-exitcode"], 0);
    assert_eq!(cli_json(m, &["plan", "list"]), json!([]), "a dry run stores nothing");
    let first = create_plan(m, &[&add[..], &["--reason", "more"]].concat());
    let (id, digest) = (text(&first, "id"), text(&first, "digest"));
    assert_prints(m, &["plan", "show", id], &["PROPOSED", digest, "4096", "the fewest possible", "plan approve"]);
    assert_prints(m, &["plan", "show", id, "--slot", "16383"], &["16383"]);
    assert_exit(m, &["plan", "show", "p-missing"], 5);

    // Compare with an identical plan, then with plans that differ.
    let same = create_plan(m, &[&add[..], &["--reason", "more", "--replaces", id]].concat());
    let stdout = m.cli_ok(&["plan", "diff", id, text(&same, "id")]);
    assert!(stdout.contains("identical properties and moves") && !stdout.contains("0 moves"), "{stdout}");
    let slower = create_plan(m, &[&add[..], &["--reason", "slower", "--slots-per-second", "9"]].concat());
    let differs = ["reason\n  - more\n  + slower", "slots per second\n  - 64\n  + 9", "Both move the same slots."];
    assert_prints(m, &["plan", "diff", id, text(&slower, "id")], &differs);
    let other = create_plan(m, &["--drain-shard", &LAST[..8], "--slots-per-move", "3"]);
    assert_prints(
        m,
        &["plan", "diff", id, text(&other, "id")],
        &["drain", "slots per move", "moved only by the second"],
    );
    let diff = cli_json(m, &["plan", "diff", id, text(&other, "id")]);
    assert!(!diff["only_in_second"].as_array().unwrap().is_empty(), "{diff}");
    assert_exit(m, &["plan", "diff", id, "p-missing"], 5);

    let states = cli_json(m, &["plan", "list"]);
    assert_eq!(names(&states, "id").len(), 4, "{states}");
    let wrong = "sha256:".to_owned() + &"0".repeat(64);
    let last = text(&other, "id");
    assert!(assert_exit(m, &["plan", "approve", last, "--digest", &wrong], 3).contains("digest"));
    assert_eq!(cli_json(m, &["plan", "show", last])["state"], "proposed");
    assert_prints(m, &["plan", "reject", last, "--reason", "not now"], &["is closed (rejected)"]);
    assert_eq!(find_shard(m, LAST)["state"], "active");
    assert!(assert_exit(m, &["plan", "start", last, "--yes"], 3).contains(last));
    let plans = cli_json(m, &["plan", "list", "--state", "rejected"]);
    assert_eq!(names(&plans, "id"), [last]);
    assert_eq!(names(&cli_json(m, &["plan", "list", "--state", "closed"]), "state_reason"), ["rejected", "superseded"]);

    // A cluster change makes the plan stale. Its refreshed successor can be withdrawn.
    let stale = create_plan(m, &["--weight", &format!("{}=2", &FIRST[..8])]);
    m.cli_ok(&["shard", "set", FIRST, "--max-slots", "7000"]);
    let stderr = assert_exit(m, &["plan", "approve", text(&stale, "id"), "--digest", text(&stale, "digest")], 3);
    assert!(stderr.contains("plan refresh"), "{stderr}");
    let fresh = cli_json(m, &["plan", "refresh", text(&stale, "id")])["plan"].clone();
    assert_eq!(fresh["supersedes"], stale["id"]);
    assert_eq!(cli_json(m, &["plan", "show", text(&stale, "id")])["state_reason"], "superseded");
    assert_prints(m, &["plan", "withdraw", text(&fresh, "id")], &["is closed (withdrawn)"]);
    assert_exit(m, &["rollout", "show"], 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn default_overlap_is_shown_and_included_in_the_eta() {
    let temp_dir = tempfile::tempdir().unwrap();
    let m = &start_with_cluster(temp_dir.path()).await;
    m.cli_ok(&[&["cluster", "set"][..], &FAST].concat());
    let plan = create_plan(m, &["--add", "127.0.0.1:21003"]);
    approve(m, &plan);
    m.cli_ok(&["plan", "start", text(&plan, "id"), "--yes"]);
    let rollout = crate::support::harness::eventually("every slot has moved", || async {
        Some(cli_json(m, &["rollout", "show"])).filter(|rollout| rollout["progress"]["slots_in_flight"] == 4096)
    })
    .await;
    assert!((200..=300).contains(&rollout["eta_seconds"][0].as_u64().unwrap()), "{}", rollout["eta_seconds"]);
    assert_prints(m, &["rollout", "show"], &["4096 moved and in their overlap"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rollouts_are_watched_and_controlled() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = start_with_cluster(temp_dir.path()).await;
    let m = &member;
    m.cli_ok(&["cluster", "set", "--overlap", "0s"]);
    let plan = create_plan(m, &[&["--add", "127.0.0.1:21003,name=new-1"][..], &SLOW].concat());
    let id = text(&plan, "id");
    approve(m, &plan);
    let mut topology = BackgroundCommand::start(m, &["topology", "watch"]);
    topology.wait_for_line("epoch");
    assert!(assert_exit(m, &["plan", "start", id], 8).contains("--yes"));
    assert_prints(m, &["plan", "start", id, "--yes"], &["is running", "rollout watch"]);
    topology.wait_for_line("slots moving");
    topology.wait_for_line("new-1=");
    drop(topology);

    let mut watch = BackgroundCommand::start(m, &["rollout", "watch"]);
    watch.wait_for_line("running");
    let (code, stderr) = watch.interrupt();
    assert_eq!(code, Some(130), "{stderr}");
    assert!(stderr.contains("the rollout continues") && stderr.contains(id), "{stderr}");
    assert_eq!(cli_json(m, &["rollout", "show"])["state_reason"], "moving");

    assert_prints(
        m,
        &["rollout", "throttle", "--slots-per-second", "20"],
        &["throttled to 20 slots/s (approved: 50 slots/s)"],
    );
    assert_exit(m, &["rollout", "throttle", "--slots-per-second", "51"], 2);
    assert_exit(m, &["rollout", "throttle", "--slots-per-second", "none"], 0);
    assert_prints(m, &["rollout", "pause", "--reason", "look"], &["paused"]);
    assert_prints(m, &["rollout", "resume"], &["running"]);
    let stdout =
        assert_prints(m, &["rollout", "show", id, "--full"], &["4096 slots", "started by", "127.0.0.1:21002 -> "]);
    assert!(!stdout.contains(LAST), "{stdout}");
    assert!(assert_exit(m, &["rollout", "abort"], 8).contains("--yes"));
    assert!(assert_exit(m, &["rollout", "rollback"], 8).contains("--yes"));
    m.cli_ok(&["rollout", "abort", "--yes", "--reason", "enough"]);
    assert_exit(m, &["rollout", "watch", id], 7);
    assert_eq!(cli_json(m, &["rollout", "show", id])["state"], "aborted");

    // Plan the remaining moves, roll them back, then plan again and run to completion.
    let add_again = ["plan", "create", "--add", "127.0.0.1:21003,name=new-1"];
    m.cli_ok(&["cluster", "set", "--plain-keys", "true", "--yes"]);
    m.cli_ok(&[&["cluster", "set"][..], &SLOW].concat());
    let plan = cli_json(m, &add_again)["plan"].take();
    approve(m, &plan);
    m.cli_ok(&["plan", "start", text(&plan, "id"), "--yes"]);
    wait_for_slots_done(m, &plan, 1).await;
    assert!(assert_exit(m, &["rollout", "rollback", "--yes"], 3).contains("stale-cache"));
    m.cli_ok(&["rollout", "rollback", "--yes", "--ack", "stale-cache"]);
    assert_exit(m, &["rollout", "watch", text(&plan, "id")], 7);
    assert_eq!(cli_json(m, &["rollout", "show", text(&plan, "id")])["state"], "rolled_back");
    assert_prints(m, &[&["cluster", "set"][..], &FAST].concat(), &["slots/s 4000"]);
    let plan = cli_json(m, &add_again)["plan"].take();
    approve(m, &plan);
    let lines = m.cli_ok(&["plan", "start", text(&plan, "id"), "--yes", "--watch", "-o", "jsonl"]);
    let last: Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
    assert_eq!(last["state"], "done");
    assert_only_probe_is_missing(m, "4 shards");
    assert_prints(m, &["topology", "show"], &["new-1"]);
    assert_eq!(find_shard(m, "new-1")["slots"], 4096);
    assert_exit(m, &["plan", "create", "--detailed-exitcode"], 0);
    let undo = create_plan(m, &["--revert", text(&plan, "id")]);
    assert_eq!(undo["reverts"], plan["id"]);
    assert_prints(m, &["plan", "withdraw", text(&undo, "id")], &["is closed (withdrawn)"]);

    // A withdrawn undrain has no effect.
    let drain = cli_json(m, &["plan", "create", "--drain", "new-1", "--keep"])["plan"].clone();
    approve(m, &cli_json(m, &["plan", "show", text(&drain, "id")]));
    m.cli_ok(&["plan", "start", text(&drain, "id"), "--yes", "--watch"]);
    let fill = cli_json(m, &["node", "undrain", "new-1"])["plan"].clone();
    assert_prints(m, &["plan", "withdraw", text(&fill, "id")], &["is closed (withdrawn)"]);
    assert_eq!(cli_json(m, &["node", "show", "new-1"])["state"], "draining");
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_with_an_ack_approves_or_fails_at_once() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = start_with_cluster(temp_dir.path()).await;
    let m = &member;
    set_limits(m, json!({"slots_per_second": null, "overlap": "0s"})).await;
    let apply = ["apply", "--add", "127.0.0.1:21003,name=new-1", "--yes", "--ack", "less-durable"];

    m.cli_ok(&["cluster", "set", "--author-may-approve", "false"]);
    let (code, error) = BackgroundCommand::start(m, &apply).wait_at_most(TIMEOUT);
    assert!(code == Some(4) && error.contains("self-approval") && error.contains(" plan approve p-"), "{error}");
    let plan = &cli_json(m, &["plan", "list"])[0];
    assert!(plan["state"] == "proposed" && plan["starts_on_approval"] != true, "{plan}");

    // A refusal that the waiting plan causes names the command that withdraws it.
    let withdraw = format!(" plan withdraw {}`", text(plan, "id"));
    assert!(assert_exit(m, &["cluster", "set", "--driver", "manual", "--yes"], 3).contains(&withdraw));
    m.cli_ok(&["plan", "withdraw", text(plan, "id")]);

    m.cli_ok(&["cluster", "set", "--author-may-approve", "true"]);
    let (code, error) = BackgroundCommand::start(m, &apply).wait_at_most(TIMEOUT);
    assert_eq!(code, Some(0), "{error}");
    assert_eq!(cli_json(m, &["shard", "list"]).as_array().unwrap().len(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_apply_follows_its_refresh_and_ends_on_a_signal() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    let m = &member;
    m.cli_ok(&["cluster", "create", "table", "--driver", "none", "--approvals", "0", "--probe", "off", "--yes"]);
    let apply = |node| ["--cluster", "table", "apply", "--add", node, "--yes"];
    m.cli_ok(&apply("10.0.0.1:9000"));
    // The Unix epoch began on a Thursday, so each of these days is three days ahead.
    let today = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400 % 7;
    let day = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"][usize::try_from(today).unwrap()];
    m.cli_ok(&["cluster", "set", "table", "--window", &format!("{day} 02:00-03:00"), "--yes"]);

    let mut commands = Vec::new();
    for node in ["10.0.0.2:9000", "10.0.0.3:9000", "10.0.0.4:9000"] {
        commands.push(BackgroundCommand::start(m, &apply(node)));
        eventually("the plan is queued", || async {
            let plans = cli_json(m, &["--cluster", "table", "plan", "list"]);
            let queued = plans.as_array().unwrap().iter().filter(|plan| plan["waiting_for"]["code"] == "window");
            queued.count() == commands.len()
        })
        .await;
    }
    let mut stopped = commands.pop().unwrap();
    Command::new("kill").args(["-TERM", &stopped.child.id().to_string()]).status().unwrap();
    assert_eq!(stopped.wait_at_most(TIMEOUT).0, Some(130));

    m.cli_ok(&["cluster", "set", "table", "--window", "none", "--yes"]);
    for mut command in commands {
        let (code, error) = command.wait_at_most(TIMEOUT);
        assert_eq!(code, Some(0), "{error}");
    }
}
