//! Kills the controller, source and target at each crash point. All cases share one cluster to save setup time.

use serde_json::json;

use super::fixture::{CrashFixture, Victim};
use super::load::DataSize;
use super::report::{Case, select_cases};
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;

/// The point in a migration at which a process is killed.
pub trait CrashPoint {
    /// The driver failpoint at which the controller waits.
    fn failpoint(&self) -> &'static str;

    fn name(&self) -> String {
        self.failpoint().to_owned()
    }

    /// Stalls or resumes the migration inside the servers.
    fn set_stalled(&self, _cluster: &Cluster, _on: bool) {}

    /// Returns whether the servers have reached the required state.
    fn is_reached(&self, _cluster: &Cluster) -> bool {
        true
    }
}

/// For each point, adds a server, moves more slots to it and drains it, so that it is first the only target and then
/// the only source. Calls `check` after each rollout.
pub async fn run_matrix(
    server: &str,
    size: DataSize,
    options: &Options,
    crash_points: Vec<impl CrashPoint>,
    check: impl Fn(&Cluster),
) {
    let (total, crash_points) = select_cases(crash_points);
    if crash_points.is_empty() {
        return;
    }
    let mut fixture = CrashFixture::new(size, options, None).await;
    for (number, point) in crash_points {
        let node = fixture.new_server();
        let new = fixture.cluster.servers.len() - 1;
        let id = fixture.cluster.servers[new].id();
        let goal = json!({"max_moves": 400});
        for (victim, request) in [
            (Victim::Controller, json!({"add": [node], "rebalance": goal})),
            (Victim::Target, json!({"rebalance": goal})),
            (Victim::Source, json!({"drain": [id], "keep": true})),
        ] {
            let case = Case::new(format!("{server}: {victim:?} killed {}", point.name()), size, number, total);
            fixture.arm_failpoint(point.failpoint()).await;
            point.set_stalled(&fixture.cluster, true);
            let plan = fixture.start(request).await;
            let (is_ready, resume) =
                (|cluster: &Cluster| point.is_reached(cluster), |cluster: &Cluster| point.set_stalled(cluster, false));
            fixture.crash_when(victim, new, is_ready, resume).await;
            fixture.wait_for_success(&plan).await;
            check(&fixture.cluster);
            case.pass(fixture.verify_and_continue().await);
        }
        fixture.remove(new).await;
    }
    fixture.finish().await;
}
