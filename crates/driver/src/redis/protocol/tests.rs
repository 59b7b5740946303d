//! Tests the protocol's steps and obstacles.

use super::*;

type Node = &'static str;

fn state(me: Node, owner: Node, flag: Option<Flag<Node>>, keys: u64) -> SlotState<Node> {
    SlotState { me, owner: Some(owner).filter(|owner| !owner.is_empty()), flag, keys }
}

fn step(source: &SlotState<Node>, target: &SlotState<Node>) -> Result<SlotStep, Obstacle<Node>> {
    forward(&SlotPair { source, target, from: &["s", "s2"], to: &["t", "t2"] })
}

fn undo(source: &SlotState<Node>, target: &SlotState<Node>) -> Result<SlotStep, Obstacle<Node>> {
    back(&SlotPair { source, target, from: &["s", "s2"], to: &["t", "t2"] })
}

const TO_T: Option<Flag<Node>> = Some(Flag::Migrating("t"));
const FROM_S: Option<Flag<Node>> = Some(Flag::Importing("s"));

#[test]
fn migration_follows_the_standard_steps() {
    let (s, t) = (|flag, keys| state("s", "s", flag, keys), |flag, keys| state("t", "s", flag, keys));
    assert_eq!(step(&s(None, 3), &t(None, 0)), Ok(SlotStep::Import));
    assert_eq!(step(&s(None, 3), &t(FROM_S, 0)), Ok(SlotStep::Migrate));
    assert_eq!(step(&s(TO_T, 3), &t(FROM_S, 0)), Ok(SlotStep::MoveKeys));
    assert_eq!(step(&s(TO_T, 1), &t(FROM_S, 2)), Ok(SlotStep::MoveKeys));
    assert_eq!(step(&s(TO_T, 0), &t(FROM_S, 3)), Ok(SlotStep::Own));
    assert_eq!(step(&s(TO_T, 0), &state("t", "t", None, 3)), Ok(SlotStep::Release));
    assert_eq!(step(&state("s", "t", None, 0), &state("t", "t", None, 3)), Ok(SlotStep::Done));
}

#[test]
fn claim_requires_empty_source_and_both_flags() {
    let flags =
        [None, TO_T, FROM_S, Some(Flag::Migrating("x")), Some(Flag::Importing("x")), Some(Flag::Migrating("t2"))];
    for (source_flag, target_flag) in flags.iter().flat_map(|a| flags.iter().map(move |b| (a, b))) {
        for (owner, keys) in [("s", 0), ("s", 1), ("t", 0), ("t", 1), ("t2", 0), ("x", 0), ("", 0)] {
            let (s, t) = (state("s", owner, source_flag.clone(), keys), state("t", "s", target_flag.clone(), 5));
            if step(&s, &t) == Ok(SlotStep::Own) {
                assert!(keys == 0 && matches!(target_flag, Some(Flag::Importing("s"))), "{s:?} {t:?}");
                assert!(owner != "s" || *source_flag == TO_T, "{s:?} {t:?}");
            }
        }
    }
}

#[test]
fn source_releases_only_after_target_claims() {
    for keys in [0, 4] {
        for flag in [None, TO_T] {
            assert_ne!(step(&state("s", "s", flag, keys), &state("t", "s", FROM_S, 0)), Ok(SlotStep::Release));
        }
    }
}

#[test]
fn after_a_failover_flags_name_the_new_primary() {
    assert_eq!(
        step(&state("s2", "s2", None, 3), &state("t", "s", FROM_S, 1)),
        Ok(SlotStep::Import),
        "from the new primary"
    );
    for (owner, next) in [("s", SlotStep::Import), ("", SlotStep::Import), ("s2", SlotStep::Migrate)] {
        assert_eq!(step(&state("s2", "s2", None, 3), &state("t", owner, Some(Flag::Importing("s2")), 1)), Ok(next));
    }
    assert_eq!(step(&state("s", "s", TO_T, 3), &state("t2", "s", None, 1)), Ok(SlotStep::Import));
    assert_eq!(
        step(&state("s", "s", TO_T, 3), &state("t2", "s", FROM_S, 1)),
        Ok(SlotStep::Migrate),
        "to the new primary"
    );
    assert_eq!(step(&state("s", "t", None, 0), &state("t2", "t", None, 1)), Ok(SlotStep::Import), "the owner died");
    assert_eq!(step(&state("s", "t", None, 0), &state("t2", "t", FROM_S, 1)), Ok(SlotStep::Own));
}

#[test]
fn double_claim_moves_keys_before_release() {
    let owner = state("t", "t", None, 9);
    assert_eq!(step(&state("s2", "s2", None, 1), &owner), Ok(SlotStep::Migrate));
    assert_eq!(step(&state("s2", "s2", None, 0), &owner), Ok(SlotStep::Migrate), "the source can still accept keys");
    assert_eq!(step(&state("s2", "s2", TO_T, 1), &owner), Ok(SlotStep::MoveKeys));
    assert_eq!(step(&state("s2", "s2", TO_T, 0), &owner), Ok(SlotStep::Release));
}

#[test]
fn flags_are_cleared_after_hand_over() {
    let owner = state("t", "t", None, 9);
    assert_eq!(step(&state("s", "t", TO_T, 0), &owner), Ok(SlotStep::Release));
    assert_eq!(
        step(&state("s", "t", Some(Flag::Importing("t")), 0), &owner),
        Ok(SlotStep::CloseSource),
        "NODE would not clear the flag"
    );
    assert_eq!(step(&state("s", "t", None, 0), &state("t", "t", FROM_S, 9)), Ok(SlotStep::CloseTarget));
}

/// Redis 7.0.15 kept a stale `MIGRATING` flag after a source was killed just before the slot changed its owner and was
/// then restarted.
#[test]
fn stale_migrating_flag_is_cleared() {
    let (owner, left_over) = (state("s", "s", None, 7), Some(Flag::Migrating("s")));
    for keys in [0, 2] {
        assert_eq!(undo(&owner, &state("t", "s", left_over.clone(), keys)), Ok(SlotStep::CloseTarget));
        assert_eq!(
            step(&owner, &state("t", "s", left_over.clone(), keys)),
            Ok(SlotStep::CloseTarget),
            "also when migrating to that node again"
        );
    }
    assert!(undo(&owner, &state("t", "s", Some(Flag::Migrating("x")), 0)).is_err(), "another tool's flag");
}

#[test]
fn external_changes_are_obstacles() {
    let (node, keys) = ("s", 2);
    assert_eq!(step(&state("s", "t", None, 2), &state("t", "t", None, 9)), Err(Obstacle::Stray { node, keys }));
    assert_eq!(step(&state("s", "t", None, 2), &state("t", "s", FROM_S, 9)), Err(Obstacle::Stray { node, keys }));
    let flag = Flag::Migrating("x");
    let open = Obstacle::OpenElsewhere { node, flag: flag.clone() };
    assert_eq!(open.to_string(), "s is migrating the slot to x");
    for (target, keys) in [(FROM_S, 0), (None, 0), (None, 3)] {
        assert_eq!(step(&state("s", "s", Some(flag.clone()), 2), &state("t", "s", target, keys)), Err(open.clone()));
    }
    let flag = Flag::Importing("x");
    let open = Obstacle::OpenElsewhere { node: "t", flag: flag.clone() };
    assert_eq!(step(&state("s", "s", None, 2), &state("t", "s", Some(flag), 0)), Err(open));
    let owned = Obstacle::OwnedElsewhere { node, owner: "x" };
    assert_eq!(step(&state("s", "x", None, 0), &state("t", "s", None, 0)), Err(owned));
    let owned = Obstacle::OwnedElsewhere { node: "t", owner: "x" };
    assert_eq!(step(&state("s", "s", None, 0), &state("t", "x", None, 0)), Err(owned));
    assert_eq!(step(&state("s", "", None, 0), &state("t", "", None, 0)), Err(Obstacle::Unowned { node }));
}

#[test]
fn rollback_returns_all_keys() {
    let (s, t) = (|flag| state("s", "s", flag, 1), |flag, keys| state("t", "s", flag, keys));
    assert_eq!(undo(&s(TO_T), &t(FROM_S, 2)), Ok(SlotStep::CloseSource));
    assert_eq!(undo(&s(None), &t(FROM_S, 2)), Ok(SlotStep::MoveKeys));
    assert_eq!(undo(&s(None), &t(FROM_S, 0)), Ok(SlotStep::CloseTarget));
    assert_eq!(undo(&s(None), &t(None, 2)), Ok(SlotStep::Import), "the target has keys but no flag");
    assert_eq!(undo(&s(None), &t(None, 0)), Ok(SlotStep::Done));
    let new = state("s2", "s2", None, 1);
    assert_eq!(undo(&new, &t(FROM_S, 2)), Ok(SlotStep::Import), "the target names a failed owner");
    assert_eq!(undo(&new, &state("t", "s2", Some(Flag::Importing("s2")), 2)), Ok(SlotStep::MoveKeys));
    assert!(undo(&state("s", "x", None, 0), &t(FROM_S, 0)).is_err());
    let flag = Flag::Migrating("x");
    assert_eq!(undo(&s(Some(flag.clone())), &t(None, 0)), Err(Obstacle::OpenElsewhere { node: "s", flag }));
}

/// Each node names the other as the owner. This happens if a rollback returns the slot to the source, which then loses
/// that change in a power failure or a failover.
#[test]
fn mutually_released_slot_goes_to_the_key_holder() {
    let mode = |source: &SlotState<Node>, target: &SlotState<Node>| {
        SlotPair { source, target, from: &["s", "s2"], to: &["t", "t2"] }.rollback_mode()
    };
    let reverse = |source: &SlotState<Node>, target: &SlotState<Node>| {
        forward(&SlotPair { source: target, target: source, from: &["t", "t2"], to: &["s", "s2"] })
    };
    let (released, from_t) = (state("t", "s", None, 0), Some(Flag::Importing("t")));
    for keys in [0, 3] {
        let claimed = state("s", "t", from_t.clone(), keys);
        assert_eq!((mode(&claimed, &released), reverse(&claimed, &released)), (Mode::Reverse, Ok(SlotStep::Own)));
    }
    let promoted = state("s2", "t", None, 3);
    assert_eq!((mode(&promoted, &released), reverse(&promoted, &released)), (Mode::Reverse, Ok(SlotStep::Import)));
    let imports = state("s2", "t", from_t, 3);
    assert_eq!((mode(&imports, &released), reverse(&imports, &released)), (Mode::Reverse, Ok(SlotStep::Own)));
    for owner in ["s", "s2"] {
        assert_eq!(undo(&state(owner, owner, None, 3), &released), Ok(SlotStep::Done));
    }
    // In a forward migration, the same state arises if the target's promoted replica does not know that its shard took
    // the slot.
    for (flag, next) in [(None, SlotStep::Import), (FROM_S, SlotStep::Own)] {
        let (source, target) = (state("s", "t", None, 0), state("t2", "s", flag, 3));
        assert_eq!((mode(&source, &target), step(&source, &target)), (Mode::Forward, Ok(next)));
    }
    assert_eq!(mode(&state("s", "t", None, 0), &state("t", "t", None, 3)), Mode::Reverse);
    assert_eq!(mode(&state("s", "s", TO_T, 1), &state("t", "s", FROM_S, 3)), Mode::ReturnKeys);
}

#[test]
fn slot_owned_by_third_node_is_closed_on_both() {
    let leave = |source: &SlotState<Node>, target: &SlotState<Node>| {
        abandon(&SlotPair { source, target, from: &["s", "s2"], to: &["t", "t2"] })
    };
    for owner in ["x", ""] {
        let (s, t) = (|flag, keys| state("s", owner, flag, keys), |flag, keys| state("t", owner, flag, keys));
        assert_eq!(leave(&s(TO_T, 2), &t(FROM_S, 0)), Ok(SlotStep::CloseSource));
        assert_eq!(leave(&s(None, 2), &t(FROM_S, 0)), Ok(SlotStep::CloseTarget));
        assert_eq!(leave(&s(None, 2), &t(None, 1)), Ok(SlotStep::Done));
        // An importing target ignores gossip, so it still names the source as the owner. Its flag is cleared anyway.
        assert_eq!(leave(&s(None, 0), &state("t", "s", FROM_S, 0)), Ok(SlotStep::CloseTarget));
        assert!(leave(&s(None, 0), &state("t", "s", None, 0)).is_err(), "gossip is still pending");
        assert!(leave(&s(None, 0), &t(FROM_S, 1)).is_err(), "closing would hide keys");
        assert!(leave(&s(None, 0), &t(Some(Flag::Importing("x")), 0)).is_err(), "another tool's flag");
        assert!(leave(&s(Some(Flag::Migrating("x")), 0), &t(None, 0)).is_err(), "another tool's flag");
        assert!(leave(&s(None, 0), &state("t", "t", None, 0)).is_err());
        // A source that is importing for a rollback also has its flag cleared, unless it holds keys.
        let back = |keys| state("s", "t", Some(Flag::Importing("t")), keys);
        assert_eq!(leave(&back(0), &t(None, 0)), Ok(SlotStep::CloseSource));
        assert_eq!(leave(&back(1), &t(None, 0)), Err(Obstacle::Imported { node: "s", keys: 1 }));
    }
    assert!(leave(&state("s", "s", None, 0), &state("t", "s", None, 0)).is_err(), "the source owns the slot");
    assert!(leave(&state("s", "t2", None, 0), &state("t", "x", None, 0)).is_err());
}
