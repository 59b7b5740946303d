//! Decides from the servers alone whether a cluster is healthy.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use slotkeeper_test_support::redis::client::slot_of;

use super::keys::{Keys, read_as_client, read_held};
use super::servers::Servers;
use crate::layout::{Layout, SLOTS};
use crate::process::retry;

/// The time for gossip and for a full sync. It is too short for the servers to get over a fault by themselves.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Verdict {
    pub problems: Vec<String>,
    pub serves_all_slots: bool,
    pub unreadable_keys: usize,
}

/// What the operator has acknowledged.
#[derive(Clone, Copy)]
pub struct Consent {
    pub may_revive_keys: bool,
    pub may_lose_cut_off_keys: bool,
    pub may_lose_stranded_keys: bool,
}

pub fn judge(servers: &Servers, keys: &Keys, consent: Consent) -> Result<Verdict> {
    let health = retry(SETTLE_TIMEOUT, || read_layout(servers)).and_then(|layout| check_contents(servers, &layout));
    let mut problems = Vec::from_iter(health.err().map(|error| format!("{error:#}")));
    let membership = servers.read_membership()?;
    let mut served = BTreeSet::<u16>::new();
    for (&host, view) in &membership.members {
        if servers.deployment.call(host, "CLUSTER INFO")?.text().contains("cluster_state:ok") {
            served.extend(&view.own.slots);
        }
    }
    if served.len() < SLOTS {
        problems.push(format!("{} slots are not served", SLOTS - served.len()));
    }
    let found = read_as_client(servers, membership.entry, keys.survivors.keys().chain(&keys.deleted))?;
    let is_readable = |key: &String| found.get(key).is_some_and(|value| keys.survivors[key].contains(value));
    let unreadable: Vec<_> = keys.survivors.keys().filter(|key| !is_readable(key)).collect();
    let is_given_up = |key: &String| {
        consent.may_lose_cut_off_keys && keys.cut_off.contains(key)
            || consent.may_lose_stranded_keys && keys.stranded.contains(key)
    };
    if let Some(key) = unreadable.iter().find(|key| !is_given_up(key)) {
        problems.push(format!("the surviving {key} in slot {} is unreadable", slot_of(key.as_bytes())));
    }
    if let Some(key) = keys.deleted.iter().find(|key| found.contains_key(*key) && !consent.may_revive_keys) {
        problems.push(format!("the deleted {key} in slot {} is back unasked", slot_of(key.as_bytes())));
    }
    Ok(Verdict { problems, serves_all_slots: served.len() == SLOTS, unreadable_keys: unreadable.len() })
}

fn read_layout(servers: &Servers) -> Result<Layout> {
    let members: Vec<_> = servers.read_membership()?.members.into_keys().collect();
    Layout::observe(&servers.deployment, &members)
}

fn check_contents(servers: &Servers, layout: &Layout) -> Result<()> {
    for shard in &layout.shards {
        let primary = shard.primary();
        let history = servers.running[&primary];
        let is_idle = shard.slots.is_empty() && history.was_replica && !history.is_drained;
        ensure!(!is_idle, "the former replica {primary} is an empty primary");
        let held = read_held(servers, primary)?;
        let strays = held.keys().filter(|key| !shard.slots.contains(&slot_of(key.as_bytes()))).count();
        ensure!(strays == 0, "{primary} holds {strays} stray keys");
        for &replica in shard.replicas() {
            retry(SETTLE_TIMEOUT, || {
                ensure!(read_held(servers, replica)? == held, "{replica} has other keys than its primary {primary}");
                Ok(())
            })?;
        }
    }
    Ok(())
}
