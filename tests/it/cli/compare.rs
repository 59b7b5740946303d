//! `slotkeeper compare` without a controller.

use super::*;

#[test]
fn output_fits_the_width_and_has_a_recommendation() {
    let screen = run(&["compare", "--nodes", "10", "--to", "11", "--sample", "5000"]);
    assert_eq!(screen.code, 0, "{}", screen.stderr);
    let too_wide = screen.stdout.lines().find(|line| line.chars().count() > 94);
    assert_eq!(too_wide, None, "the screen is 94 columns wide");
    assert!(screen.stdout.starts_with(
        "Event: 10 -> 11 nodes; add node-11\n\
         Workload: 5000 keys, 5000 requests at 10000/s; rebalancing must move 455 keys"
    ));
    assert!(screen.stdout.contains("\nRecommendation: slots, because it moves"), "{}", screen.stdout);
    assert!(screen.stdout.contains("chi2/df"));
}

/// Anchor needs a coordinator, because its clients must agree on the order of removals.
#[test]
fn recommendation_includes_a_coordinator_free_family() {
    let args = ["compare", "--nodes", "10", "--to", "11", "--sample", "5000", "--family", "slots,anchor,modulo"];
    let output = run(&args).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        output.contains("Recommendation: slots, ") && output.contains("; without a coordinator modulo, "),
        "{output}"
    );
}

#[test]
fn recommendation_is_independent_of_the_sample() {
    let families = "vnodes,ketama,rendezvous,maglev,bounded-load,slots";
    let check = |sample: &str, seed: &str| {
        let args = ["compare", "--nodes", "10", "--to", "11", "--family", families, "--sample", sample, "--seed", seed];
        let output = run(&args).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        let (_, choice) = output.split_once("Recommendation: ").unwrap_or_else(|| panic!("{output}"));
        assert!(choice.starts_with("slots, ") && choice.contains("; without a coordinator rendezvous, "), "{choice}");
    };
    for (sample, seed) in [("5000", "1"), ("5000", "2"), ("5000", "3"), ("20000", "4"), ("20000", "5")] {
        check(sample, seed);
    }
}

#[test]
fn nodes_can_be_addresses() {
    let nodes = "10.0.0.1:11211, Cache-B:11211 = 2, [::1]:11211";
    let args = ["compare", "--nodes", nodes, "--drain", "cache-b:11211", "--family", "Slots, Ketama", "-o", "JSON"];
    let comparison = json(&run(&[&args[..], &["--sample", "4000"]].concat()));
    assert_eq!(comparison["event"], "3 -> 2 nodes; drain cache-b:11211");
    assert_eq!(comparison["least_keys"], 2000, "the drained node has half of the weight");
    assert!(comparison["families"].as_array().unwrap().iter().all(|family| family["metrics"].is_object()));
}

#[test]
fn variables_ignore_case_and_spaces_as_flags_do() {
    let mut compare = command(&["compare", "--nodes", "2", "--to", "3", "--sample", "100"]);
    compare.env("SLOTKEEPER_OUTPUT", "JSON\r").env("SLOTKEEPER_TIMEOUT", " 5 S");
    assert_eq!(json(&finish(compare.output().unwrap()))["keys"], 100);
}

#[test]
fn anchor_reports_exceeded_capacity() {
    let rejected = run(&["compare", "--nodes", "10", "--to", "100", "--sample", "500", "--family", "anchor"]);
    assert!(rejected.stdout.contains("anchor supports at most 64 nodes, got 100"), "{}", rejected.stdout);
}

#[test]
fn writes_json_and_an_svg_chart() {
    let dir = tempfile::tempdir().expect("a folder");
    let chart = dir.path().join("costs.svg");
    let nodes = "a=1@x,b=1@y,c=2@z";
    let args = [
        "compare",
        "--nodes",
        nodes,
        "--add",
        "d=4@x",
        "--sample",
        "4000",
        "-o",
        "json",
        "--svg",
        chart.to_str().unwrap(),
    ];
    let comparison = json(&run(&args));
    assert_eq!((&comparison["keys"], &comparison["least_keys"]), (&4000.into(), &2000.into()), "d takes half");
    let families = comparison["families"].as_array().unwrap();
    assert_eq!(families.len(), 11);
    for family in families {
        let has_weights = ["vnodes", "ketama", "rendezvous", "maglev", "bounded-load", "slots"]
            .contains(&family["family"].as_str().unwrap());
        assert_eq!(has_weights, family.get("metrics").is_some(), "{family}");
        assert_eq!(has_weights, family.get("refused").is_none(), "{family}");
    }
    let svg = std::fs::read_to_string(&chart).expect("the chart");
    let document = roxmltree::Document::parse(&svg).expect("well-formed");
    assert_eq!(document.root_element().tag_name().name(), "svg");
}

#[test]
fn repeated_keys_in_a_file_count_as_requests() {
    let keys = b"a\nb\0c\n\xff\xfe\na\na\n";
    let run = run_with_stdin(
        &["compare", "--nodes", "2", "--to", "3", "--keys", "-", "--family", "slots,ring", "-o", "json"],
        keys,
    );
    let comparison = json(&run);
    assert_eq!((&comparison["keys"], &comparison["requests"]), (&3.into(), &5.into()));
    assert_eq!(comparison["hot"]["hottest"], 0.6);
}

/// One key gets half of the requests, so its node serves more than half in every family.
#[test]
fn skewed_requests_show_the_busiest_node() {
    let keys: Vec<String> = (0..10_000).map(|number| format!("key:{number}\nhot\n")).collect();
    let screen = run_with_stdin(&["compare", "--nodes", "10", "--to", "11", "--keys", "-"], keys.concat().as_bytes());
    assert_eq!(screen.code, 0, "{}", screen.stderr);
    assert_eq!(screen.stdout.lines().find(|line| line.chars().count() > 94), None);
    let row = |name: &str| screen.stdout.lines().find(|line| line.starts_with(name)).unwrap().split_whitespace();
    assert_eq!(row("FAMILY").nth(6), Some("BUSY"));
    // Half of all requests on one of 11 nodes is 5.5 shares. The other keys add half a share.
    let busy: f64 = row("slots").nth(6).unwrap().parse().unwrap();
    assert!((5.9..6.1).contains(&busy), "{busy}");
    let last = screen.stdout.split("Recommendation: ").nth(1).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(last.contains("one key alone gets 50.0 % of the requests"), "{last}");
}

#[test]
fn svg_to_stdout_prints_only_the_chart() {
    let dir = tempfile::tempdir().expect("a folder");
    let args = ["compare", "--nodes", "3", "--to", "4", "--sample", "500", "--svg", "-"];
    let chart = finish(command(&args).current_dir(dir.path()).output().expect("the binary runs"));
    assert_eq!((chart.code, chart.stderr.trim_start_matches("comparing the hash families...\n")), (0, ""));
    let document = roxmltree::Document::parse(&chart.stdout).expect("nothing but the chart");
    assert_eq!(document.root_element().tag_name().name(), "svg");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no file of that name");
    let both = run(&[&args[..], &["-o", "json"]].concat());
    assert_eq!(both.code, 2);
    assert!(both.stderr.contains("write the chart to a file"), "{}", both.stderr);
}

#[test]
fn invalid_arguments_are_named_in_the_error() {
    for (args, expected) in [
        (&["--nodes", "0", "--to", "2"][..], "--nodes \"0\": expected a count in 1..=1024"),
        (&["--nodes", "3", "--to", "0"], "nodes after the event: 0 is not in 1..=1024"),
        (&["--nodes", "3", "--to", "3"], "event: changes nothing"),
        (&["--nodes", "3"], "event: changes nothing"),
        (&["--nodes", "3", "--to", "2000"], "2000 exceeds the limit of 1024"),
        (&["--nodes", "a,b,a", "--to", "2"], "nodes: a is given twice"),
        (&["--nodes", "a,b", "--add", "b"], "add: b already exists"),
        (&["--nodes", "a,b", "--drain", "x"], "drain: unknown node x"),
        (&["--nodes", "a,b", "--weight", "x=2"], "weights: unknown node x"),
        (&["--nodes", "a,b", "--weight", "a"], "--weight \"a\": expected NAME=W"),
        (&["--nodes", "a=x", "--to", "2"], "weight must be an integer in 0..=10000"),
        (&["--nodes", "3", "--to", "4", "--family", "crc"], "family: \"crc\" is unknown; expected one of modulo, ring"),
        (&["--nodes", "3", "--to", "4", "--sample", "0"], "--sample 0: expected a count in 1..="),
        (&["--nodes", "3", "--to", "4", "--keys", "/dev/null"], "/dev/null: keys: must not be empty"),
        (&["--nodes", "3", "--to", "4", "--keys", "/dev/zero"], "/dev/zero: key 1 is longer than 65536 bytes"),
        (&["--nodes", "3", "--to", "4", "--keys", "/nowhere"], "/nowhere: No such file"),
        (&["--nodes", "3", "--to", "4", "--points", "0"], "points: 0 is not in"),
    ] {
        let rejected = run(&[&["compare"], args].concat());
        assert_eq!(rejected.code, 2, "{args:?}: {}", rejected.stderr);
        assert!(rejected.stderr.contains(expected), "{args:?}: {}", rejected.stderr);
    }
}
