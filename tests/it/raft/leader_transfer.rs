//! Leadership transfer to a stopped member.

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
