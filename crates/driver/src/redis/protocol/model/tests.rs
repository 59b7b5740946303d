//! Checks that the protocol satisfies the model's properties and that each deliberate flaw violates one.

use stateright::{Checker as _, Model as _};

use super::{Flaw, Move};

/// Explores all states and returns the names of the violated properties.
fn violations(model: Move) -> Vec<&'static str> {
    let checker = model.checker().spawn_bfs().join();
    let always = checker.model().properties().into_iter().filter(|p| p.expectation == stateright::Expectation::Always);
    always.map(|property| property.name).filter(|name| checker.discovery(name).is_some()).collect()
}

#[test]
fn crashes_lose_no_keys() {
    let checker = Move { writes: 3, crashes: 4, ..Move::default() }.checker().spawn_bfs().join();
    checker.assert_properties();
    assert!(checker.unique_state_count() > 5_000, "{} states only", checker.unique_state_count());
}

#[test]
fn rollback_by_new_leader_loses_no_keys() {
    let checker = Move { writes: 1, crashes: 1, aborts: true, ..Move::default() }.checker().spawn_bfs().join();
    checker.assert_properties();
}

#[test]
fn failover_loses_no_keys() {
    assert_eq!(violations(Move { writes: 1, crashes: 1, failovers: 1, ..Move::default() }), [""; 0]);
}

/// The failover can happen at any point: before or after the abort, and before or after the slot changes its owner.
#[test]
fn failover_with_rollback_loses_no_keys() {
    assert_eq!(violations(Move { writes: 1, crashes: 1, failovers: 1, aborts: true, ..Move::default() }), [""; 0]);
}

#[test]
fn trusting_a_promoted_replica_loses_writes() {
    let flaw = Flaw::TrustedReplica;
    let violations = violations(Move { flaw, writes: 1, crashes: 1, failovers: 1, ..Move::default() });
    assert!(violations.contains(&"acknowledged writes survive"), "{violations:?}");
}

#[test]
fn deleted_keys_stay_deleted_after_migrate_timeout() {
    let model = Move { writes: 1, deletes: 2, stalls: 2, ..Move::default() };
    assert_eq!(violations(model.clone()), [""; 0]);
    assert_eq!(violations(Move { crashes: 1, ..model }), [""; 0]);
}

#[test]
fn unguarded_migrate_timeout_restores_deleted_keys() {
    let violations = violations(Move { flaw: Flaw::NoGuard, deletes: 1, stalls: 1, ..Move::default() });
    assert!(
        violations.contains(&"reads return the latest value")
            && violations.contains(&"completion is reported correctly"),
        "{violations:?}"
    );
}

#[test]
fn finalising_before_the_source_is_empty_loses_the_key() {
    let violations = violations(Move { flaw: Flaw::EarlyFinalise, ..Move::default() });
    assert!(violations.contains(&"acknowledged writes survive"), "{violations:?}");
}

#[test]
fn release_before_claim_causes_redirect_loop() {
    let violations = violations(Move { flaw: Flaw::SourceFirst, ..Move::default() });
    assert!(violations.contains(&"every key is served"), "{violations:?}");
}

#[test]
fn closing_a_target_that_holds_keys_loses_them() {
    let violations = violations(Move { flaw: Flaw::DirtyAbort, writes: 1, aborts: true, ..Move::default() });
    assert!(
        violations.contains(&"acknowledged writes survive") || violations.contains(&"completion is reported correctly"),
        "{violations:?}"
    );
}

#[test]
fn unfenced_former_leader_loses_writes() {
    let violations = violations(Move { flaw: Flaw::NoFence, writes: 1, aborts: true, ..Move::default() });
    assert!(violations.contains(&"acknowledged writes survive"), "{violations:?}");
}

#[test]
fn former_primary_returns_with_the_only_copy() {
    let model = Move { interrupted_hand_over: true, crashes: 1, ..Move::default() };
    assert_eq!(violations(model.clone()), [""; 0]);
    model.clone().checker().spawn_bfs().join().assert_any_discovery("the migration completes");
    // After an abort, the former primary can still win the slot, but the keys must survive.
    assert!(!violations(Move { aborts: true, ..model }).contains(&"acknowledged writes survive"));
}

#[test]
fn claim_without_ownership_check_loses_keys() {
    let violations = violations(Move { flaw: Flaw::NoOwnershipCheck, interrupted_hand_over: true, ..Move::default() });
    assert!(violations.contains(&"acknowledged writes survive"), "{violations:?}");
}

/// The target hears of the source's failover between `SETSLOT NODE`, which it refuses, and `SETSLOT IMPORTING`.
#[test]
fn unchecked_owner_leaves_the_target_down() {
    let violations = violations(Move { flaw: Flaw::AssumedOwner, crashes: 1, failovers: 1, ..Move::default() });
    assert_eq!(violations, ["no migration waits for a node that stays down"]);
}
