//! Details that reviewers depend on: the reason, irreversible actions and node addresses.

use slotkeeper_core::domain::{ActionKind, PlanState};
use slotkeeper_core::wire::plan::{ActionKindView, ActionView};

use super::*;
use crate::html::{Mode, Review};

/// Returns a plan that reassigns slots from shard-d without their keys. Slots from the other shards move with their
/// keys if `moves` is true, and without them otherwise.
fn lossy_plan(moves: bool) -> PlanView {
    let mut plan = plan();
    for action in &mut plan.body.actions {
        let ActionKind::MoveSlots { from, to, ranges } = action.kind.clone() else {
            unreachable!("the fixture has only moves")
        };
        if !moves || from.as_str() == "shard-d" {
            action.kind = ActionKind::AssignSlots { from: Some(from), to, ranges };
        }
    }
    let text = "877 slots are assigned without a move: a rollback does not undo that";
    plan.checks[1] = Check::ok(FindingCode::OneWay, text);
    PlanView::new(&plan, PlanStatus::proposed(&plan))
}

#[test]
fn every_view_says_that_a_plan_cannot_be_rolled_back() {
    let mut plan = plan();
    plan.checks[1] = Check::warn(FindingCode::NoRollback, "this plan is one-way and cannot be rolled back");
    let plan = &PlanView::new(&plan, PlanStatus::proposed(&plan));
    let screen = Screen {
        plan,
        cluster: "prod-eu",
        global_flags: Some(""),
        now: PROPOSED_AT,
        full: false,
        wide: false,
        stored: true,
        color: false,
    };
    for text in [screen.render(), screen.markdown()] {
        let text = text.replace('\n', " ");
        assert!(text.contains("rollback is refused") && !text.contains("rollback returns"), "{text}");
    }
    let html = Review::new(plan, None, Mode::Export).to_string();
    assert!(html.contains("<dt>Rollback</dt><dd>Not possible"), "{html}");
}

#[test]
fn lossy_plan_is_shown_as_irreversible() {
    let text = render(&lossy_plan(true), Format::Table, false);
    let moves = "  shard-d => shard-e   877   12230-13106\n";
    assert!(text.contains(moves) && text.contains("  shard-a -> shard-e   723 "), "{text}");
    assert!(text.contains("\n  => slots are reassigned without their keys\n"), "{text}");
    for has_moves in [true, false] {
        let text = render(&lossy_plan(has_moves), Format::Table, false).replace('\n', " ");
        assert!(!text.contains("returns") && text.contains("rollback is refused"), "{text}");
    }
}

#[test]
fn revert_is_suggested_only_for_reversible_plans() {
    let undo = "\nTo undo: slotkeeper --cluster prod-eu plan create --revert p-7q2m4xkz\n";
    for (mut plan, state, expected) in [
        (view(), PlanState::Done, true),
        (view(), PlanState::Aborted, true),
        (view(), PlanState::RolledBack, false),
        (lossy_plan(true), PlanState::Done, true),
        (lossy_plan(false), PlanState::Done, false),
    ] {
        plan.state = state;
        plan.started_at = Some(plan.created_at);
        let text = render(&plan, Format::Table, false);
        assert_eq!(text.ends_with(undo), expected, "{state:?}: {text}");
    }
}

#[test]
fn shards_and_nodes_are_shown_with_addresses() {
    let mut view = view();
    for (shard, port) in view.shards.iter_mut().zip(7001..) {
        shard.nodes = vec![format!("node-{}", shard.id).parse().unwrap(), format!("replica-{port}").parse().unwrap()];
        shard.addresses = [port, port + 100].map(|port| format!("10.0.0.1:{port}").parse().unwrap()).to_vec();
    }
    // Give one shard an address that is too long for its column. The output must omit it.
    view.shards[3].addresses[0] = format!("{}.example:7004", "d".repeat(50)).parse().unwrap();
    let (from, to) = ("node-shard-a".parse().unwrap(), "replica-7001".parse().unwrap());
    view.actions[0].kind = ActionKindView::Promote { shard: "shard-a".parse().unwrap(), from, to };
    let text = render(&view, Format::Table, false);
    for line in [
        "\nshard-a 10.0.0.1:7001          1    4000   3277   -723   new primary\n",
        "\nshard-d                        1    4154   3277   -877\n",
        "\n  shard-b 10.0.0.1:7002 -> shard-e 10.0.0.1:7005   980   4000-4979\n",
        "\n  shard-d -> shard-e 10.0.0.1:7005                 877   12230-13106\n",
        "\n  promote replica-7001 10.0.0.1:7101 in place of node-shard-a 10.0.0.1:7001\n",
    ] {
        assert!(text.contains(line), "{line}{text}");
    }
    let mut promotion = view.clone();
    promotion.actions.truncate(1);
    assert!(render(&promotion, Format::Table, false).contains("--drain-shard") && !text.contains("--drain-shard"));
}

#[test]
fn constant_lines_and_passed_checks_appear_only_on_request() {
    let mut view = view();
    view.checks.truncate(1);
    view.checks[0].code = FindingCode::MigrationMethod;
    let brief = render(&view, Format::Table, false);
    let full = render(&view, Format::Table, true);
    for text in ["keys are migrated", "CHECKS", "ok   migration-method", "4 sources", "Abort keeps", "plan reject"] {
        assert!(full.contains(text) && !brief.contains(text), "{text}:\n{brief}{full}");
    }
}

#[test]
fn reason_is_not_truncated() {
    let mut view = view();
    let words: Vec<String> = (0..60).map(|n| format!("word-{n}")).collect();
    view.intent.reason = words.join(" ");
    let text = render(&view, Format::Table, false);
    assert!(text.replace('\n', " ").contains(&format!(" reason: {} ", view.intent.reason)), "{text}");
}

#[test]
fn long_replica_action_list_is_truncated() {
    let mut view = view();
    let template = view.actions[0].clone();
    view.actions = (0..100)
        .map(|n| {
            let node = format!("replica-{n:03}").parse().unwrap();
            let kind = ActionKindView::SetReplicaOf { node, shard: "shard-a".parse().unwrap() };
            ActionView { kind, ..template.clone() }
        })
        .collect();
    let text = render(&view, Format::Table, false);
    assert!(text.contains("make replica-039 a") && !text.contains("replica-040"), "{text}");
    assert!(text.contains("\n  … and 60 more steps (--full lists all)\n"), "{text}");
    assert!(render(&view, Format::Table, true).contains("replica-099"));
}

#[test]
fn redis_ids_appear_only_in_the_wide_view() {
    let (old, new) = ("e5f88eb0".repeat(5), "b10ff9d9".repeat(5));
    let mut view = view();
    view.shards[0].id = old.parse().unwrap();
    view.shards[0].nodes = vec![old.parse().unwrap(), new.parse().unwrap()];
    view.shards[0].addresses = vec!["10.0.0.1:6379".parse().unwrap(), "10.0.0.2:6379".parse().unwrap()];
    view.moves[0].from = Some(old.parse().unwrap());
    view.intent.drain = vec![old.parse().unwrap()];
    view.changes = vec![format!("drain node {old}")];
    view.checks[1].message = format!("replica {new} is behind");
    let (shard, from, to) = (old.parse().unwrap(), old.parse().unwrap(), new.parse().unwrap());
    view.actions[0].kind = ActionKindView::Promote { shard, from, to };
    for full in [false, true] {
        let text = render(&view, Format::Table, full);
        assert!(text.contains("\n  promote 10.0.0.2:6379 in place of 10.0.0.1:6379\n"), "{text}");
        assert!(text.contains("\nchange: drain node 10.0.0.1:6379\n"), "{text}");
        assert!(!text.contains("e5f88eb0") && !text.contains("b10ff9d9"), "{text}");
    }
    assert_eq!(crate::screen::plan_title(&view), "add shard-e; drain 10.0.0.1:6379; promote 10.0.0.2:6379");
    let wide = render(&view, Format::Wide, false);
    assert!(wide.contains(&format!("promote {new} 10.0.0.2:6379 in place of {old} 10.0.0.1:6379\n")), "{wide}");
}

#[test]
fn planner_terms_appear_only_on_request() {
    let brief = render(&view(), Format::Table, false);
    assert!(brief.contains("  3276 of 16384 slots move (20.0%), the fewest possible\n"), "{brief}");
    for term in ["based on epoch 41, now 41: FRESH", "lower bound 3276: MINIMAL", "245 waves (bound 245)"] {
        assert!(render(&view(), Format::Table, true).contains(term), "{term}");
        assert!(render(&view(), Format::Wide, false).contains(term), "{term}");
    }
    for term in ["epoch", "FRESH", "MINIMAL", "wave", "bound"] {
        assert!(!brief.contains(term), "{term}: {brief}");
    }
}
