//! Decides whether and how data can move between two servers.
//!
//! The *method* is atomic or classic migration. Neither works if, for example, the target cannot read the source's data
//! format.
//!
//! `probe` reads each server's *capabilities*, such as its version and the commands that it permits. `select` has the
//! pure rules that compare them. This file combines the two for each caller:
//!
//! - `select_for_routes`, while a plan is checked.
//! - `select_for_action`, just before a move starts.
//! - `check_repair`, for a plan that sends misplaced keys to the owner of their slot.
//! - `check_join`, for a server that is to be added.

mod probe;
mod select;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{
    Address, ClusterName, MethodChoice, Node, Remedy, Route, RouteError, RouteMethods, ShardId, Topology, TopologyShard,
};

pub(super) use self::probe::{count_databases, parse_dialect};
pub(super) use self::select::check_single_database;
use super::capabilities::Capabilities;
use super::config::MethodSetting;
use super::conn::connection::Connection;
use super::conn::error::ConnectionError;
use super::conn::pool::ConnectionPool;

const CONCURRENT_PROBES: usize = 64;

/// A server and its capabilities.
struct ProbedServer {
    address: Address,
    capabilities: Capabilities,
}

impl ProbedServer {
    /// Reads the capabilities on `conn`, without testing whether the server accepts writes.
    async fn read(pool: &ConnectionPool, conn: &Connection, address: Address) -> Result<Self, ConnectionError> {
        Ok(Self { address, capabilities: probe::capabilities(conn, &pool.capabilities).await? })
    }

    /// Probes a server, including whether it accepts writes. That test blocks while writes are paused, so it needs a
    /// connection of its own. `dial_unfenced` opens one without closing those of former leaders, which is enough
    /// because nothing is changed.
    async fn connect(pool: &ConnectionPool, address: &Address) -> Result<Self, ConnectionError> {
        let conn = pool.dial_unfenced(&address.host, address.port).await?;
        let mut server = Self::read(pool, &conn, address.clone()).await?;
        probe::probe_writes(&conn, &mut server.capabilities, &[]).await?;
        Ok(server)
    }

    /// Like [`Self::connect`], for the primary of `shard`. A new primary with `min-replicas-to-write` rejects writes
    /// until its replicas have joined. That does not count as an error if `shard` lists enough replicas.
    async fn connect_to_primary(pool: &ConnectionPool, shard: &TopologyShard) -> Result<Self, ConnectionError> {
        let conn = pool.dial_unfenced(&shard.primary.host, shard.primary.port).await?;
        let mut server = Self::read(pool, &conn, Address::from(&shard.primary)).await?;
        probe::probe_writes(&conn, &mut server.capabilities, &shard.replicas).await?;
        Ok(server)
    }

    fn select_method(&self, setting: MethodSetting, target: &Self) -> Result<MethodChoice, String> {
        select::select(setting, &self.capabilities, &target.capabilities)
    }
}

/// Selects the method for an action that is about to start. The inner error explains why no method that `setting`
/// permits works.
///
/// This does not test whether the servers accept writes. If one does not, the migration itself reports the error and
/// the driver retries.
pub(super) async fn select_for_action(
    pool: &ConnectionPool,
    cluster: &ClusterName,
    source: &Node,
    target: &Node,
    setting: MethodSetting,
) -> Result<Result<MethodChoice, String>, ConnectionError> {
    let source_conn = pool.shared(cluster, source).await?;
    let target_conn = pool.shared(cluster, target).await?;
    let (source, target) = futures::join!(
        ProbedServer::read(pool, &source_conn, source.into()),
        ProbedServer::read(pool, &target_conn, target.into())
    );
    Ok(source?.select_method(setting, &target?))
}

/// Selects the migration method for each `(source shard, target shard)` pair in `routes`. Omits a route if `topology`
/// lacks one of its shards.
pub(super) async fn select_for_routes(
    pool: &ConnectionPool,
    topology: &Topology,
    routes: &BTreeSet<Route>,
) -> RouteMethods {
    let shards = routes.iter().flat_map(|(from, to)| [from.clone(), to.clone()]).collect();
    let servers = probe_primaries(pool, topology, &shards).await;
    let setting = pool.settings().migration_method;
    let select = |route: &Route| {
        let choice = match (servers.get(&route.0)?, servers.get(&route.1)?) {
            (Ok(source), Ok(target)) => source.select_method(setting, target).map_err(RouteError::Unsupported),
            (Err(error), _) | (_, Err(error)) => Err(RouteError::ProbeFailed(error.to_string())),
        };
        Some((route.clone(), choice))
    };
    routes.iter().filter_map(select).collect()
}

/// Returns the reasons why a repair cannot run. The repair needs to count keys on the primaries of all `shards`, and to
/// run `MIGRATE` for each `(source, target)` pair in `routes`.
pub(super) async fn check_repair(
    pool: &ConnectionPool,
    topology: &Topology,
    shards: &BTreeSet<ShardId>,
    routes: &BTreeSet<Route>,
) -> Vec<String> {
    let servers = probe_primaries(pool, topology, shards).await;
    // A repair counts and migrates keys only in database 0, so one primary with several databases rules out the whole
    // repair. The operator must finish the slots by hand, and then adopt the cluster again.
    for server in servers.values() {
        let server = match server {
            Ok(server) => &server.capabilities,
            Err(error) => return vec![error.to_string()],
        };
        if let Err(reason) = check_single_database(&server.address, server.databases) {
            return vec![format!(
                "{reason}; {}; a controller group must then adopt the cluster again",
                Remedy::FinishSlotsManually
            )];
        }
    }
    let capabilities = |shard: &ShardId| Some(&servers.get(shard)?.as_ref().ok()?.capabilities);
    let error = |(from, to): &Route| {
        let (holder, owner) = (capabilities(from)?, capabilities(to)?);
        let reason = select::check_repair(holder, owner).err()?;
        // `holder` has keys of slots that belong to `owner`, and cannot send them there. For example, a move to a newer
        // Redis was interrupted, and the older one cannot read the newer format. If keys can move in the other
        // direction, the operator has a second option: to adopt the cluster with `holder` as the owner.
        if !select::is_one_way(owner, holder) {
            return Some(reason);
        }
        Some(format!("{reason}, or leave the slots on {} by adopting the cluster again first", holder.address))
    };
    routes.iter().filter_map(error).collect()
}

/// Returns whether keys can migrate from `source` to `target`, and are known to be unable to return. Returns `false` if
/// a server cannot be probed.
pub(super) async fn is_one_way(pool: &ConnectionPool, source: &Address, target: &Address) -> bool {
    let servers = futures::try_join!(ProbedServer::connect(pool, source), ProbedServer::connect(pool, target));
    servers.is_ok_and(|(source, target)| select::is_one_way(&source.capabilities, &target.capabilities))
}

async fn probe_primaries(
    pool: &ConnectionPool,
    topology: &Topology,
    shards: &BTreeSet<ShardId>,
) -> BTreeMap<ShardId, Result<ProbedServer, ConnectionError>> {
    let mut probes = Vec::new();
    for shard in topology.shards.iter().filter(|shard| shards.contains(&shard.id)) {
        probes.push(async move { (shard.id.clone(), ProbedServer::connect_to_primary(pool, shard).await) });
    }
    stream::iter(probes).buffer_unordered(CONCURRENT_PROBES).collect().await
}

/// Checks that `candidate` can join a cluster, as a replica if `primary` is given. `members` has at least one node
/// of each server version in the cluster. The inner error describes the incompatibility.
pub(super) async fn check_join(
    pool: &ConnectionPool,
    candidate: &Address,
    members: &[Address],
    primary: Option<&Address>,
) -> Result<Result<(), String>, ConnectionError> {
    let candidate = ProbedServer::connect(pool, candidate).await?;
    let mut peers = Vec::new();
    for member in members {
        peers.push(ProbedServer::connect(pool, member).await?.capabilities);
    }
    let compatible = select::check_membership(&candidate.capabilities, &peers);
    let (Some(primary), Ok(())) = (primary, &compatible) else { return Ok(compatible) };
    // A replica logs in to its primary with `masterauth`. Reject the candidate only if the primary is known to refuse
    // that login. If it cannot be tested, no data is at risk, because plan checks later report a replica that has no
    // link to its primary.
    let conn = pool.dial_unfenced(&candidate.address.host, candidate.address.port).await?;
    if let Some(reason) = probe::find_login_error(&pool.settings(), &conn, &candidate.address, primary).await {
        return Ok(Err(reason));
    }
    let primary = ProbedServer::connect(pool, primary).await?;
    Ok(select::check_data(&primary.capabilities, &candidate.capabilities))
}
