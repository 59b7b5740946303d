//! Moves of named slots.

use slotkeeper_core::domain::{Slot, SlotMove};

use super::*;
use crate::{PlanError, check_slot_move};

fn move_to(shard: usize, first: usize, last: usize) -> SlotMove {
    SlotMove { ranges: vec![range(first, last)], to: id(shard) }
}

#[test]
fn only_the_named_slots_move() {
    let cluster = Cluster::contiguous(&[1; 4]);
    let named = move_to(1, 4090, 8195);
    let body = crate::slot_move::plan(&cluster.input(), &named, &limits()).unwrap();
    assert_eq!(body.moved_slots().ranges(), [range(4090, 4095), range(8192, 8195)]);
    check_slot_move(&cluster.input(), &named, &limits(), &body).unwrap();
    for other in [move_to(1, 4089, 8195), move_to(1, 4091, 8195), move_to(3, 4090, 8195)] {
        check_slot_move(&cluster.input(), &other, &limits(), &body).unwrap_err();
    }
}

#[test]
fn move_respects_the_settings_of_both_shards() {
    let obstacles: [fn(&mut Cluster); 6] = [
        |cluster| cluster.drain(1),
        |cluster| cluster.shards[1].weight = weight(0),
        |cluster| cluster.shards[1].max_slots = Some(4097),
        |cluster| cluster.shards[0].min_slots = Some(4095),
        |cluster| _ = cluster.shards[0].pinned.insert(Slot::at(8)),
        |cluster| cluster.table.assign(range(8, 8), None).unwrap(),
    ];
    for (index, obstruct) in obstacles.iter().enumerate() {
        let mut cluster = Cluster::contiguous(&[1; 4]);
        obstruct(&mut cluster);
        let result = crate::slot_move::plan(&cluster.input(), &move_to(1, 7, 8), &limits());
        assert!(matches!(result, Err(PlanError::CannotMove { .. })), "obstacle {index}");
    }
}
