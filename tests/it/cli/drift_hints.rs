//! Checks that the commands in drift hints are valid.

use std::collections::BTreeSet;

use clap::Subcommand as _;
use slotkeeper_cli::Command;
use slotkeeper_core::domain::DriftKind;
use slotkeeper_driver::drift::hints;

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
    let texts = DriftKind::ALL.into_iter().map(hints::for_kind);
    let texts = texts.chain([
        hints::REASSIGN,
        hints::NO_WITNESS,
        hints::UNREACHABLE_OWNER,
        hints::RESHARD_UNKNOWN_NODE,
        hints::START_UNKNOWN_NODE,
    ]);
    let texts = texts.chain([hints::DEPARTED, hints::RESET, hints::REATTACH, hints::FORGET]);
    let texts: Vec<&str> = texts.collect();
    for text in texts.iter().filter(|text| text.contains("--cluster fix") || text.contains("--cluster reshard")) {
        assert!(text.contains("only database 0"), "{text}");
    }
    let with_address: Vec<String> = texts.iter().map(|text| text.replace(hints::NODE, "127.0.0.1:21000")).collect();
    let texts = texts.into_iter().chain(with_address.iter().map(String::as_str));
    let parsed: BTreeSet<String> = texts.flat_map(commands).collect();
    for command in [
        "node add 127.0.0.1:21000",
        "node drain --lost 127.0.0.1:21000",
        "node remove 127.0.0.1:21000",
        "node set 127.0.0.1:21000 --host HOST --port PORT",
    ] {
        assert!(parsed.contains(command), "{command}: {parsed:?}");
    }
    assert!(parsed.contains("plan create --repair") && parsed.contains("cluster import --replace --seed HOST:PORT"));
}
