//! What to do about drift names commands that can be typed as they stand.

use clap::Subcommand as _;

use super::*;
use crate::cli::Command;

/// The commands of this program in an advice, each up to the next mark. It takes them all.
fn commands(advice: &str) -> Vec<String> {
    let program = Command::augment_subcommands(clap::Command::new("slotkeeper"));
    let mut found = Vec::new();
    for part in advice.split([',', ';', '(', ')']).flat_map(|part| part.split(": ")) {
        let words: Vec<&str> = part.split_whitespace().collect();
        let begins = |pair: &[&str]| {
            let group = program.find_subcommand(pair[0]);
            group.is_some_and(|group| group.find_subcommand(pair[1]).is_some())
        };
        let Some(at) = words.windows(2).position(begins) else { continue };
        let command = words[at..].join(" ");
        // What only a person knows.
        let typed = format!("slotkeeper {}", command.replace("PORT", "7000"));
        let taken = program.clone().try_get_matches_from(typed.split(' '));
        assert!(taken.is_ok(), "{advice}: {}", taken.unwrap_err());
        found.push(command);
    }
    found
}

#[test]
fn every_command_is_one_that_the_program_takes() {
    let kinds = [
        DriftKind::ClusterDown,
        DriftKind::MarkedFailed,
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
    let texts = kinds.into_iter().flat_map(|kind| [kind.advice(), kind.advice_without_owner()]);
    let texts = texts.chain([kind::ANEW, kind::ADOPT_CLOSED, kind::UNHEARD, RESHARD_STRANGER, START_STRANGER]);
    let texts = texts.chain([kind::ASTRAY, kind::RESET]);
    let told: BTreeSet<String> = texts.flat_map(commands).collect();
    assert!(told.contains("plan create --repair") && told.contains("cluster import --replace --seed HOST:PORT"));
}

#[test]
fn commands_about_a_node_name_it() {
    const NEW: &str = "00000000000000000000000000000000000000aa";
    let mut dead = Texts::of(HEALTHY);
    dead.edit(&[P2, P3], "21000@31000 master -", "21000@31000 master,fail -");
    assert_eq!(commands(&all_found(&dead, &[P1])[0].advice), ["node drain --lost 127.0.0.1:21000"]);

    let (topology, texts) = (topology(), Texts::of(HEALTHY));
    let mut survey = texts.survey(&topology, &[]);
    let other = survey.nodes[&id(P2)].answer.clone();
    survey.nodes.get_mut(&id(R2)).unwrap().answer = other;
    let moved = drift(&topology, &survey, &Settled::default());
    let expected = [
        "node set 127.0.0.1:21011 --host HOST --port PORT",
        "node drain --lost 127.0.0.1:21011",
        "node remove 127.0.0.1:21011",
    ];
    assert_eq!(commands(&moved[0].advice), expected);

    let mut forgotten = Texts::of(HEALTHY);
    let text = forgotten.0.get_mut(P3).unwrap();
    *text = text.lines().filter(|line| !line.starts_with(R1)).collect::<Vec<_>>().join("\n");
    let expected = ["node remove 127.0.0.1:21010", "node add 127.0.0.1:21010"];
    assert_eq!(commands(&all_found(&forgotten, &[])[0].advice), expected);

    let mut strange = Texts::of(HEALTHY);
    let line = format!("\n{NEW} 127.0.0.1:21099@31099 master - 0 0 0 connected");
    strange.0.get_mut(P1).unwrap().push_str(&line);
    assert_eq!(commands(&all_found(&strange, &[])[0].advice), ["node add 127.0.0.1:21099"]);
}
