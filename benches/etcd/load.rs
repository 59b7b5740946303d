//! Closed-loop load generator.

use std::time::{Duration, Instant};

use super::process::{Client, Process, RequestError, System};

/// Request type.
#[derive(Clone, Copy)]
pub enum Kind {
    Write,
    Change,
    Read,
}

pub struct Workload {
    pub kind: Kind,
    pub clients: usize,
}

pub struct Outcome {
    pub per_second: f64,
    pub median_us: f64,
    /// CPU time per request, summed over all members.
    pub cpu_us: f64,
}

pub async fn run<S: System>(system: &mut S, workload: &Workload, duration: Duration) -> Outcome {
    let leader = system.leader().await;
    let mut clients = Vec::new();
    for number in 0..workload.clients {
        let member = match workload.kind {
            Kind::Write | Kind::Change => leader,
            Kind::Read => number % system.members(),
        };
        clients.push(system.connect(member, number).await.expect("connect"));
    }
    let cpu_seconds = |system: &mut S| system.processes().iter().map(Process::cpu_seconds).sum::<f64>();
    let (kind, before, started) = (workload.kind, cpu_seconds(system), Instant::now());
    let tasks: Vec<_> =
        clients.into_iter().map(|client| tokio::spawn(run_client(client, kind, started + duration))).collect();
    let mut latencies = Vec::new();
    for task in tasks {
        latencies.extend(task.await.expect("no client panics").expect("requests succeed"));
    }
    let elapsed = started.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let requests = latencies.len() as f64;
    Outcome {
        per_second: requests / elapsed,
        median_us: latencies[latencies.len() / 2].as_secs_f64() * 1e6,
        cpu_us: (cpu_seconds(system) - before) * 1e6 / requests,
    }
}

async fn run_client<C: Client>(mut client: C, kind: Kind, end: Instant) -> Result<Vec<Duration>, RequestError> {
    let mut latencies = Vec::new();
    let mut before = Instant::now();
    while before < end {
        match kind {
            Kind::Write => client.write().await?,
            Kind::Change => client.change().await?,
            Kind::Read => client.read().await?,
        }
        let now = Instant::now();
        latencies.push(now - before);
        before = now;
    }
    client.clean_up().await?;
    Ok(latencies)
}
