//! `plan create --offline`.

use super::*;

#[test]
fn planner_doc_example_matches_the_output() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = std::fs::read_to_string(root.join("docs/internals/planner.md")).unwrap();
    let example = page.split("\n## ").find(|part| part.starts_with("Worked example")).unwrap();
    let is_output = |line: &&str| line.starts_with("       ");
    let shown: Vec<&str> = example.lines().filter(is_output).map(str::trim).collect();
    assert!(shown.len() >= 10, "{shown:?}");
    let nodes = root.join("docs/examples/three.nodes.txt");
    let screen = run(&["plan", "create", "--offline", nodes.to_str().unwrap(), "--add", "d=2", "--full"]).stdout;
    let printed: Vec<&str> = screen.lines().map(str::trim).collect();
    assert_eq!(shown.iter().find(|line| !printed.contains(line)), None, "{screen}");
}

#[test]
fn adding_a_fifth_shard_gives_the_expected_moves() {
    let (_dir, path) = file(example());
    let plan = json(&run(&[
        "plan",
        "create",
        "--offline",
        &path,
        "--add",
        "shard-e=1",
        "--slots-per-move",
        "4",
        "-o",
        "json",
    ]));
    let summary = &plan["summary"];
    for (field, expected) in [
        ("slots", 3276),
        ("ranges_before", 4),
        ("ranges_after", 6),
        ("lower_bound", 3276),
        ("waves", 245),
        ("waves_lower_bound", 245),
    ] {
        assert_eq!(summary[field], expected, "{field}");
    }
    assert_eq!(summary["minimal"], true);
    assert_eq!(summary["worst_deviation"], serde_json::json!({"before": -3276, "after": 0}));
    let moves = serde_json::json!([
        {"from": "shard-b", "to": "shard-e", "ranges": [[4000, 4979]], "slots": 980},
        {"from": "shard-d", "to": "shard-e", "ranges": [[12230, 13106]], "slots": 877},
        {"from": "shard-a", "to": "shard-e", "ranges": [[3277, 3999]], "slots": 723},
        {"from": "shard-c", "to": "shard-e", "ranges": [[11534, 12229]], "slots": 696},
    ]);
    assert_eq!(plan["moves"], moves);
    assert_eq!(plan["base"]["epoch"], 41);
    assert_eq!(plan["id"], "p-offline");

    let screen = run(&["plan", "create", "--offline", &path, "--add", "shard-e=1", "--slots-per-move", "4"]);
    assert_eq!(screen.code, 0);
    assert!(screen.stdout.contains("3276 of 16384 slots move (20.0%), the fewest possible"));
    let too_wide = screen.stdout.lines().find(|line| line.chars().count() > 94);
    assert_eq!(too_wide, None, "the screen is 94 columns wide");
}

#[test]
fn every_fixture_produces_a_valid_plan() {
    for path in fixtures() {
        let path = path.to_str().unwrap();
        let created = run(&["plan", "create", "--offline", path, "--add", "2", "-o", "json"]);
        if path.contains("02-midmigration-source.nodes") {
            assert_eq!(created.code, 3, "an open slot is a conflict: {}", created.stderr);
            assert!(created.stderr.contains("slot 5 is open at line 5"), "{}", created.stderr);
            continue;
        }
        let plan = json(&created);
        let slots = |plan: &Value, which: fn(&Value) -> bool| -> u64 {
            let moves = plan["moves"].as_array().unwrap();
            moves.iter().filter(|entry| which(&entry["from"])).map(|entry| entry["slots"].as_u64().unwrap()).sum()
        };
        assert_eq!(plan["summary"]["slots"], slots(&plan, |from| !from.is_null()), "{path}");
        assert_eq!(plan["summary"]["assigned"], slots(&plan, Value::is_null), "{path}");
        assert_eq!(plan["summary"]["minimal"], true, "{path}");
        let after: u64 = plan["shards"].as_array().unwrap().iter().map(|shard| shard["after"].as_u64().unwrap()).sum();
        assert_eq!(after, 16384, "{path}");
    }
}

#[test]
fn stale_statistics_are_rejected() {
    let (_nodes_folder, nodes) = file(example());
    let row = |slot: u32| format!("{slot},{}\n", slot % 7);
    let rows = "slot,bytes\n".to_owned() + &(0..16384).map(row).collect::<String>();
    let (_new_folder, new) = file(&rows);
    let (_old_folder, old) = file("# taken_at: 2020-01-01T00:00:00Z\n".to_owned() + &rows);
    let create = |stats: &str| {
        run(&["plan", "create", "--offline", &nodes, "--add", "shard-e=1", "--stats", stats, "-o", "json"])
    };
    assert_eq!(create(&old).code, 2, "stale statistics must be rejected for planning");
    assert!(json(&create(&new))["summary"]["bytes_est"].is_u64());
}

#[test]
fn title_counts_the_free_slots_that_a_plan_assigns() {
    let nodes = std::fs::read_to_string(&fixtures()[0]).unwrap();
    let (_dir, path) = file(nodes.replace(" 0-5460", " 100-5460"));
    let screen = run(&["plan", "create", "--offline", &path]).stdout;
    assert!(screen.contains("\"assign 100 slots\""), "{screen}");
}

#[test]
fn draining_one_node_of_a_shard_is_a_promotion() {
    let fixtures = fixtures();
    let path = fixtures[0].to_str().unwrap();
    // 256f is a prefix of 256f8fad, the primary of 58f6a492.
    let created = run(&["plan", "create", "--offline", path, "--drain", "256f", "-o", "json"]);
    let plan = json(&created);
    assert_eq!(plan["summary"]["slots"], 0);
    let action = &plan["actions"][0];
    assert_eq!(
        (&action["kind"], &action["to"]),
        (&Value::from("promote"), &Value::from("58f6a492148a6f0d4cd4f1d33908e7e44750ffd6"))
    );

    let both_nodes =
        json(&run(&["plan", "create", "--offline", path, "--drain", "256f", "--drain", "58f6", "-o", "json"]));
    assert_eq!(both_nodes["summary"]["slots"], 5461);
    assert_eq!(both_nodes["intent"]["drain"], serde_json::json!(["256f8fad71da49fc9bd8d75955ece32c6c0cd817"]));
    let shard = json(&run(&["plan", "create", "--offline", path, "--drain-shard", "256f", "-o", "json"]));
    assert_eq!(shard["moves"], both_nodes["moves"]);
}

#[test]
fn goals_and_weights_reach_the_planner() {
    let (_dir, path) = file(example());
    let slots = |args: &[&str]| {
        let all = [&["plan", "create", "--offline", &path, "-o", "json"], args].concat();
        json(&run(&all))["summary"]["slots"].as_u64().unwrap()
    };
    assert_eq!(slots(&["--add", "1", "--max-moves", "100"]), 100);
    assert_eq!(slots(&["--drain-shard", "shard-a"]), 4000);
    assert_eq!(slots(&["--tolerance", "10"]), 0);
    // shard-a gets 5/8 of 16384 slots: 10240.
    assert_eq!(slots(&["--weight", "shard-a=5"]), 6240);
    let named = json(&run(&["plan", "create", "--offline", &path, "--add", "2", "--add", "big=3", "-o", "json"]));
    let add = serde_json::json!([
        {"shard": "big", "weight": 3}, {"shard": "new-1", "weight": 1}, {"shard": "new-2", "weight": 1}
    ]);
    assert_eq!(named["intent"]["add"], add);
}

#[test]
fn plan_that_leaves_an_imbalance_reports_it() {
    let line = |name: &str, port, slots| {
        format!("{} 10.0.0.1:{port}@1{port} master - 0 0 {port} connected {slots}\n", name.repeat(40))
    };
    let lines = [line("a", 7001, "0-11999"), line("b", 7002, "12000-15383"), line("c", 7003, "15384-16383")];
    let (_nodes_folder, nodes) = file(lines.concat().replacen("master", "myself,master", 1));
    let created = run(&["plan", "create", "--offline", &nodes, "--add", "d=1", "-o", "json"]);
    assert_eq!(json(&created)["summary"]["slots"], 4096);
    assert!(created.stdout.contains("3808 slots above its share"));
}

#[test]
fn crlf_and_bom_do_not_change_the_plan() {
    let text = std::fs::read_to_string(&fixtures()[0]).unwrap();
    let plain =
        json(&run_with_stdin(&["plan", "create", "--offline", "-", "--add", "1", "-o", "json"], text.as_bytes()));
    for variant in [text.replace('\n', "\r\n"), format!("\u{feff}{text}")] {
        let args = ["plan", "create", "--offline", "-", "--add", "1", "-o", "json"];
        let other = json(&run_with_stdin(&args, variant.as_bytes()));
        assert_eq!(other["digest"], plain["digest"]);
    }
}

#[test]
fn detailed_exitcode_is_10_for_a_non_empty_plan() {
    let (_dir, path) = file(example());
    assert_eq!(run(&["plan", "create", "--offline", &path, "--add", "1", "--detailed-exitcode"]).code, 10);
    assert_eq!(run(&["plan", "create", "--offline", &path, "--tolerance", "10", "--detailed-exitcode"]).code, 0);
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

/// `CLUSTER NODES` has no zones, so the checks of a plan need `--zones`.
#[test]
fn zones_file_reaches_the_checks_of_an_offline_plan() {
    let replicas = "near 10.0.0.2:1@9 slave a 0 0 1 connected\nfar 10.0.0.3:1@9 slave a 0 0 1 connected\n";
    let (dir, nodes) = file(format!("a 10.0.0.1:1@9 master - 0 0 1 connected 0-16383\n{replicas}"));
    let zones = dir.path().join("zones.csv");
    std::fs::write(&zones, "host,zone\n10.0.0.1,west\n10.0.0.2,east\n10.0.0.3,east\n").unwrap();
    let create = ["plan", "create", "--offline", &nodes, "--drain", "a"];
    assert!(!run(&create).stdout.contains("zone-single"));
    let output = run(&[&create[..], &["--zones", zones.to_str().unwrap()]].concat());
    assert!(output.stdout.contains("zone-single"), "{}{}", output.stdout, output.stderr);
    assert_eq!(run(&["plan", "create", "--offline", "-", "--zones", "-"]).code, 2);
}
