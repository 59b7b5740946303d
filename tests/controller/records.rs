//! Follows the cluster and its plans through the API, as a user with a read-only token could.

use std::collections::BTreeMap;

use crate::api::{Api, Cluster, Node, Outcome, Page, Plan, PlanItem, Rollout, Shard, Topology};
use crate::model::{ServerNumber, find_number};
use crate::timeline::Healing;

/// A reading first lists this many of the newest plans.
const NEW_PLANS_USUAL: usize = 2;

pub struct Records {
    pub cluster: Cluster,
    pub shards: Vec<Shard>,
    pub nodes: Vec<Node>,
    pub topology: Topology,
    /// By ID.
    pub plans: BTreeMap<String, PlanRecord>,
    /// The IDs of the plans that can still change, oldest first.
    unfinished: Vec<String>,
}

pub struct PlanRecord {
    pub plan: Plan,
    /// Counts the plans of the run.
    pub sequence: usize,
    /// The ID of the request's first plan.
    pub request: String,
    /// The policy when the plan was proposed.
    pub healing: Healing,
    /// The outcome of the request. It is outdated once `outcome.plan` is a later plan.
    pub outcome: Outcome,
    pub rollout: Option<Rollout>,
}

impl PlanRecord {
    pub fn is_newest(&self) -> bool {
        self.outcome.plan.id == self.plan.id
    }

    pub fn is_unfinished(&self) -> bool {
        self.is_newest() && !self.outcome.is_final()
    }

    pub fn is_progressing(&self) -> bool {
        let is_running = self.rollout.as_ref().is_some_and(|rollout| rollout.state.is("moving"));
        is_running && self.outcome.waiting_for.is_none()
    }

    pub fn describe(&self) -> String {
        let wait = self.outcome.waiting_for.as_ref().map(|wait| format!(", waits for {}", wait.message));
        let failure = self.outcome.failures.first().map(|failure| format!(": {}", failure.message));
        let Plan { id, title, state, .. } = &self.plan;
        let reason = state.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
        let person = if self.outcome.needs_person { ", needs a person" } else { "" };
        format!(
            "{id} \"{title}\" is {}{reason}{person}{}{}",
            state.name,
            wait.unwrap_or_default(),
            failure.unwrap_or_default()
        )
    }
}

impl Records {
    pub async fn new(api: &Api) -> Option<Self> {
        Some(Self {
            cluster: api.get("").await?,
            shards: api.get::<Page<Shard>>("/shards").await?.items,
            nodes: api.get::<Page<Node>>("/nodes").await?.items,
            topology: api.get("/topology").await?,
            plans: BTreeMap::new(),
            unfinished: Vec::new(),
        })
    }

    /// Reads everything again, and adds the IDs of the plans that may have changed to `updated`. An open plan is read
    /// in full only if its state has changed, or if `is_thorough`. Returns `None` if the group has no leader.
    pub async fn update(&mut self, api: &Api, is_thorough: bool, updated: &mut Vec<String>) -> Option<()> {
        self.cluster = api.get("").await?;
        let mut limit = NEW_PLANS_USUAL;
        let newest = loop {
            let page: Page<PlanItem> = api.get(&format!("/plans?limit={limit}")).await?;
            if page.items.len() < limit || page.items.iter().any(|item| self.plans.contains_key(&item.id)) {
                break page.items;
            }
            limit *= 2;
        };
        for item in newest.into_iter().rev() {
            if !self.plans.contains_key(&item.id) {
                self.add_plan(api, item.id).await?;
            }
        }
        for id in self.unfinished.clone() {
            self.update_plan(api, &id, is_thorough).await?;
            if !updated.contains(&id) {
                updated.push(id);
            }
        }
        self.unfinished.retain(|id| self.plans[id].is_unfinished());
        self.shards = api.get::<Page<Shard>>("/shards").await?.items;
        self.nodes = api.get::<Page<Node>>("/nodes").await?.items;
        self.topology = api.get("/topology").await?;
        Some(())
    }

    async fn add_plan(&mut self, api: &Api, id: String) -> Option<()> {
        let plan: Plan = api.get(&format!("/plans/{id}")).await?;
        let record = PlanRecord {
            plan,
            sequence: self.plans.len(),
            request: id.clone(),
            healing: self.cluster.policy.healing,
            outcome: api.get(&format!("/plans/{id}/outcome")).await?,
            rollout: None,
        };
        let mut request = id.clone();
        // The plan continues a request if the outcome of an earlier plan now leads to the same plan as its own.
        for earlier in self.unfinished.iter().chain(&record.plan.supersedes) {
            let outcome: Outcome = api.get(&format!("/plans/{earlier}/outcome")).await?;
            if outcome.plan.id == record.outcome.plan.id {
                request.clone_from(&self.plans[earlier].request);
            }
        }
        self.plans.insert(id.clone(), PlanRecord { request, ..record });
        self.unfinished.push(id);
        Some(())
    }

    async fn update_plan(&mut self, api: &Api, id: &str, is_thorough: bool) -> Option<()> {
        let record = self.plans.get_mut(id).expect("an unfinished plan has a record");
        record.outcome = api.get(&format!("/plans/{id}/outcome")).await?;
        let is_open = record.rollout.is_none();
        if !record.is_newest() || record.outcome.plan.state != record.plan.state || (is_open && is_thorough) {
            record.plan = api.get(&format!("/plans/{id}")).await?;
        }
        if record.plan.started_at.is_some() {
            record.rollout = Some(api.get(&format!("/plans/{id}/rollout")).await?);
        }
        Some(())
    }

    /// Returns the newest plan of each request that has not ended, oldest first.
    pub fn list_unfinished(&self) -> impl Iterator<Item = &PlanRecord> {
        self.unfinished.iter().map(|id| &self.plans[id])
    }

    /// Returns the newest plan of the request that has the plan `id`.
    pub fn find_newest(&self, id: &str) -> Option<&PlanRecord> {
        let request = &self.plans.get(id)?.request;
        self.plans.values().filter(|record| record.request == *request).max_by_key(|record| record.sequence)
    }

    pub fn find_node(&self, id: &str) -> &Node {
        self.nodes.iter().find(|node| node.id == id).expect("a shard lists only nodes")
    }

    /// Returns the node of the server that has or had `address`.
    pub fn find_node_at(&self, address: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.server() == find_number(address))
    }

    pub fn find_shard_at(&self, address: &str) -> Option<&Shard> {
        let node = self.find_node_at(address)?;
        self.shards.iter().find(|shard| shard.id == node.shard)
    }

    /// Returns whether a node or an unfinished plan has the server.
    pub fn is_in_use(&self, number: ServerNumber) -> bool {
        let mut planned = self.list_unfinished().flat_map(|record| record.plan.list_servers());
        self.nodes.iter().any(|node| node.server() == Some(number)) || planned.any(|server| server == number)
    }
}
