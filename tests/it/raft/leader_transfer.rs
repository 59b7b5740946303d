//! Leadership transfers during which a member is stopped.

use std::time::Duration;

use slotkeeper::raft::{GroupChange, GroupError, RaftError, Tuning};
use tokio::time::sleep;

use super::simulated::Group;
use super::{create, eventually, fast_tuning, must_submit};

#[tokio::test(start_paused = true)]
async fn failed_transfer_steps_down_and_elects_a_new_leader() {
    let mut group = Group::start(3, 1, fast_tuning()).await;
    let to = group.follower().raft.status().id;
    group.members.remove(usize::try_from(to).unwrap() - 1).stop().await;

    let old = &group.leading().unwrap().raft;
    let term = old.status().term;
    old.transfer_leader(to).await.unwrap();
    // The member steps down immediately, because it may not learn of a new leader in time.
    assert_eq!(*old.leading().borrow(), None);
    must_submit(old, &create("after")).await;
    eventually("a leader in a later term", || async {
        group.members.iter().any(|member| member.raft.leading().borrow().is_some_and(|now| now > term))
    })
    .await;
    group.stop().await;
}

#[tokio::test(start_paused = true)]
async fn transfer_fails_if_the_leader_stops_before_its_successor_is_elected() {
    let group = Group::start(3, 1, Tuning::default()).await;
    group.wait_for_same_state().await;
    // The next heartbeat shows the leader that the successor has caught up.
    sleep(Duration::from_secs(1)).await;
    let leader = group.leading().unwrap();
    let successor = group.follower();
    group.network.disconnect(successor);

    let transfer = GroupChange::Transfer { to: successor.raft.status().id, or_another: false };
    let stop_leader = async {
        sleep(Duration::from_millis(50)).await;
        assert_eq!(*leader.raft.leading().borrow(), None, "the transfer must have started");
        leader.stop().await;
    };
    let (result, ()) = tokio::join!(leader.raft.change_group(transfer), stop_leader);

    assert_eq!(*successor.raft.leading().borrow(), None);
    assert!(matches!(result, Err(GroupError::Raft(RaftError::Fatal(_)))), "{result:?}");
    group.stop().await;
}
