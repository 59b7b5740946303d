//! Disk syncs that take longer than the minimum election timeout.

use super::*;
use crate::e2e::disk::build_shim;
use crate::e2e::faults::registers::Registers;

/// Starts three members with `disk_shim.c` loaded. Each control file in `disks` is named after its member ID.
pub(super) async fn start_with_disk_shim(disks: &TempDir) -> Testbed {
    let env = [
        ("LD_PRELOAD", build_shim(disks.path()).display().to_string()),
        ("DISK_SHIM_FILE", disks.path().join("{id}").display().to_string()),
        ("DISK_SHIM_UNDER", "/".to_owned()),
    ];
    let env = env.map(|(name, value)| (name.to_owned(), value)).to_vec();
    Testbed::with(3, None, env).await
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_disks_do_not_disrupt_the_leader() {
    let disks = tempfile::tempdir().unwrap();
    let control_file = |id: usize| disks.path().join(id.to_string());
    let testbed = start_with_disk_shim(&disks).await;
    let registers = Registers::start(&testbed, 3).await;
    registers.wait_for_writes(&testbed, 5).await;
    let before = testbed.leader().await;
    let ids = |indexes: &[usize]| indexes.iter().map(|index| index + 1).collect::<Vec<_>>();
    for slow in [ids(&[before.0]), ids(&[0, 1, 2])] {
        testbed.note(format!("the disks of {slow:?} are slow"));
        for &id in &slow {
            std::fs::write(control_file(id), "slow").unwrap();
        }
        registers.wait_for_writes(&testbed, 10).await;
        for &id in &slow {
            let syncs = std::fs::read(control_file(id).with_extension("calls")).unwrap().len();
            assert!(syncs > 0, "the disk of {id} was not used");
        }
    }
    testbed.assert_stable_leader(before, 2, "slow disks").await;
    (1..=3).for_each(|id| std::fs::write(control_file(id), "").unwrap());
    registers.finish(&testbed).await;
}

/// Elections are slow too, because a voter responds only after syncing its vote.
#[tokio::test(flavor = "multi_thread")]
async fn election_succeeds_when_all_disks_are_slow() {
    let disks = tempfile::tempdir().unwrap();
    let control_file = |id: usize| disks.path().join(id.to_string());
    let mut testbed = start_with_disk_shim(&disks).await;
    let registers = Registers::start(&testbed, 3).await;
    registers.wait_for_writes(&testbed, 5).await;
    let before = testbed.leader().await;
    testbed.note("all disks are slow");
    (1..=3).for_each(|id| std::fs::write(control_file(id), "slow").unwrap());
    registers.wait_for_writes(&testbed, 3).await;
    testbed.kill(before.0);
    testbed.wait_for_new_leader(&[(before.0 + 1) % 3, (before.0 + 2) % 3], before).await;
    registers.wait_for_writes(&testbed, 3).await;
    (1..=3).for_each(|id| std::fs::write(control_file(id), "").unwrap());
    testbed.restart(before.0);
    testbed.member(before.0).ready().await;
    registers.finish(&testbed).await;
}
