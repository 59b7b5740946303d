//! Checks that the commands in drift hints are valid.

use clap::Subcommand as _;
use slotkeeper_cli::Command;

use super::*;

/// Extracts the slotkeeper commands from a hint and asserts that they parse. A command ends at a backtick.
fn commands(hint: &str) -> Vec<String> {
    let program = Command::augment_subcommands(clap::Command::new("slotkeeper"));
    let mut found = Vec::new();
    for part in hint.split('`') {
        let words: Vec<&str> = part.split_whitespace().collect();
        let is_command = |pair: &[&str]| {
            let group = program.find_subcommand(pair[0]);
            group.is_some_and(|group| group.find_subcommand(pair[1]).is_some())
        };
        let Some(at) = words.windows(2).position(is_command) else { continue };
        let command = words[at..].join(" ");
        // Replace the hint's `PORT` placeholder with a number, so that the command parses.
        let command_line = format!("slotkeeper {}", command.replace("PORT", "7000"));
        let result = program.clone().try_get_matches_from(command_line.split(' '));
        assert!(result.is_ok(), "{hint}: {}", result.unwrap_err());
        found.push(command);
    }
    found
}

#[test]
fn hint_commands_parse_and_state_the_database_limit() {
    let kinds = [
        DriftKind::ClusterDown,
        DriftKind::MarkedFailed,
        DriftKind::StaleAddress,
        DriftKind::Uncovered,
        DriftKind::TwoOwners,
        DriftKind::ForeignClaim,
        DriftKind::OpenSlot,
        DriftKind::Unreachable,
        DriftKind::OtherNode,
        DriftKind::Failover,
        DriftKind::ReplicaElsewhere,
        DriftKind::UnknownNode,
        DriftKind::MissingNode,
        DriftKind::Disagreement,
        DriftKind::OpenAtReplica,
    ];
    let texts = kinds.into_iter().flat_map(|kind| [hints::for_kind(kind), hints::for_lost_owner(kind)]);
    let texts = texts.chain([
        hints::REASSIGN,
        hints::CLOSE_AND_IMPORT,
        hints::UNREACHABLE_OWNER,
        hints::RESHARD_UNKNOWN_NODE,
        hints::START_UNKNOWN_NODE,
    ]);
    let texts = texts.chain([hints::DEPARTED, hints::RESET, hints::REATTACH, hints::FORGET]);
    let texts: Vec<&str> = texts.collect();
    for text in texts.iter().filter(|text| text.contains("--cluster fix") || text.contains("--cluster reshard")) {
        assert!(text.contains("only database 0"), "{text}");
    }
    let parsed: BTreeSet<String> = texts.into_iter().flat_map(commands).collect();
    assert!(parsed.contains("plan create --repair") && parsed.contains("cluster import --replace --seed HOST:PORT"));
}

#[test]
fn hint_commands_contain_the_node_address() {
    const NEW: &str = "00000000000000000000000000000000000000aa";
    let mut dead = NodeOutputs::of(HEALTHY);
    dead.edit(&[P2, P3], "21000@31000 master -", "21000@31000 master,fail -");
    assert_eq!(commands(&detect_drift(&dead, &[P1])[0].hint), ["node drain --lost 127.0.0.1:21000"]);

    let (topology, texts) = (topology(), NodeOutputs::of(HEALTHY));
    let mut survey = texts.survey(&topology, &[]);
    let other = survey.nodes[&id(P2)].report.clone();
    survey.nodes.get_mut(&id(R2)).unwrap().report = other;
    let moved = drift(&topology, &survey, &ExpectedChanges::default());
    let expected = [
        "node set 127.0.0.1:21011 --host HOST --port PORT",
        "node drain --lost 127.0.0.1:21011",
        "node remove 127.0.0.1:21011",
    ];
    assert_eq!(commands(&moved[0].hint), expected);

    let mut forgotten = NodeOutputs::of(HEALTHY);
    let text = forgotten.0.get_mut(P3).unwrap();
    *text = text.lines().filter(|line| !line.starts_with(R1)).collect::<Vec<_>>().join("\n");
    let expected = ["node remove 127.0.0.1:21010", "node add 127.0.0.1:21010"];
    assert_eq!(commands(&detect_drift(&forgotten, &[])[0].hint), expected);

    let mut with_unknown = NodeOutputs::of(HEALTHY);
    let line = format!("\n{NEW} 127.0.0.1:21099@31099 master - 0 0 0 connected");
    with_unknown.0.get_mut(P1).unwrap().push_str(&line);
    assert_eq!(commands(&detect_drift(&with_unknown, &[])[0].hint), ["node add 127.0.0.1:21099"]);
}
