//! Runs one `Healer` task for each cluster, while this member is the leader.
//!
//! This file starts and stops those tasks as clusters are created and deleted. It also reports the members of the group
//! that have fallen silent.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::ClusterId;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::while_leader::run_while_leader;
use crate::controller::{Caller, Controller, Healer, Membership, Op};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A restart of a member takes less than this.
const MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Reports and heals problems while this member is the leader, until `stop` becomes true or its sender is dropped.
#[must_use = "the handle is awaited at shutdown"]
pub fn heal(controller: Controller, mut stop: watch::Receiver<bool>) -> JoinHandle<()> {
    tokio::spawn(async move {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            // The last argument is a callback for changes of leadership, which is not needed here.
            () = run_while_leader(&controller, |term| run_term(&controller, term), || ()) => {}
        }
    })
}

/// Keeps one healer running for each cluster, and replaces one that has ended. When the Raft term ends, this future is
/// dropped, and its `JoinSet` aborts all healers.
async fn run_term(controller: &Controller, term: u64) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<ClusterId, AbortHandle>::new();
    let elected = Instant::now();
    loop {
        report_silent_members(controller, term, elected.elapsed()).await;
        let clusters = controller.clusters();
        running.retain(|id, task| {
            // The cluster was deleted. One that is created again under the same name has a new ID, and gets a new
            // healer.
            if clusters.iter().all(|cluster| cluster.id != *id) {
                task.abort();
            }
            !task.is_finished()
        });
        for cluster in clusters {
            running.entry(cluster.id.clone()).or_insert_with(|| {
                let healer = Healer::new(controller.clone(), cluster.name.clone(), term);
                tasks.spawn(healer.run())
            });
        }
        // A `JoinSet` keeps each finished task until it is joined.
        while tasks.try_join_next().is_some() {}
        sleep(SCAN_INTERVAL).await;
    }
}

/// Commits a change of the members that have not replied for a long time. `led_for` is the age of this term.
async fn report_silent_members(controller: &Controller, term: u64, led_for: Duration) {
    let recorded = controller.member_admin().list_silent();
    let diverged = controller.member_admin().list_diverged();
    let mut silent = BTreeMap::new();
    for member in controller.member_admin().list().await {
        let is_silent = match member.last_contact_ms {
            Some(silent_ms) => Duration::from_millis(silent_ms) >= MEMBER_GRACE_PERIOD,
            None => recorded.contains_key(&member.id) || led_for >= MEMBER_GRACE_PERIOD,
        };
        // Such a member has had its own message, and starting it again would not help.
        let has_stopped = diverged.get(&member.id).is_some_and(|divergence| divergence.is_minority);
        if is_silent && member.standing == Membership::Voter && !member.leader && !has_stopped {
            silent.insert(member.id, member.address);
        }
    }
    if silent == recorded {
        return;
    }
    let op = Op::ReportMembers { silent: silent.into_iter().collect() };
    if let Err(error) = controller.submit_in(term, &Caller::system("healing"), op).await {
        debug!(%error, "could not record the silent members; retrying");
    }
}
