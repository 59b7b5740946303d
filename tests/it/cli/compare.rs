//! `slotkeeper compare`, without any controller.

use super::*;

#[test]
fn the_screen_is_94_columns_wide_and_ends_with_the_choice() {
    let screen = run(&["compare", "--nodes", "10", "--to", "11", "--sample", "5000"]);
    assert_eq!(screen.code, 0, "{}", screen.stderr);
    let broad = screen.stdout.lines().find(|line| line.chars().count() > 94);
    assert_eq!(broad, None, "the screen is 94 columns wide");
    assert!(
        screen
            .stdout
            .starts_with("Event: 10 -> 11 nodes; add node-11\nKeys: 5000, 5000 requests at 10000/s; 455 keys have to move for even shares")
    );
    assert!(screen.stdout.contains("\nWhich to choose: slots, because it moves"), "{}", screen.stdout);
    assert!(screen.stdout.contains("chi2/df"));
}

/// The clients of anchor have to agree on who left in which order: somebody tells them.
#[test]
fn beside_slots_a_family_is_named_that_needs_no_coordinator() {
    let args = ["compare", "--nodes", "10", "--to", "11", "--sample", "5000", "--family", "slots,anchor,modulo"];
    let said = run(&args).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(said.contains("Which to choose: slots, ") && said.contains("; without a coordinator modulo, "), "{said}");
}

/// Whoever asks again with other keys, or fewer, is told the same.
#[test]
fn the_choice_does_not_depend_on_which_keys_were_drawn() {
    let families = "vnodes,ketama,rendezvous,maglev,bounded-load,slots";
    let told = |sample: &str, seed: &str| {
        let args = ["compare", "--nodes", "10", "--to", "11", "--family", families, "--sample", sample, "--seed", seed];
        let said = run(&args).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        let (_, choice) = said.split_once("Which to choose: ").unwrap_or_else(|| panic!("{said}"));
        assert!(choice.starts_with("slots, ") && choice.contains("; without a coordinator rendezvous, "), "{choice}");
    };
    for (sample, seed) in [("5000", "1"), ("5000", "2"), ("5000", "3"), ("20000", "4"), ("20000", "5")] {
        told(sample, seed);
    }
}

#[test]
fn an_anchor_says_how_many_nodes_have_no_room() {
    let refused = run(&["compare", "--nodes", "10", "--to", "100", "--sample", "500", "--family", "anchor"]);
    assert!(refused.stdout.contains("anchor has room for 64 nodes, there are 100"), "{}", refused.stdout);
}

#[test]
fn figures_as_json_and_a_chart() {
    let folder = tempfile::tempdir().expect("a folder");
    let chart = folder.path().join("costs.svg");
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
fn keys_come_from_a_file_and_repeated_ones_are_requests() {
    let keys = b"a\nb\0c\n\xff\xfe\na\na\n";
    let run = run_with_stdin(
        &["compare", "--nodes", "2", "--to", "3", "--keys", "-", "--family", "slots,ring", "-o", "json"],
        keys,
    );
    let comparison = json(&run);
    assert_eq!((&comparison["keys"], &comparison["requests"]), (&3.into(), &5.into()));
    assert_eq!(comparison["hot"]["hottest"], 0.6);
}

/// One key has half of the requests: its node serves more than half, whatever the family.
#[test]
fn the_busiest_node_is_told_where_requests_are_uneven() {
    let keys: Vec<String> = (0..10_000).map(|number| format!("key:{number}\nhot\n")).collect();
    let screen = run_with_stdin(&["compare", "--nodes", "10", "--to", "11", "--keys", "-"], keys.concat().as_bytes());
    assert_eq!(screen.code, 0, "{}", screen.stderr);
    assert_eq!(screen.stdout.lines().find(|line| line.chars().count() > 94), None);
    let row = |name: &str| screen.stdout.lines().find(|line| line.starts_with(name)).unwrap().split_whitespace();
    assert_eq!(row("FAMILY").nth(6), Some("BUSY"));
    // Half of all on one of eleven nodes is 5.5 shares, and half a share comes with the other keys.
    let busy: f64 = row("slots").nth(6).unwrap().parse().unwrap();
    assert!((5.9..6.1).contains(&busy), "{busy}");
    let last =
        screen.stdout.split("Which to choose: ").nth(1).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(last.contains("one key alone gets 50.0 % of the requests"), "{last}");
}

#[test]
fn the_chart_goes_to_stdout_alone() {
    let folder = tempfile::tempdir().expect("a folder");
    let args = ["compare", "--nodes", "3", "--to", "4", "--sample", "500", "--svg", "-"];
    let chart = finish(command(&args).current_dir(folder.path()).output().expect("the binary runs"));
    assert_eq!((chart.code, chart.stderr.as_str()), (0, ""));
    let document = roxmltree::Document::parse(&chart.stdout).expect("nothing but the chart");
    assert_eq!(document.root_element().tag_name().name(), "svg");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "no file of that name");
    let both = run(&[&args[..], &["-o", "json"]].concat());
    assert_eq!(both.code, 2);
    assert!(both.stderr.contains("give the chart a file"), "{}", both.stderr);
}

#[test]
fn what_cannot_be_is_refused_by_name() {
    for (args, expected) in [
        (&["--nodes", "0", "--to", "2"][..], "--nodes \"0\" is not in 1..=1024"),
        (&["--nodes", "3", "--to", "0"], "nodes after the event: 0 is not in 1..=1024"),
        (&["--nodes", "3", "--to", "3"], "event: changes nothing"),
        (&["--nodes", "3"], "event: changes nothing"),
        (&["--nodes", "3", "--to", "2000"], "2000 are more than 1024"),
        (&["--nodes", "a,b,a", "--to", "2"], "nodes: a is given twice"),
        (&["--nodes", "a,b", "--add", "b"], "add: b is there already"),
        (&["--nodes", "a,b", "--drain", "x"], "drain: x is not one of the nodes"),
        (&["--nodes", "a,b", "--weight", "x=2"], "weights: x is not one of the nodes"),
        (&["--nodes", "a,b", "--weight", "a"], "--weight \"a\" is not NAME=W"),
        (&["--nodes", "a=x", "--to", "2"], "the weight is not a number in 0..=10000"),
        (&["--nodes", "3", "--to", "4", "--family", "crc"], "family: \"crc\" is unknown; there are modulo, ring"),
        (&["--nodes", "3", "--to", "4", "--sample", "0"], "--sample 0 is not in 1..="),
        (&["--nodes", "3", "--to", "4", "--keys", "/dev/null"], "/dev/null: keys: there is none"),
        (&["--nodes", "3", "--to", "4", "--keys", "/dev/zero"], "/dev/zero: key 1 is longer than 65536 bytes"),
        (&["--nodes", "3", "--to", "4", "--keys", "/nowhere"], "/nowhere: No such file"),
        (&["--nodes", "3", "--to", "4", "--epsilon", "x"], "--epsilon \"x\": "),
        (&["--nodes", "3", "--to", "4", "--view-part", "0"], "view_part: 0 is not in 1..=100"),
    ] {
        let refused = run(&[&["compare"], args].concat());
        assert_eq!(refused.code, 2, "{args:?}: {}", refused.stderr);
        assert!(refused.stderr.contains(expected), "{args:?}: {}", refused.stderr);
    }
}
