//! Checks that drift hints name the affected node. `tests/it/cli/drift_hints.rs` checks that their commands parse.

use super::*;

/// Returns the `node` commands in a hint. Commands are enclosed in backticks.
fn commands(hint: &str) -> Vec<&str> {
    hint.split('`').filter(|part| part.starts_with("node ")).collect()
}

#[test]
fn hint_commands_contain_the_node_address() {
    const NEW: &str = "00000000000000000000000000000000000000aa";
    let mut dead = NodeOutputs::of(HEALTHY);
    dead.edit(&[P2, P3, R1, R2, R3], "21000@31000 master -", "21000@31000 master,fail -");
    assert_eq!(commands(&detect_drift(&dead, &[P1])[0].hint), ["node drain --lost 127.0.0.1:21000"]);

    let (topology, texts) = (topology(), NodeOutputs::of(HEALTHY));
    let mut survey = texts.survey(&topology, &[]);
    let other = survey.nodes[&id(P2)].report.clone();
    survey.nodes.get_mut(&id(R2)).unwrap().report = other;
    let moved = drift(&topology, &survey, &ExpectedChanges::default());
    let expected = ["node set 127.0.0.1:21011 --host HOST --port PORT", "node drain --lost 127.0.0.1:21011"];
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
