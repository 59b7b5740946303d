//! States a request as the arguments of `slotkeeper apply`.

use std::fs;

use anyhow::Result;

use super::Run;
use crate::deployment::Deployment;
use crate::layout::{Shard, list_hosts};
use crate::network::Host;
use crate::process::log;
use crate::request::{Drain, Goal, Request};

const CLUSTER_FILE: &str = "cluster.toml";

pub fn list_flags(deployment: &Deployment, request: &Request) -> Vec<String> {
    let address = |host| deployment.address(host);
    let mut flags = Vec::new();
    for addition in &request.additions {
        let role = addition.replica_of.map(|primary| format!(",replica-of={}", address(primary)));
        flags.push(("--add", address(addition.host) + &role.unwrap_or_default()));
    }
    flags.extend(request.reweight.map(|(host, weight)| ("--add", format!("{},weight={weight}", address(host)))));
    flags.extend(request.drain.map(|drain| match drain {
        Drain::Node(host) => ("--drain", address(host)),
        Drain::Shard(host) => ("--drain-shard", address(host)),
    }));
    flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
}

/// Replaces the drain at the end of `flags` with the one that a refusal offers, if there is one.
pub fn follow_refusal(deployment: &Deployment, request: &Request, refusal: &Run, flags: &mut Vec<String>) {
    let Some(mut drain) = refusal.find_finishing_flags() else { return };
    let Some(start) = flags.iter().position(|flag| flag.starts_with("--drain")) else { return };
    if refusal.asks_for_former_replicas() {
        for address in request.removals.iter().map(|&host| deployment.address(host)) {
            if !drain.contains(&address) {
                drain.extend(["--drain".to_owned(), address]);
            }
        }
    }
    flags.splice(start.., drain);
}

/// Writes the goal as a cluster file, and returns the arguments that apply it.
pub fn write_file(deployment: &Deployment, goal: &Goal) -> Result<Vec<String>> {
    let list = |hosts: &[Host]| hosts.iter().map(|&host| deployment.address(host)).collect::<Vec<_>>();
    let text = if goal.may_regroup {
        format!("nodes = {:?}\nreplicas = {}\n", list(&list_hosts(&goal.shards)), goal.shards[0].replicas().len())
    } else {
        let table = |shard: &Shard| format!("[[shard]]\nnodes = {:?}\nweight = {}\n", list(&shard.hosts), shard.weight);
        goal.shards.iter().map(table).collect()
    };
    log(format_args!("$ cat >{CLUSTER_FILE} <<END\n{text}END"));
    fs::write(CLUSTER_FILE, text)?;
    Ok(["-f", CLUSTER_FILE, "--prune"].map(str::to_owned).to_vec())
}
