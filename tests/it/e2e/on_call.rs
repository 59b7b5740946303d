//! On-call workflows: pausing all rollouts, following CLI hints and retrying commands.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use super::*;

/// Runs a command and returns its exit code, stdout and stderr.
fn run_cli(member: &Member, args: &[&str]) -> (Option<i32>, String, String) {
    let output = member.cli(args);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// Starts a rollout in each of two clusters with the manual driver. Returns the plan IDs.
fn start_two_rollouts(member: &Member, temp_dir: &std::path::Path) -> [String; 2] {
    let file = temp_dir.join("nodes.txt");
    std::fs::write(&file, fixture("01-3m3r.nodes.txt")).unwrap();
    ["east", "west"].map(|cluster| {
        member.cli_ok(&["cluster", "create", cluster, "--driver", "manual", "--lease-timeout", "5m"]);
        let cluster_args = ["--cluster", cluster];
        member.cli_ok(&[&cluster_args[..], &["cluster", "adopt", "--nodes", file.to_str().unwrap()]].concat());
        let add = ["plan", "create", "--add", "127.0.0.1:21003,name=new-1"];
        let plan = cli_json(member, &[&cluster_args[..], &add].concat())["plan"].clone();
        let (id, digest) = (plan["id"].as_str().unwrap(), plan["digest"].as_str().unwrap());
        member.cli_ok(&[&cluster_args[..], &["plan", "approve", id, "--digest", digest]].concat());
        member.cli_ok(&[&cluster_args[..], &["plan", "start", id, "--yes"]].concat());
        id.to_owned()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_all_pauses_every_rollout_and_shows_the_reason() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    assert_eq!(member.cli_ok(&["rollout", "pause", "--all"]), "No active rollouts.\n");
    let [east, west] = start_two_rollouts(&member, temp_dir.path());
    assert!(member.cli_ok(&["cluster", "list"]).contains(&format!("  {east} running\n")));
    let paused = format!("east: {east} is stopped (paused)\nwest: {west} is stopped (paused)\n");
    assert_eq!(member.cli_ok(&["rollout", "pause", "--all", "--reason", "the room burns"]), paused);
    assert_eq!(member.cli_ok(&["rollout", "pause", "--all"]), paused, "pausing must be idempotent");

    let flags = format!("--endpoint {} --cluster west", member.url);
    let reason = format!("west: stopped (paused): the room burns\n      slotkeeper {flags} rollout show\n");
    for command in [&["status"][..], &["cluster", "list"], &["cluster", "show", "west"]] {
        let stdout = member.cli_ok(command);
        assert!(
            stdout.contains(&format!("  {west} stopped (paused)\n")) && stdout.ends_with(&reason),
            "{command:?}: {stdout}"
        );
    }
    let shown = member.cli_ok(&["--cluster", "west", "rollout", "show"]);
    assert!(shown.starts_with(&format!("Rollout of {west} in cluster west: stopped (paused), ")), "{shown}");

    // A rollback cannot be paused, but that must not prevent pausing the other rollouts.
    let plan = format!("/v1/clusters/east/plans/{east}");
    member.post(&format!("{plan}/rollout/resume"), json!({})).await.expect(200);
    let first = member.get(&plan).await.body["waves"][0][0].as_str().unwrap().to_owned();
    member.post(&format!("{plan}/rollout/actions/{first}/begin"), json!({})).await.expect(200);
    member.post(&format!("{plan}/rollout/rollback"), json!({})).await.expect(200);
    let (code, out, err) = run_cli(&member, &["rollout", "pause", "--all"]);
    assert_eq!(code, Some(3), "{out}{err}");
    assert!(out.contains(&format!("east: {east} is NOT paused: ")), "{out}");
    let abort = format!("--cluster east rollout abort {east}    # stops the rollback\n");
    assert!(out.contains(&abort) && out.ends_with(&format!("west: {west} is stopped (paused)\n")), "{out}");
    assert!(err.contains("failed to pause some rollouts"), "{err}");
    let (_, out, _) = run_cli(&member, &["rollout", "pause", "--all", "-o", "json"]);
    let outcomes: Value = serde_json::from_str(&out).unwrap();
    assert!(outcomes[0]["error"].is_string() && outcomes[1]["state_reason"] == "paused", "{outcomes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_self_approval_prints_a_working_hint() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    member.cli_ok(&["cluster", "set", "--author-may-approve", "false"]);
    let plan = cli_json(&member, &["plan", "create", "--add", "127.0.0.1:21003,name=new-1"])["plan"].clone();
    let (id, digest) = (plan["id"].as_str().unwrap(), plan["digest"].as_str().unwrap());
    let (code, _, err) = run_cli(&member, &["plan", "approve", id, "--digest", digest]);
    assert_eq!(code, Some(4), "{err}");
    let next = err.lines().find_map(|line| line.trim().strip_prefix("next: ")).unwrap_or_else(|| panic!("{err}"));

    // Run the commands from the hint.
    let (commands, _) = next.split_once('#').unwrap();
    for command in commands.split("&&") {
        let words: Vec<&str> = command.split_whitespace().skip(1).collect();
        let (code, out, err) = run_cli(&member, &words);
        assert_eq!(code, Some(0), "{words:?}: {out}{err}");
    }
    let plans = cli_json(&member, &["plan", "list", "--state", "proposed"]);
    let fresh = cli_json(&member, &["plan", "show", plans[0]["id"].as_str().unwrap()]);
    assert_eq!(fresh["supersedes"], plan["id"]);
    let (id, digest) = (fresh["id"].as_str().unwrap(), fresh["digest"].as_str().unwrap());
    assert!(member.cli_ok(&["plan", "approve", id, "--digest", digest]).contains("is approved"));
}

/// A refresh that finds nothing to do must close the plan, or the hints would loop.
#[tokio::test(flavor = "multi_thread")]
async fn obsolete_plan_hints_lead_to_refresh_and_withdrawal() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    set_limits(&member, json!({"slots_per_second": null})).await;
    let first = propose(&member, json!({"add": ["127.0.0.1:21003"]})).await;
    approve_and_execute(&member, &propose(&member, json!({"add": ["127.0.0.1:21003", "127.0.0.1:21004"]})).await);

    let (id, digest) = (first["id"].as_str().unwrap(), first["digest"].as_str().unwrap());
    let (code, _, err) = run_cli(&member, &["plan", "approve", id, "--digest", digest]);
    assert_eq!(code, Some(3), "{err}");
    assert!(err.contains(&format!("plan refresh {id}")), "{err}");
    let refreshed = member.cli_ok(&["plan", "refresh", id]);
    assert!(refreshed.contains(&format!("end plan {id}")), "{refreshed}");
    assert_eq!(cli_json(&member, &["plan", "show", id])["state"], "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_rollout_commands_succeed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    // Keep the rollout running for more than a minute.
    member.cli_ok(&["cluster", "set", "--slots-per-second", "50"]);
    let ids = ["127.0.0.1:21003", "127.0.0.1:21004"].map(|address| {
        let plan = cli_json(&member, &["plan", "create", "--add", address])["plan"].clone();
        let (id, digest) = (plan["id"].as_str().unwrap(), plan["digest"].as_str().unwrap());
        member.cli_ok(&["plan", "approve", id, "--digest", digest]);
        id.to_owned()
    });
    let ids = ids.each_ref().map(String::as_str);
    let run_twice = |args: &[&str], state: &str| {
        member.cli_ok(args);
        let (code, out, err) = run_cli(&member, args);
        assert_eq!(code, Some(0), "{args:?}: {out}{err}");
        assert!(out.contains(state) && err.contains(&format!("is already {state}")), "{args:?}: {out}{err}");
    };
    for _ in 0..2 {
        assert_eq!(cli_json(&member, &["plan", "start", ids[0], "--yes"])["state_reason"], "moving");
    }
    assert_eq!(cli_json(&member, &["plan", "start", ids[1], "--yes"])["waiting_for"]["plan"], ids[0]);
    run_twice(&["rollout", "pause"], "stopped (paused)");
    run_twice(&["rollout", "resume"], "running");

    let mut watch = member.command(&["plan", "start", ids[0], "--yes", "--watch"]);
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let (mut lines, mut line) = (BufReader::new(watch.stdout.take().unwrap()), String::new());
    lines.read_line(&mut line).unwrap();
    assert!(line.starts_with("running, "), "{line}");
    run_twice(&["rollout", "abort", ids[0], "--yes"], "aborted");
    assert_eq!(watch.wait().unwrap().code(), Some(7), "the watch must report the abort");
    let (code, _, err) = run_cli(&member, &["plan", "start", ids[0], "--yes"]);
    assert_eq!(code, Some(3), "an aborted plan must not restart: {err}");
}
