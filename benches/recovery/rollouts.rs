//! Measures how quickly a rollout resumes after a leader crash or reports an unresponsive server.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use slotkeeper_client::{Client as Sdk, PlanHandle, Steer};
use slotkeeper_core::domain::{ClusterName, Weight};
use slotkeeper_core::wire::{
    ApprovalRequest, ClusterPatch, LimitsPatch, PlanRequest, PolicyPatch, ReasonRequest, SteerRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::group::Group;
use super::process::{Process, eventually, free_port};

/// At this rate, a new leader starts its first 16-slot action after 80 ms and the rollout takes about 30 s.
const SLOTS_PER_SECOND: u32 = 200;

/// Measures the time from killing the leader to the first progress under its successor. Reads are linearizable, so the
/// first response includes all commits of the old leader and any later change comes from the new one.
pub async fn resume_times(group: &mut Group, rounds: usize) -> Vec<Duration> {
    let plan = begin(&group.sdk(0)).await;
    let mut latencies = Vec::new();
    for _ in 0..rounds {
        let leader = group.leader().await;
        group.processes[leader].kill_9();
        let killed = Instant::now();
        let mut before = None;
        eventually("action of the next leader", async || {
            let now = plan.rollout().await.ok()?.progress;
            (*before.get_or_insert(now) != now).then_some(())
        })
        .await;
        latencies.push(killed.elapsed());
        group.restore(leader).await;
    }
    plan.steer(Steer::Abort, &SteerRequest::default()).await.expect("abort the rollout");
    latencies
}

/// Measures the time from pausing a Redis server until the rollout reports a cause. Each round uses a new controller
/// and three new servers. Returns no samples if redis-server is not installed.
pub async fn stall_report_times(data_dir: &Path, rounds: usize) -> Vec<Duration> {
    let mut latencies = Vec::new();
    if Command::new("redis-server").arg("--version").output().is_err() {
        return latencies;
    }
    for round in 0..rounds {
        let (listen, dir) = (format!("127.0.0.1:{}", free_port()), data_dir.join(format!("stuck-{round}")));
        let args = ["dev", "--with-redis", "3", "--listen", &listen, "--data-dir", dir.to_str().expect("UTF-8")];
        let args = args.into_iter().map(str::to_owned).collect();
        let mut controller = Process::start(args, dir.with_extension("log"));
        let client = Sdk::new([listen]).expect("an address");
        let plan = begin(&client).await;
        let nodes = client.cluster(&name()).nodes().await.expect("three servers");
        // The second server is the source of every action.
        let mut server = TcpStream::connect(("127.0.0.1", nodes[1].address.port)).await.expect("connect");
        server.write_all(b"CLIENT PAUSE 60000\r\n").await.expect("send the request");
        let mut response = [0; 5];
        server.read_exact(&mut response).await.expect("read the reply");
        assert_eq!(response, *b"+OK\r\n");
        let paused = Instant::now();
        eventually("reason", async || plan.rollout().await.ok()?.cause).await;
        latencies.push(paused.elapsed());
        controller.terminate().await.expect("join the wait task").expect("child process exists");
    }
    latencies
}

fn name() -> ClusterName {
    ClusterName::new("default").expect("a name")
}

/// Starts a rollout that moves nearly all slots to every second shard, and waits for its first progress.
async fn begin(client: &Sdk) -> PlanHandle {
    let cluster = client.cluster(&name());
    let details = eventually("cluster with nodes", async || {
        cluster.show().await.ok().filter(|details| details.nodes > 0 && details.unassigned == 0)
    })
    .await;
    let limits = Some(LimitsPatch {
        slots_per_second: Some(Some(SLOTS_PER_SECOND)),
        overlap_ms: Some(0),
        ..LimitsPatch::default()
    });
    let policy = Some(PolicyPatch { author_may_approve: Some(true), limits, ..PolicyPatch::default() });
    let patch = ClusterPatch { policy, ..ClusterPatch::default() };
    cluster.configure(details.revision, &patch).await.expect("the newest revision");
    let (shards, heavy) = (cluster.shards().await.expect("shards"), Weight::new(100).expect("a weight"));
    let reweight = shards.into_iter().step_by(2).map(|shard| (shard.id.into(), heavy)).collect();
    let request = PlanRequest { reweight, ..PlanRequest::default() };
    let plan = cluster.propose(&request, false).await.expect("feasible goal").plan.expect("slots to move");
    let needed = plan.checks.iter().filter(|check| check.needs_ack);
    let acks = needed.map(|check| check.code.into()).collect();
    let handle = cluster.plan(&plan.id);
    let approval = ApprovalRequest { digest: plan.digest, acks, reason: None };
    handle.approve(&approval).await.expect("approve the plan");
    handle.start(&ReasonRequest::default()).await.expect("start the rollout");
    eventually("slot that has moved", async || {
        handle.rollout().await.ok().filter(|rollout| rollout.progress.slots_done > 0)
    })
    .await;
    handle
}
