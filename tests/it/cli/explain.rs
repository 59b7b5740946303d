//! Explanations and checks of offline plans.

use super::*;

#[test]
fn offline_explanation_fits_the_width() {
    let (dir, path) = file(example());
    let create = ["plan", "create", "--offline", &path, "--add", "shard-e=1", "--slots-per-move", "4"];
    let file = dir.path().join("plan.json");
    std::fs::write(&file, run(&[&create[..], &["-o", "json"]].concat()).stdout).unwrap();
    let verify = ["plan", "verify", file.to_str().unwrap(), "--nodes", &path];
    let output = run(&[&verify[..], &["--slot", "4000"]].concat());
    assert_eq!(output.code, 0, "{}", output.stderr);
    let lines: Vec<&str> = output.stdout.lines().skip_while(|line| !line.starts_with("slot ")).collect();
    assert!(lines[0].starts_with("slot 4000 moves from shard-b to shard-e in action a-"), "{lines:#?}");
    assert_eq!("  shard-b owns 4257 slots, 980 above its band 3276..=3277, and gives 980", lines[1]);
    assert_eq!("  shard-e owns 0 slots, 3276 below its band 3276..=3277, and receives 3276", lines[2]);
    assert!(lines.iter().all(|line| line.chars().count() <= 94), "{lines:#?}");

    let shard = run(&[&verify[..], &["--shard", "shard-e", "-o", "json"]].concat());
    let explanation = json(&shard)["explanation"].clone();
    assert_eq!(explanation[0], "shard-e has weight 1: its share is 16384/5 of 16384 slots, its band 3276..=3277");
    assert_eq!(2, run(&[&verify[..], &["--shard", "unknown"]].concat()).code);

    let checked = run(&[&verify[..], &["--slot", "0"]].concat());
    assert!(checked.stdout.contains("slot 0 stays with shard-a\n"), "{}", checked.stdout);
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
