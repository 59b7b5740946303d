//! Decides who may make the controller use its credentials at a new address.
//!
//! A caller can run a server at an address and read the password there. A TLS client certificate cannot be copied
//! in that way, but it opens every server that trusts it. So one rule covers both: **a principal may name a new address
//! only if its scope has every cluster that uses the credentials for that address.**
//!
//! The rule applies before a request connects to an address, and before the state stores one. The leader later connects
//! to stored addresses in its own name, for example to probe a node or to refresh a plan. The credentials are in this
//! member's configuration, so the state machine cannot check the rule.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, ClusterName, ClusterScope, DriverKind, Permission, Policy, ProbeKind, Rejection, Role, Topology,
};
use slotkeeper_driver::redis::{RedisSettings, Secret};

use crate::controller::{Caller, Change, Cluster, Controller, NodeQueries, Op, Patch, RequestKind};

/// How the controller identifies itself to the nodes of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::controller) enum Login {
    Anonymous,
    /// With the TLS client certificate.
    Https,
    /// With the TLS client certificate and the password.
    Redis,
}

impl Login {
    pub fn of(cluster: &Cluster) -> Self {
        Self::select(cluster.driver, &cluster.policy)
    }

    fn select(driver: DriverKind, policy: &Policy) -> Self {
        match (driver, policy.health.probe) {
            (DriverKind::Redis, _) | (_, ProbeKind::Redis) => Self::Redis,
            (_, ProbeKind::Https) => Self::Https,
            (_, ProbeKind::Off | ProbeKind::Auto | ProbeKind::Tcp | ProbeKind::Memcached | ProbeKind::Http) => {
                Self::Anonymous
            }
        }
    }

    /// Returns the secrets that this login uses at `address`, or at any address if that is `None`.
    fn list_secrets<'a>(self, settings: &'a RedisSettings, address: Option<&Address>) -> Vec<&'a Secret> {
        let configured: Vec<_> = match address {
            Some(address) => vec![settings.secrets(address)],
            None => settings.list_secrets().collect(),
        };
        match self {
            Self::Anonymous => Vec::new(),
            Self::Https => configured.iter().filter_map(|secrets| secrets.client_key).collect(),
            Self::Redis => configured.iter().flat_map(|secrets| secrets.list()).collect(),
        }
    }
}

impl NodeQueries<'_> {
    /// Applies the rule to the addresses that `op` would store, or to which it would begin to send credentials.
    pub(in crate::controller) fn authorize_credentials(self, caller: &Caller, op: &Op) -> Result<(), Rejection> {
        match op {
            Op::Change { cluster, .. } | Op::Settle { cluster, .. } | Op::Propose { cluster, .. } => {
                // The state machine rejects an unknown cluster.
                let Ok(cluster) = self.controller.cluster(cluster) else { return Ok(()) };
                self.authorize_addresses(caller, &cluster, Login::of(&cluster), list_addresses(&cluster, op))
            }
            Op::CreateCluster { name, driver, policy, .. } => {
                self.authorize_login(caller, name, Login::Anonymous, Login::select(*driver, policy))
            }
            Op::ConfigureCluster { name, driver, policy, if_match } => {
                let Ok(cluster) = self.controller.cluster(name) else { return Ok(()) };
                let login = Login::select(driver.unwrap_or(cluster.driver), policy.as_ref().unwrap_or(&cluster.policy));
                // A revision that the cluster has yet to reach can have any policy.
                let old = if *if_match > Some(cluster.revision) { Login::Anonymous } else { Login::of(&cluster) };
                self.authorize_login(caller, name, old, login)
            }
            _ => Ok(()),
        }
    }

    /// Applies the rule to those of `addresses` that are new to `cluster`.
    pub(in crate::controller) fn authorize_addresses(
        self,
        caller: &Caller,
        cluster: &Cluster,
        login: Login,
        addresses: impl IntoIterator<Item = Address>,
    ) -> Result<(), Rejection> {
        let Some(limit) = self.find_limit(caller) else { return Ok(()) };
        let settings = limit.settings.for_cluster(&cluster.name);
        let mut allowed = Vec::new();
        for address in addresses.into_iter().filter(|address| !is_known(&settings, cluster, address)) {
            for secret in login.list_secrets(&settings, Some(&address)) {
                if !allowed.contains(&secret) {
                    limit.check(
                        secret,
                        &cluster.name,
                        &format_args!("send the controller's credentials to {address}"),
                    )?;
                    allowed.push(secret);
                }
            }
        }
        Ok(())
    }

    /// Applies the rule to a cluster whose login changes. Its nodes, its plans and the requests under way can have any
    /// address, because none was checked while it got no credentials.
    fn authorize_login(self, caller: &Caller, cluster: &ClusterName, old: Login, new: Login) -> Result<(), Rejection> {
        // The state machine lets no scoped principal select `Login::Redis`, even with credentials of its own.
        if (old, new) != (Login::Anonymous, Login::Https) {
            return Ok(());
        }
        let Some(limit) = self.find_limit(caller) else { return Ok(()) };
        for secret in new.list_secrets(&limit.settings.for_cluster(cluster), None) {
            limit.check(secret, cluster, &"enable the https probe, which uses the controller's client certificate")?;
        }
        Ok(())
    }

    /// Gives a node of `relocated` its recorded address again if its peers report one that would get other credentials
    /// than the cluster has. Such a move needs a person's request.
    pub(in crate::controller) fn undo_untrusted_moves(self, cluster: &Cluster, relocated: &mut Topology) {
        let Some(pool) = self.access.pool.get() else { return };
        let settings = pool.settings().for_cluster(&cluster.name);
        for shard in &mut relocated.shards {
            for node in shard.replicas.iter_mut().chain([&mut shard.primary]) {
                if !settings.may_follow(list_recorded(cluster), &Address::from(&*node)) {
                    node.clone_from(&cluster.nodes[&node.id].value);
                }
            }
        }
    }

    /// Returns what limits the caller, or `None` if it has all clusters or this controller has only one.
    fn find_limit(&self, caller: &Caller) -> Option<Limit<'_>> {
        let settings = self.access.pool.get()?.settings();
        // A role that only reads the other clusters does not count.
        let scope = self.controller.tokens().scope(&caller.actor, Permission::Operate);
        let role = caller.actor.role;
        if scope.is_all() { None } else { Some(Limit { controller: self.controller, settings, role, scope }) }
    }
}

/// The scope of a principal that lacks some clusters, with the settings of all clusters.
struct Limit<'a> {
    controller: &'a Controller,
    settings: Arc<RedisSettings>,
    role: Role,
    scope: ClusterScope,
}

impl Limit<'_> {
    /// Refuses `action` in `cluster` unless `secret` belongs to the scope. A secret that no cluster uses belongs to
    /// none, because it may be meant for servers that have yet to be adopted.
    fn check(&self, secret: &Secret, cluster: &ClusterName, action: &dyn Display) -> Result<(), Rejection> {
        let users = self.list_users(secret);
        if !users.is_empty() && users.iter().all(|user| self.scope.allows(user)) {
            return Ok(());
        }
        // The principal must not learn the names of the other clusters.
        let action = format!(
            "{action}: the role is limited to clusters {}, and the credentials are not theirs alone; ask an admin to \
             give the cluster its own, in a [[redis.access]] entry with clusters = [\"{cluster}\"], or use a role that \
             has all clusters",
            self.scope
        );
        Err(Rejection::Forbidden { role: self.role.to_string(), action })
    }

    /// Returns the clusters that use `secret`, including those that the configuration names and that do not exist yet.
    /// Secrets are compared by value, so a copy of a password file separates nothing.
    fn list_users(&self, secret: &Secret) -> BTreeSet<ClusterName> {
        let mut users = BTreeSet::new();
        for access in &self.settings.cluster_overrides {
            if access.secrets().list().any(|other| other == secret) {
                users.extend(access.clusters.iter().cloned());
            }
        }
        for cluster in self.controller.clusters() {
            if uses(&self.settings.for_cluster(&cluster.name), &cluster, secret) {
                users.insert(cluster.name.clone());
            }
        }
        users
    }
}

/// Returns whether a node of `cluster` gets `secret`. A cluster without nodes uses all that its first ones could get.
fn uses(settings: &RedisSettings, cluster: &Cluster, secret: &Secret) -> bool {
    let is_used_at = |address: Option<&Address>| Login::of(cluster).list_secrets(settings, address).contains(&secret);
    if !is_used_at(None) {
        return false;
    }
    let mut addresses = list_recorded(cluster).filter(|address| !address.is_placeholder()).peekable();
    addresses.peek().is_none() || addresses.any(|address| is_used_at(Some(&address)))
}

/// Returns whether a node of `cluster` has `address`, or announces it and is trusted in that. A host name is not
/// resolved, because its owner can point it to another server later.
fn is_known(settings: &RedisSettings, cluster: &Cluster, address: &Address) -> bool {
    cluster.nodes.at(&address.host, address.port).is_some()
        || (cluster.find_at(address).is_some() && settings.may_follow(list_recorded(cluster), address))
}

fn list_recorded(cluster: &Cluster) -> impl Iterator<Item = Address> {
    cluster.nodes.values().map(|node| Address::from(&node.value))
}

/// Returns the addresses in the changes of `op`, and those in its request, with which a refresh starts over.
fn list_addresses(cluster: &Cluster, op: &Op) -> Vec<Address> {
    let mut addresses = Vec::new();
    for change in op.changes() {
        addresses.extend(change.new_nodes().iter().map(Address::from));
        if let Change::SetNode { node, host, port, verified, .. } = change
            && let Some(old) = cluster.nodes.get(node)
        {
            let host = host.as_ref().unwrap_or(&old.value.host).clone();
            let address = Address { host, port: port.unwrap_or(old.value.port) };
            // A repair gives a replaced node a placeholder, which is not the caller's choice.
            if !(*verified && address.is_placeholder()) {
                addresses.push(address);
            }
        }
    }
    if let Op::Propose { request, .. } = op {
        addresses.extend(request.patch().map(Patch::list_servers).unwrap_or_default());
        if let RequestKind::Repair(repair) = &request.kind {
            addresses.extend(repair.servers.iter().map(|(address, _)| address.clone()));
        }
    }
    addresses
}
