//! Showing plan files and verifying them against `CLUSTER NODES` output, which has no shard ids.

use super::*;

/// Two equal shards; the first has a replica.
const BEFORE: &str = "a 10.0.0.1:1@10001 master - 0 0 1 connected 0-8191\n\
                      ra 10.0.0.2:1@10001 slave a 0 0 1 connected\n\
                      b 10.0.0.3:1@10001 master - 0 0 2 connected 8192-16383\n";

/// Writes a plan that adds a third shard.
fn third_shard_plan() -> (tempfile::TempDir, String) {
    let (_dir, nodes) = file(BEFORE);
    let created = run(&["plan", "create", "--offline", &nodes, "--add", "c=1", "-o", "json"]);
    assert_eq!(json(&created)["summary"]["slots"], 5461);
    file(created.stdout)
}

fn check(plan: &str, nodes: &str) -> Run {
    let (_dir, nodes) = file(nodes);
    run(&["plan", "verify", plan, "--nodes", &nodes])
}

#[test]
fn plan_still_verifies_after_a_failover() {
    let (_dir, plan) = third_shard_plan();
    let original = check(&plan, BEFORE);
    assert_eq!(original.code, 0, "{}{}", original.stdout, original.stderr);
    assert!(!original.stdout.contains("note"), "{}", original.stdout);
    let failed_over = "ra 10.0.0.2:1@10001 master - 0 0 3 connected 0-8191\n\
                     b 10.0.0.3:1@10001 master - 0 0 2 connected 8192-16383\n";
    for before in [
        "a 10.0.0.1:1@10001 master,fail - 0 0 1 disconnected\n",
        "a 10.0.0.1:1@10001 slave ra 0 0 3 connected\n",
        "a 10.0.0.1:1@10001 master - 0 0 1 connected\n",
        "",
    ] {
        let checked = check(&plan, &format!("{failed_over}{before}"));
        assert_eq!(checked.code, 0, "{before}{}{}", checked.stdout, checked.stderr);
        assert!(checked.stdout.contains("this one moves 5461: MINIMAL"), "{}", checked.stdout);
        assert!(checked.stdout.contains("CLUSTER NODES has no shard ids): a at ra\n"), "{}", checked.stdout);
    }
    let others = failed_over.replace("0-8191", "0-100").replace("8192-", "101-");
    assert_eq!(check(&plan, &others).code, 3, "other owners");
    let unknown = check(&plan, &failed_over.replace("ra ", "x "));
    assert_eq!(unknown.code, 3);
    assert!(unknown.stderr.contains("primaries match no shard in the plan: x"), "{}", unknown.stderr);
    let both = check(
        &plan,
        &format!("{}a 10.0.0.1:1@10001 master - 0 0 1 connected 0-99\n", failed_over.replace("0-", "100-")),
    );
    assert_eq!(both.code, 3);
    assert!(both.stderr.contains("a and ra both own slots, but the plan has both in a"), "{}", both.stderr);
}

#[test]
fn shards_are_matched_by_their_nodes() {
    let (_topology_folder, topology) = file(example());
    let created = run(&["plan", "create", "--offline", &topology, "--add", "shard-e=1", "-o", "json"]);
    let mut plan = json(&created);
    assert_eq!(plan["shards"][0]["nodes"], serde_json::json!(["n-a"]));
    assert_eq!(plan["shards"][4].get("nodes"), None, "a shard added offline has no nodes");
    let (_dir, path) = file(created.stdout);
    let nodes = "n-a 10.0.0.1:1@10001 master - 0 0 1 connected 0-3999\n\
                 n-b 10.0.0.1:2@10002 master - 0 0 2 connected 4000-8256\n\
                 n-c 10.0.0.1:3@10003 master - 0 0 3 connected 8257-12229\n\
                 n-d 10.0.0.1:4@10004 master - 0 0 4 connected 12230-16383\n";
    let checked = check(&path, nodes);
    assert_eq!(checked.code, 0, "{}{}", checked.stdout, checked.stderr);
    assert!(checked.stdout.contains("this one moves 3276: MINIMAL"), "{}", checked.stdout);
    assert!(
        checked.stdout.contains(": shard-a at n-a, shard-b at n-b, shard-c at n-c, shard-d at n-d\n"),
        "{}",
        checked.stdout
    );
    // A node joined after planning and was promoted; the former primary is its replica.
    let later = nodes.replace("n-a ", "n-x ") + "n-a 10.0.0.1:5@10005 slave n-x 0 0 1 connected\n";
    let checked = check(&path, &later);
    assert_eq!(checked.code, 0, "{}{}", checked.stdout, checked.stderr);
    assert!(checked.stdout.contains("shard-a at n-x"), "{}", checked.stdout);

    let rejected = check(&path, &nodes.replace("n-", "m-"));
    assert_eq!(rejected.code, 3);
    assert!(rejected.stderr.contains(": m-a, m-b, m-c, m-d (for shard ids"), "{}", rejected.stderr);
    assert_eq!(run(&["plan", "verify", &path, "--nodes", &topology]).code, 0);

    plan["shards"][0]["addresses"][0] = "203.0.113.66:6379".into();
    let (_dir, edited) = file(plan.to_string());
    assert!(check(&edited, nodes).stderr.contains("digest mismatch"), "the digest covers the addresses");
}

#[test]
fn plan_file_is_shown_without_a_controller() {
    let (_dir, path) = third_shard_plan();
    let text = std::fs::read_to_string(&path).unwrap();
    let shown = run(&["plan", "show", &path]);
    assert_eq!(shown.code, 0, "{}", shown.stderr);
    assert!(shown.stdout.starts_with("Plan p-offline  \"add c\""), "{}", shown.stdout);
    assert!(shown.stdout.contains("5461 of 16384 slots move (33.3%)"), "{}", shown.stdout);
    assert!(shown.stdout.ends_with(&format!("Next: slotkeeper plan verify {path} --nodes FILE\n")), "{}", shown.stdout);
    assert!(!shown.stdout.contains("FRESH"), "freshness is unknown offline: {}", shown.stdout);
    assert_eq!(run_with_stdin(&["plan", "show", "-"], text.as_bytes()).code, 0);
    let original: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(json(&run(&["plan", "show", &path, "-o", "json"])), original);
    assert!(run(&["plan", "show", &path, "--curve"]).stdout.contains('%'));

    let explained = run(&["plan", "show", &path, "--slot", "1"]);
    assert_eq!(explained.code, 2);
    assert!(explained.stderr.contains("slotkeeper plan verify FILE --nodes NODES"), "{}", explained.stderr);
    let (_damaged_folder, damaged) = file(text.replace("\"reason\": \"\"", "\"reason\": \"another\""));
    assert_eq!(run(&["plan", "show", &damaged]).code, 3, "a digest mismatch must be rejected");
    let mut others = original;
    others["moves"][0]["from"] = others["moves"][1]["from"].clone();
    let (_others_folder, others) = file(others.to_string());
    let rejected = run(&["plan", "show", &others]);
    assert_eq!(rejected.code, 3);
    assert!(rejected.stderr.contains("the move list does not match the actions"), "{}", rejected.stderr);
    assert_eq!(run(&["plan", "show", "./nowhere.json"]).code, 2);
}

#[test]
fn replica_drain_is_named_in_the_title() {
    let fixtures = fixtures();
    let nodes = fixtures[0].to_str().unwrap();
    // 58f6a492 is the replica at 127.0.0.1:21010.
    let drained = run(&["plan", "create", "--offline", nodes, "--drain", "58f6"]);
    assert_eq!(drained.code, 0, "{}", drained.stderr);
    assert!(drained.stdout.starts_with("Plan p-offline  \"drain replica 127.0.0.1:21010\""), "{}", drained.stdout);
    assert!(
        drained.stdout.contains("nothing to do: replica 127.0.0.1:21010 can be removed without moving slots;"),
        "{}",
        drained.stdout
    );
    assert_eq!(None, drained.stdout.lines().find(|line| line.chars().count() > 94));
    let output = run(&["plan", "create", "--offline", nodes, "--drain", "58f6", "--reason", "old disk"]);
    assert!(output.stdout.contains("reason: old disk"), "{}", output.stdout);
}
