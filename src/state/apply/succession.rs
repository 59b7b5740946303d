//! Handles `Op::ImportTopology`, which moves a cluster from one Raft group of controllers to another, for example
//! across an incompatible upgrade.
//!
//! The user exports the topology of the old cluster, the *predecessor*, and imports it into an empty cluster here.
//! Clients accept a topology only if it has the same cluster ID and a higher version. The new cluster therefore takes
//! over the ID, and gets a higher generation, which is normally a Unix time in seconds.
//!
//! The generation is also where ownership numbers start. A number that is used twice would expose the outdated values
//! that a slot's former owner still has.

use slotkeeper_core::domain::{ClusterName, Generation, Preparation, Rejection};

use super::{Context, Outcome, change};
use crate::state::ownership::SKIPPED_NUMBERS;
use crate::state::{AuditEvent, Change, Cluster, Predecessor, State};

/// How far an exported number may be ahead of this group's clock. An absurd number would have a lasting effect, because
/// every cluster that the group creates later gets a higher generation than the imported one.
const LEAD_MAX_SECONDS: u64 = 24 * 3600;

impl State {
    /// Fills the empty cluster `name` from `import`, which has the exported nodes, shards and slot table. The cluster
    /// also gets the ID of `predecessor` and a higher generation.
    pub(super) fn import_topology(
        &mut self,
        context: &Context<'_>,
        name: &ClusterName,
        predecessor: &Predecessor,
        import: Change,
    ) -> Result<Outcome, Rejection> {
        if let Some(other) = self.clusters.values().find(|other| other.id == predecessor.id && other.name != *name) {
            return Err(Rejection::conflict(format!("the topology belongs to cluster {} of this group", other.name)));
        }
        let now = context.now.unix_seconds();
        let highest = predecessor.highest_number;
        if highest > now + LEAD_MAX_SECONDS {
            let reason =
                format!("its generation or ownership number {highest} is over a day after the Unix time {now}");
            return Err(Rejection::invalid("topology", &reason));
        }
        // `generation_high` is the highest generation that this group has given to any cluster.
        let generation = Generation((highest.max(now) + SKIPPED_NUMBERS).max(self.generation_high.0 + 1));
        let outcome = self.update_cluster(context, name, |cluster| {
            check_successor(cluster, predecessor)?;
            let mut outcome = change::change(cluster, context, &[import])?;
            outcome.audit.push(AuditEvent::GenerationRaised {
                cluster: name.clone(),
                from: cluster.generation,
                to: generation,
            });
            cluster.id = predecessor.id.clone();
            cluster.generation = generation;
            Ok(outcome)
        })?;
        self.generation_high = generation;
        Ok(outcome)
    }
}

/// Checks that `cluster` can take its slot table from a file, and that running clients can keep two settings:
///
/// - `hash_tags`: whether they hash only the part of a key between `{` and `}`.
/// - `plain_keys`: whether they store keys without ownership numbers.
fn check_successor(cluster: &Cluster, predecessor: &Predecessor) -> Result<(), Rejection> {
    let name = &cluster.name;
    if cluster.driver.capabilities().observes_nodes {
        let reason = format!(
            "cluster {name} reads its slot table from Redis: adopt a Redis cluster from a seed, or else select the \
             exported cluster's driver for it"
        );
        return Err(Rejection::conflict_until(reason, Preparation::SetDriver));
    }
    let layout = cluster.key_layout();
    let settings = [
        ("hash_tags", predecessor.hash_tags, layout.hash_tags),
        ("plain_keys", predecessor.plain_keys, layout.is_plain()),
    ];
    let Some((setting, exported, own)) = settings.into_iter().find(|(_, exported, own)| exported != own) else {
        return Ok(());
    };
    Err(Rejection::conflict(format!(
        "{setting} is {exported} in the topology, but {own} in cluster {name}: use the driver and the settings of the \
         exported cluster"
    )))
}
