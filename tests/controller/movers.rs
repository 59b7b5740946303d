//! The two movers of a cluster with the driver `manual`. They follow `mover-protocol.md`, and move no data.
//!
//! An attempt fails while a server that it needs is down. The movers also check rule 6 for the leases that they get.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::api::{Action, CLUSTER, Page, Reply, RolloutAction};
use crate::people::Task;
use crate::rules::{Breach, Exemption};
use crate::timeline::{DriverName, MoverFault, Person, name_of};
use crate::world::World;

pub const LEASE_TIMEOUT_S: u64 = 15;
const MOVERS: [Person; 2] = [Person::FirstMover, Person::SecondMover];
/// Above one second, because the clock skips only while no mover is at work.
const POLL_INTERVAL_S: u64 = 2;
const ACTION_TIME: Duration = Duration::from_millis(300);
/// A slow action needs this many renewals.
const RENEWALS: u32 = 6;
/// How many actions a mover tries to begin before it waits.
const CANDIDATES_MAX: usize = 3;

#[derive(Default)]
pub struct Movers {
    busy: BTreeSet<Person>,
    polled_s: u64,
    /// What happens to the next lease, and for how long.
    next_fault: Option<(MoverFault, u64)>,
    /// Every attempt fails until then.
    failing_until_s: u64,
    /// The newest lease of each plan and action, until its mover has ended it.
    leases: BTreeMap<(String, String), Lease>,
    highest_fence: (u64, u64),
    /// The leases whose mover has died.
    pub abandoned: Vec<Lease>,
}

#[derive(Clone, Debug)]
pub struct Lease {
    mover: Person,
    pub plan: String,
    action: String,
    pub fence: String,
    renewed_s: u64,
}

impl Lease {
    fn key(&self) -> (String, String) {
        (self.plan.clone(), self.action.clone())
    }
}

impl Movers {
    pub const fn plant(&mut self, fault: MoverFault, for_s: u64, now_s: u64) {
        match fault {
            MoverFault::Fails => self.failing_until_s = now_s + for_s,
            _ => self.next_fault = Some((fault, for_s)),
        }
    }

    pub const fn end_faults(&mut self) {
        self.next_fault = None;
        self.failing_until_s = 0;
    }

    /// Returns whether no mover can finish an action, whatever the servers do.
    pub const fn are_troubled(&self, now_s: u64) -> bool {
        now_s < self.failing_until_s || self.abandoned.len() == MOVERS.len()
    }
}

impl World {
    /// Lets the idle movers look for work.
    pub fn wake_movers(&self) {
        let now_s = self.clock.now_s();
        let mut movers = self.movers.borrow_mut();
        let is_due = self.setup.driver == DriverName::Manual && now_s >= movers.polled_s + POLL_INTERVAL_S;
        if is_due && self.find_work().is_some() {
            movers.polled_s = now_s;
            for mover in MOVERS.into_iter().filter(|mover| movers.busy.insert(*mover)) {
                self.schedule(0, Task::Move { mover });
            }
        }
    }

    /// Returns the active plan, and whether it rolls back.
    fn find_work(&self) -> Option<(String, bool)> {
        let records = self.records();
        let plan = &records.plans.get(records.cluster.active_plan.as_ref()?)?.plan;
        let is_rollback = plan.state.is("rolling-back");
        (is_rollback || plan.state.is("moving")).then(|| (plan.id.clone(), is_rollback))
    }

    /// Executes actions until none can begin, or an attempt fails.
    pub async fn work(&self, mover: Person) {
        while let Some((mut lease, action)) = self.take_lease(mover).await {
            let fault = self.movers.borrow_mut().next_fault.take();
            if let Some((MoverFault::Dies, for_s)) = fault {
                self.log(&format!("{} dies with the lease of {}", name_of(mover), lease.action));
                self.movers.borrow_mut().abandoned.push(lease.clone());
                return self.schedule(for_s, Task::ReviveMover { lease });
            }
            if let Some((MoverFault::Lingers, _)) = fault {
                self.linger(&mut lease).await;
            }
            sleep(ACTION_TIME).await;
            let gives_up = matches!(fault, Some((MoverFault::GivesUp, _)));
            if gives_up || self.clock.now_s() < self.movers.borrow().failing_until_s || !self.reaches(&action) {
                self.end_lease(&lease, "failed", json!({"error": "cannot copy the rows", "retry": !gives_up})).await;
                break;
            }
            self.end_lease(&lease, "done", json!({})).await;
        }
        self.movers.borrow_mut().busy.remove(&mover);
    }

    /// The mover was only suspended, and does not know that its lease has ended.
    pub async fn revive_mover(&self, lease: Lease) {
        self.movers.borrow_mut().abandoned.retain(|other| other.fence != lease.fence);
        self.journal.borrow_mut().events += 1;
        self.end_lease(&lease, "done", json!({})).await;
        self.movers.borrow_mut().busy.remove(&lease.mover);
    }

    async fn linger(&self, lease: &mut Lease) {
        for _ in 0..RENEWALS {
            sleep(Duration::from_secs(LEASE_TIMEOUT_S / 3)).await;
            let now_s = self.clock.now_s();
            if self.send_report(lease, "renew", json!({})).await.is_success() {
                lease.renewed_s = now_s;
                self.movers.borrow_mut().leases.insert(lease.key(), lease.clone());
            }
        }
    }

    async fn take_lease(&self, mover: Person) -> Option<(Lease, Action)> {
        let (plan, is_rollback) = self.find_work()?;
        // The first actions can all be waiting for one that has failed.
        let is_awaited = self.records().plans[&plan].outcome.wait_code() == "mover";
        let candidates = if is_awaited && !is_rollback { 1000 } else { CANDIDATES_MAX };
        let query = if is_rollback { "done&limit=1000".to_owned() } else { format!("pending&limit={candidates}") };
        let mut page: Page<RolloutAction> =
            self.member.api.get(&format!("/plans/{plan}/actions?state={query}")).await?;
        if is_rollback {
            page.items.reverse();
        }
        for RolloutAction { id, action, .. } in page.items.into_iter().take(candidates) {
            let renewed_s = self.clock.now_s();
            let path = format!("{CLUSTER}/plans/{plan}/rollout/actions/{id}/begin");
            let reply = self.member.api.send(mover, "POST", &path, &json!({})).await;
            if let Some(fence) = reply.body["rollout"]["actions"][0]["fence"].as_str() {
                let lease = Lease { mover, plan, action: id, fence: fence.to_owned(), renewed_s };
                self.judge_grant(&lease);
                return Some((lease, action));
            }
        }
        None
    }

    fn judge_grant(&self, lease: &Lease) {
        self.log(&format!("  {} leases {} of {} as {}", name_of(lease.mover), lease.action, lease.plan, lease.fence));
        let (generation, epoch) = lease.fence.split_once('.').expect("a fencing number has two parts");
        let fence = (generation.parse().unwrap(), epoch.parse().unwrap());
        let highest = std::mem::replace(&mut self.movers.borrow_mut().highest_fence, fence);
        if fence <= highest {
            self.report(Breach::FenceDoesNotRise, "", &format!("{fence:?} follows {highest:?}"));
        }
        let Some(former) = self.movers.borrow_mut().leases.insert(lease.key(), lease.clone()) else { return };
        let has_stepped = self.journal.borrow().clock_stepped_s.is_some_and(|at_s| at_s + 1 >= former.renewed_s);
        if self.clock.now_s() < former.renewed_s + LEASE_TIMEOUT_S
            && !self.exempts(Exemption::ClockStepEndsLease, has_stepped)
        {
            self.report(Breach::LeaseGrantedTwice, "", &format!("{former:?} and {lease:?}"));
        }
    }

    async fn end_lease(&self, lease: &Lease, verb: &str, body: Value) {
        let newest = self.movers.borrow().leases.get(&lease.key()).map(|newest| newest.fence.clone());
        let is_newest = newest.as_ref() == Some(&lease.fence);
        if is_newest {
            self.movers.borrow_mut().leases.remove(&lease.key());
        }
        let reply = self.send_report(lease, verb, body).await;
        self.log(&format!(
            "  {} reports {} as {verb} -> {}",
            name_of(lease.mover),
            lease.action,
            reply.status.as_u16()
        ));
        if reply.is_success() && !is_newest {
            self.report(Breach::EndedLeaseIsAccepted, "", &format!("{lease:?}"));
        }
    }

    async fn send_report(&self, lease: &Lease, verb: &str, mut body: Value) -> Reply {
        body["fence"] = json!(lease.fence);
        let path = format!("{CLUSTER}/plans/{}/rollout/actions/{}/{verb}", lease.plan, lease.action);
        self.member.api.send(lease.mover, "POST", &path, &body).await
    }

    /// Returns whether the servers run that the action needs.
    fn reaches(&self, action: &Action) -> bool {
        let records = self.records();
        let source = action.from.as_ref().filter(|_| action.kind == "move_slots");
        let needed = [source, action.to.as_ref(), action.node.as_ref()];
        let is_needed = |id: &String| needed.contains(&Some(id));
        let mut nodes = records.nodes.iter();
        nodes.all(|node| {
            let is_used = is_needed(&node.id) || (node.role == "primary" && is_needed(&node.shard));
            !is_used || self.servers.read().answers(&node.address)
        })
    }
}
