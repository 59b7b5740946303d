//! The choice of remedies.

use super::*;

#[test]
fn remedy_names_the_affected_node() {
    const NEW: &str = "00000000000000000000000000000000000000aa";
    let mut dead = NodeOutputs::of(HEALTHY);
    dead.edit(&[P2, P3, R1, R2, R3], "21000@31000 master -", "21000@31000 master,fail -");
    assert_eq!(detect_drift(&dead, &[P1])[0].remedy, give_up(21000));

    let (topology, texts) = (topology(), NodeOutputs::of(HEALTHY));
    let mut survey = texts.survey(&topology, &[]);
    let other = survey.nodes[&id(P2)].report.clone();
    survey.nodes.get_mut(&id(R2)).unwrap().report = other;
    let moved = drift(&topology, &survey, &ExpectedChanges::default());

    assert_eq!(moved[0].remedy, Remedy::GiveUp { nodes: vec![at(21011)], may_have_moved: true });

    let mut forgotten = NodeOutputs::of(HEALTHY);
    let text = forgotten.0.get_mut(P3).unwrap();
    *text = text.lines().filter(|line| !line.starts_with(R1)).collect::<Vec<_>>().join("\n");
    assert_eq!(find_unmet(&topology, &forgotten.survey(&topology, &[])), [(&id(R1), vec![&id(P3)])].into());
    assert_eq!(detect_drift(&forgotten, &[])[0].remedy, Remedy::Repair);

    let mut with_unknown = NodeOutputs::of(HEALTHY);
    let line = format!("\n{NEW} 127.0.0.1:21099@31099 master - 0 0 0 connected");
    with_unknown.0.get_mut(P1).unwrap().push_str(&line);
    assert_eq!(detect_drift(&with_unknown, &[])[0].remedy, Remedy::Import(at(21000)));
}

#[test]
fn dead_primary_comes_before_a_repair_and_spares_nodes_in_maintenance() {
    let (topology, mut texts) = (topology(), NodeOutputs::of(HEALTHY));
    texts.edit(&[P2, P3, R1, R3], "21000@31000 master -", "21000@31000 master,fail -");
    texts.edit(&[P2, P3, R1, R3], "21011@31011 slave ", "21011@31011 slave,fail ");
    texts.edit(&[P2], "5461-10922", &format!("5461-10922 [5461->-{P3}]"));
    let expected_changes = ExpectedChanges { stopped: [id(R2)].into(), ..ExpectedChanges::default() };
    let found = drift(&topology, &texts.survey(&topology, &[P1, R2]), &expected_changes);
    let open = found.iter().find(|drift| drift.kind == DriftKind::OpenSlot).unwrap();
    assert_eq!(open.remedy, give_up(21000));
}
