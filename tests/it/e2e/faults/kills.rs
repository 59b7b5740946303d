//! SIGKILL of a follower, the leader, and all members at once.

use super::*;
use crate::e2e::faults::registers::Registers;

#[tokio::test(flavor = "multi_thread")]
async fn repeated_crashes_neither_lose_nor_duplicate_writes() {
    let mut testbed = Testbed::start().await;
    let registers = Registers::start(&testbed, 4).await;
    registers.wait_for_writes(&testbed, 20).await;

    let (leader, _) = testbed.leader().await;
    let follower = (leader + 1) % 3;
    testbed.kill(follower);
    registers.wait_for_writes(&testbed, 20).await;
    testbed.restart(follower);
    testbed.member(follower).ready().await;

    for _ in 0..2 {
        let before = testbed.leader().await;
        testbed.kill(before.0);
        testbed.wait_for_new_leader(&testbed.running(), before).await;
        registers.wait_for_writes(&testbed, 20).await;
        testbed.restart(before.0);
        testbed.member(before.0).ready().await;
    }

    for _ in 0..2 {
        for index in 0..3 {
            testbed.kill(index);
        }
        for index in [1, 2, 0] {
            testbed.restart(index);
        }
        registers.wait_for_writes(&testbed, 20).await;
    }
    registers.finish(&testbed).await;
}
