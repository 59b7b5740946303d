//! The text that people read for each [`Finding`], in the CLI, the API and the web console.
//!
//! This is one table with an independent arm per variant, in the order of the enum, where each variant is explained.

use std::fmt::{self, Display, Formatter};

use super::lists::{
    FINDINGS_MAX, count_slots, join, list, list_peers, list_ranges, list_with_details, name_slots, summarize,
};
use super::{Absence, Finding, MemoryUsage, MissedWrites, Name, Outage, Unready, WrongRole};
use crate::domain::{
    Diagnosis, Exposure, MIGRATE_BYTES_PER_MS, MigrationMethod, ServerVersion, ValueHandling, WINDOW_BYTES,
    WINDOW_KEYS, format_size, inflect, plural,
};

const MIB: u64 = 1 << 20;

/// The verifier is separate code that checks each plan and its lower bound on the number of moves.
const VERIFIED: &str = "the independent verifier agrees";

impl Display for Finding {
    #[expect(clippy::too_many_lines, reason = "a table with one row per variant")]
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recorded(check) => f.write_str(&check.text),
            // These findings already hold their whole sentence.
            Self::ToleranceNotReached(evidence)
            | Self::InputNote(evidence)
            | Self::OtherMigration(evidence)
            | Self::MembershipError(evidence)
            | Self::NoMethod(evidence)
            | Self::NoWayBack(evidence)
            | Self::HeldByOther(evidence) => f.write_str(evidence),

            // How good a plan is.
            Self::Minimal { bound } => {
                write!(f, "{VERIFIED}: no plan for this goal moves fewer than {}", plural(bound, "slot"))
            }
            Self::NotMinimal { slots, bound } => write!(f, "{slots} slots move, but the lower bound is {bound}"),
            Self::LoadBound { slots, bound } => {
                write!(f, "{VERIFIED}: no plan moves fewer than {bound}; this plan moves {slots}")
            }
            Self::ToleranceBound { slots, bound, has_hot_slots: false } => write!(
                f,
                "{VERIFIED}: reaching the tolerance takes at least {}; this plan does not reach it and moves {slots}",
                plural(bound, "move")
            ),
            Self::ToleranceBound { slots, bound, has_hot_slots: true } => write!(
                f,
                "{VERIFIED}: with the hot slots on the same shards, balancing the rest takes at least {}; this plan \
                 moves {slots}",
                plural(bound, "move")
            ),
            Self::Revert { slots } => write!(f, "{slots} slots return to their previous owners"),
            Self::AllSlotsOwned => f.write_str("every slot has an owner afterwards"),
            Self::Unassigned(slots) => {
                let remain = inflect(count_slots(slots), "slot remains", "slots remain");
                write!(f, "{remain} unassigned after this plan: {}", list_ranges(slots))
            }
            Self::ShareMissed { slots, is_above } => {
                let side = if *is_above { "above" } else { "below" };
                write!(f, "a shard stays {slots} slots {side} its share, which a rebalance evens out")
            }
            Self::Deviation { slots } => {
                write!(f, "after this plan, the largest deviation from a shard's share is {slots:+} slots")
            }
            Self::Emptied(shards) => {
                write!(f, "{} will own no slots but remain active: drain or remove them", list(shards))
            }
            Self::OnlyPinsRemain(shards) => {
                write!(f, "{}: drained except for pinned slots; unpin them to empty it", list(shards))
            }
            Self::SlotsRemain { shards, slots } => {
                write!(f, "{}: not empty yet; {slots} slots remain until a later plan moves them", list(shards))
            }
            Self::NoLoad { metric, shards } => write!(
                f,
                "shards own slots but report no {}: {}; check that the statistics include them",
                metric.as_str(),
                list(shards)
            ),
            Self::UnlistedSlots { missing, moving, moved } => write!(
                f,
                "the statistics omit {missing} assigned slots, including {moving} of the {moved} slots that move: {}",
                if *moving > 0 { "key and byte totals are omitted" } else { "the totals are complete" }
            ),

            // How a plan runs.
            Self::DriverSupports(driver) => write!(f, "driver {} supports every action", driver.as_str()),
            Self::UnsupportedAction { driver, action } => {
                write!(f, "driver {} does not support action {action}", driver.as_str())
            }
            Self::UnenforcedLimits { driver, slots_per_second, bytes_per_second } => {
                let mut limits = Vec::new();
                if let Some(rate) = slots_per_second {
                    limits.push(format!("slots_per_second {rate}"));
                }
                if let Some(rate) = bytes_per_second {
                    limits.push(format!("bytes_per_second {rate}"));
                }
                write!(f, "driver {} does not enforce {}", driver.as_str(), limits.join(" or "))
            }
            Self::TimeWindows(windows) => write!(f, "actions start {} UTC only", join(windows, ", ")),
            Self::NoKeyCopies(methods) => {
                let amounts = methods.iter().map(|method| match method {
                    MigrationMethod::Classic => format!("up to {WINDOW_KEYS} keys or {} MiB", WINDOW_BYTES / MIB),
                    MigrationMethod::Atomic => "all keys of one atomic transfer, which can have 1024 slots".to_owned(),
                });
                write!(
                    f,
                    "at this pace, slotkeeper keeps no copy of the moving keys, so a target's failover can lose {}",
                    amounts.collect::<Vec<_>>().join(", or ")
                )
            }
            Self::NoOpenSlots => f.write_str("no slot is open"),
            Self::StillMigrating { ranges } => {
                write!(f, "{} still being migrated", inflect(ranges, "range is", "ranges are"))
            }
            Self::SlotRepairs { repaired, assigned } => {
                f.write_str(&inflect(
                    repaired,
                    "slot is closed and returned, with its keys, to its recorded owner",
                    "slots are closed and returned, with their keys, to their recorded owners",
                ))?;
                if *assigned > 0 {
                    write!(f, "; {assigned} unassigned slots go to the shards that have them or their neighbors")?;
                }
                Ok(())
            }
            Self::Irreversible { assigned_slots, repaired_slots, repaired_nodes, removed_nodes } => {
                let effects = [
                    (*assigned_slots, "slot", "assigned without a move"),
                    (*repaired_slots, "slot", "repaired"),
                    (*repaired_nodes, "node", "repaired"),
                    (*removed_nodes, "node", "reset and removed"),
                ];
                let mut phrases = Vec::new();
                for (count, noun, effect) in effects {
                    if count > 0 {
                        let verb = if count == 1 { "is" } else { "are" };
                        phrases.push(format!("{} {verb} {effect}", plural(count, noun)));
                    }
                }
                write!(f, "{}: a rollback does not undo that", phrases.join(", and "))
            }
            Self::AbortEffects => f.write_str(
                "an abort completes the slots in flight where possible and rolls back the others; keys that already \
                 moved are unavailable until they are back on the source",
            ),
            Self::CoversRoll { author, nodes } => write!(
                f,
                "an approval covers the whole roll: until this plan expires, {author} may switch each shard over and \
                 back once, among the present {}, and take each of them back once if it restarts empty",
                plural(nodes, "node")
            ),
            Self::Distance { round_trip_ms, factor } => write!(
                f,
                "a round trip from slotkeeper to the servers takes {round_trip_ms} ms; on a host near them, the \
                 rollout would be about {factor} times as fast"
            ),
            Self::CrowdedSlots { slots, seconds, is_rate_limited } => write!(
                f,
                "{} will be open for {}about {seconds} s; meanwhile, scripts, transactions and commands that use \
                 several keys of such a slot can fail, as those of a job queue do; {}pause their clients, or choose a \
                 quiet time",
                list(slots.iter().map(|(slot, keys)| format!("slot {slot} ({})", plural(keys, "key")))),
                only_if(slots.len() > 1, "up to "),
                only_if(*is_rate_limited, "raise bytes_per_second, "),
            ),

            // What the clients of a cache see.
            Self::EmptyCache { slots, shards } => {
                write!(f, "{slots} slots of {} start with an empty cache", list(shards))
            }
            Self::CacheValues(ValueHandling::Moved) => f.write_str(
                "the controller moves the values, except those of memcached keys above 239 bytes; a full target evicts \
                 other values to make room",
            ),
            Self::CacheValues(ValueHandling::PlainKeys) => f.write_str(
                "the controller does not move plain keys; only values that a slotkeeper client uses during the overlap are kept",
            ),
            Self::CacheValues(ValueHandling::NoAccess(probe)) => write!(
                f,
                "with the probe `{}`, the controller moves no values; only those that clients use during the overlap are kept",
                probe.as_str()
            ),
            Self::CacheValues(ValueHandling::NoOverlap) => {
                f.write_str("the slots move without their values, because the overlap is 0")
            }
            Self::FilledReplicas(nodes) => {
                write!(f, "on memcached, the controller copies the values of the shard to {}", list(nodes))
            }
            Self::UnfilledReplicas(nodes) => write!(
                f,
                "with plain keys or this probe, the controller copies no existing values to {}",
                list(nodes)
            ),
            Self::CachePromotion(nodes) => write!(
                f,
                "{} will serve only the values that they already have; a promotion has no overlap",
                list(nodes)
            ),
            Self::StaleAfterRevert => f.write_str("slots return to shards that may still cache stale values"),
            Self::StaleAfterOutage(nodes) => {
                write!(f, "{} may still cache values from before the outage; flush them first", list(nodes))
            }
            Self::PlainKeys(shards) if shards.is_empty() => {
                f.write_str("keys are plain, so a server that joins must be empty")
            }
            Self::PlainKeys(shards) => write!(
                f,
                "keys are plain, so {} will serve any old values that they have for their new slots",
                list(shards)
            ),

            // Keys that a plan gives up or puts at risk.
            Self::AbandonedKeys { slots, shards } => write!(
                f,
                "the keys in {} of {} are lost: the slots are assigned without reading their source",
                plural(slots, "slot"),
                list(shards)
            ),
            Self::MovedKeysLost(slots) => write!(
                f,
                "the keys that had already moved to a lost node are lost, in {} ({}), unless its replica has taken over",
                plural(count_slots(slots), "slot"),
                list_ranges(slots)
            ),
            Self::EmptyHeirs(nodes) => {
                write!(f, "all keys are lost in the slots that go to {}, which has none of them", list(nodes))
            }
            Self::UnknownOwner(slots) => write!(
                f,
                "no known node owns {} ({}); if the cluster has forgotten a server that does, its keys there are lost, \
                 unless a repair takes it back with the option `add`",
                plural(count_slots(slots), "slot"),
                list_ranges(slots)
            ),
            Self::LostNodesFrozen(nodes) => write!(
                f,
                "{} is marked as lost, but accepts connections without replying, so it may only be frozen and still \
                 have its keys",
                list(nodes)
            ),
            Self::LostNodesRunning(nodes) => write!(
                f,
                "{} is marked as lost but is running, so its keys could be discarded; drain it without the \
                 option `lost` (undrain it first if it is listed as lost); if another server now has its address, give \
                 the node an unused address",
                list(nodes)
            ),
            Self::Exposed { exposure, shards, .. } => match exposure {
                Exposure::NoReplica => write!(f, "no replica could take over the slots of {}", list(shards)),
                Exposure::OneZone => write!(f, "all nodes of {} are in one zone", list(shards)),
            },
            Self::OnOneHost { shards, .. } => write!(f, "no replica on another host could replace {}", list(shards)),
            Self::AllReplicasReplaced(shards) => write!(
                f,
                "{}: all replicas are replaced, so none is in sync until a full resync completes",
                list(shards)
            ),
            Self::NoReplica { target, source } => write!(f, "{target} has no replica, unlike its source {source}"),
            Self::NoReachableReplica { target, .. } => write!(f, "{target} has no reachable replica"),
            Self::NoPersistence { target, source, is_known } => {
                write!(f, "{target} has no {}persistence, unlike its source {source}", only_if(!is_known, "known "))
            }
            Self::SlotLossBug { nodes, returning } => {
                if !returning.is_empty() {
                    write!(f, "this plan returns slots {} to a node that has had them before; ", list(returning))?;
                }
                write!(f, "{}: {}", list(nodes), ServerVersion::SLOT_LOSS_WARNING)
            }

            // Whether the servers are ready for a plan.
            Self::AllReachable => f.write_str("every node that the plan needs is reachable"),
            Self::UnavailableReplicas(nodes) => write!(f, "unavailable replicas: {}", list_with_details(nodes)),
            Self::UnavailablePrimaries { nodes, includes_drained } => write!(
                f,
                "unavailable primaries: {}: {}; then propose the plan again, or start it again if it is approved{}",
                list_with_details(nodes),
                describe_treatment(nodes),
                only_if(*includes_drained, "; if a drained node is gone for good, drain it with the option `lost`")
            ),
            Self::NoDrift => {
                f.write_str("the nodes agree with the slot table, apart from any slots that this plan fixes")
            }
            Self::BlockingDrift(drift) => {
                write!(
                    f,
                    "{}{}",
                    summarize(drift),
                    only_if(drift.len() > FINDINGS_MAX, ": a check of the cluster lists all")
                )
            }
            Self::ServersCanJoin => f.write_str("every new server is unused and compatible with the cluster"),
            Self::NodesCanLeave => f.write_str("no slot or replica depends on the nodes to remove"),
            Self::NodesLeaveLast => {
                f.write_str("the drained nodes are reset and removed last; a rollback is possible until then")
            }
            Self::RejectsWrites { node, detail } => write!(f, "{node} rejects writes: {detail}"),
            Self::RejectsReplica(node) => write!(
                f,
                "{node} cannot write to its disk, so it rejects a new replica; fix the disk, or switch over first if \
                 the shard has a synchronized replica"
            ),
            Self::TooFewReplicas { primary, shortage, is_temporary, .. } => write!(
                f,
                "the shard of {primary} would reject writes{}: min-replicas-to-write is {}, and {} would be left",
                only_if(*is_temporary, " during the rollout"),
                shortage.required,
                plural(shortage.replicas, "synchronized replica")
            ),
            Self::AllPermitted => f.write_str("the controller's user may run all required commands"),
            Self::PermissionsHidden => {
                f.write_str("permissions could not be checked: the controller's user needs +acl|whoami +acl|dryrun")
            }
            Self::PermissionsUncheckable => f.write_str("permissions are not checked in advance before Redis 7"),
            Self::CommandsDenied { node, user, commands } => {
                write!(f, "{node}: {} may not run {}", user.as_deref().unwrap_or("the user"), commands.join(", "))
            }
            Self::UnknownFacts { node, facts } => write!(f, "cannot read {} on {node}", facts.join(", ")),
            Self::ShortNodeTimeouts(nodes) => write!(
                f,
                "cluster-node-timeout is short, so a migration may trigger a failover: {}",
                list(nodes.iter().map(|(node, timeout_ms)| format!("{node} ({timeout_ms} ms)")))
            ),
            Self::DifferentSettings { node, model, differences } => {
                write!(f, "unlike {model}, {node} {}", differences.join(", "))
            }
            Self::MissingModule { node, source, module, is_known } => {
                write!(f, "{node} {} the module {module:?} of {source}", if *is_known { "lacks" } else { "may lack" })
            }

            // Versions and migration methods.
            Self::CompatibleVersions { newest } => write!(f, "no target runs an older release series than {newest}"),
            Self::UnsupportedVersions { nodes, oldest: (major, minor) } => {
                write!(f, "servers older than {major}.{minor} are not supported: {}", list_with_details(nodes))
            }
            Self::OlderTarget { source: (source, newer), target: (target, older) } => write!(
                f,
                "{source} runs {newer} and {target} runs {older}: an older server may be unable to restore keys from a \
                 newer one"
            ),
            Self::UnreadableKeys { source: (source, newer), target: (target, older) } => write!(
                f,
                "{target} ({older}) cannot restore keys from {source} ({newer}); upgrade it or choose another target"
            ),
            Self::UnloadableCopy { node: (node, older), primary: (primary, newer) } => {
                write!(f, "{node} ({older}) cannot load the data of {primary} ({newer})")
            }
            Self::Method { choice, routes, all_routes, .. } => {
                f.write_str(match choice.method {
                    MigrationMethod::Atomic => "atomic",
                    MigrationMethod::Classic => "classic (key by key)",
                })?;
                if routes < all_routes {
                    write!(f, " for {routes} of {all_routes} shard pairs")?;
                }
                write!(f, ": {}", choice.reason)
            }

            // What the clients of Redis see.
            Self::NoReplicaReaders => f.write_str("no client reads from replicas now"),
            Self::ReplicaReads { has_readers, sources, emptied } => {
                let unknown = "it is unknown whether clients would read from replicas";
                f.write_str(if *has_readers { "clients read from replicas" } else { unknown })?;
                if !sources.is_empty() {
                    write!(
                        f,
                        "; {} can answer nil for moved keys; if that matters, read from the primaries during the rollout",
                        list(sources)
                    )?;
                }
                if !emptied.is_empty() {
                    write!(
                        f,
                        "; {} can answer nil while copying another shard after the drain; allow CONFIG SET, or turn \
                         cluster-allow-replica-migration off there",
                        list(emptied)
                    )?;
                }
                Ok(())
            }
            Self::CachingClients(nodes) => write!(
                f,
                "clients cache replies ({}): a cached nil of a moved slot is never invalidated, so clear their caches \
                 afterwards",
                list(nodes)
            ),
            Self::KeyspaceSubscribers(nodes) => write!(
                f,
                "clients may follow keyspace events ({}): a move can report its keys as deleted, and later events come \
                 from the target, so subscribe there too",
                list(nodes)
            ),
            Self::ShardedChannels(nodes) => write!(
                f,
                "clients use sharded channels ({}): a subscription ends when its slot moves, so check that they \
                 subscribe again",
                list(nodes)
            ),

            // The sizes of keys, and memory.
            Self::NoBigKeys { measured, limit_bytes } => {
                write!(f, "none of {measured} keys sampled is above {}", format_size(*limit_bytes))
            }
            Self::NoKeysSampled { limit_bytes } => write!(
                f,
                "no keys were sampled: keys above {} are migrated only if this check is acknowledged",
                format_size(*limit_bytes)
            ),
            Self::UnknownKeySizes { limit_bytes, .. } => write!(
                f,
                "key sizes are unknown, so keys above {} may block both nodes: allow MEMORY USAGE",
                format_size(*limit_bytes)
            ),
            Self::BigKeys { keys, node_timeout_ms, .. } => {
                let sizes =
                    keys.iter().map(|key| format!("slot {}: \"{}\" {}", key.slot, key.name, format_size(key.bytes)));
                let largest = keys.first();
                let block_ms = largest.map_or(0, |key| key.bytes / MIGRATE_BYTES_PER_MS);
                write!(f, "{}; migrating such a key blocks both nodes for up to {block_ms} ms", list(sizes))?;
                if let Some(timeout_ms) = node_timeout_ms {
                    write!(f, " (cluster-node-timeout: {timeout_ms} ms)")?;
                }
                Ok(())
            }
            Self::SampleErrors(errors) => write!(f, "could not sample keys: {}", list(errors)),
            Self::UnexplainedMemory(nodes) => write!(
                f,
                "the measured keys do not explain {}; the sizes assume that this data is spread evenly",
                list(nodes.iter().map(|(node, bytes)| format!("{} on {node}", format_size(*bytes))))
            ),
            Self::EnoughMemory => f.write_str("every target has enough memory, based on a sample"),
            Self::UnknownMemory(node) => write!(f, "the free memory of {node} is unknown"),
            Self::LittleMemory { usage, worst_bytes: Some(bytes) } => {
                write!(f, "{usage}, and {} in the worst case", format_size(*bytes))
            }
            Self::LittleMemory { usage, worst_bytes: None } | Self::OutOfMemory(usage) => usage.fmt(f),
            Self::Eviction { usage, .. } => write!(f, "{usage} and evict keys (maxmemory-policy)"),
            Self::ReplicaTooSmall { node, used_bytes, max_bytes } => write!(
                f,
                "{node} uses {used_bytes} bytes, and would evict keys or reject writes at maxmemory {max_bytes}"
            ),
            Self::ReturningKeysEvict(shards) => write!(
                f,
                "the returning keys may not fit into {}, which would then evict keys (maxmemory-policy)",
                list(shards)
            ),

            // Replicas and promotions.
            Self::ReplicaSynchronizing(node) => write!(f, "{node} is still synchronizing"),
            Self::ReplicaUnlinked(node) => write!(f, "{node} has no link to its primary"),
            Self::ReplicaBehind { node, lag_bytes } => {
                write!(f, "{node} is {} MiB behind its primary", lag_bytes / MIB)
            }
            Self::ReplicaUnready { replica, primary, reason } => {
                write!(f, "{replica} cannot take over from {primary} because it ")?;
                match reason {
                    Unready::Unavailable(diagnosis) => write!(f, "is unavailable ({diagnosis})"),
                    Unready::NoReplica => f.write_str("is not a replica"),
                    Unready::Unlinked => f.write_str("has no replication link"),
                }
            }
            Self::StaleReplica { replica, primary, missed } => {
                write!(f, "{replica} takes over from {primary}, and ")?;
                match missed {
                    MissedWrites::Seconds(seconds) => write!(f, "it missed the last {seconds} s of writes"),
                    MissedWrites::Unknown => f.write_str("the age of its data is unknown"),
                    MissedWrites::All => f.write_str("it is empty, so all keys of the shard are lost"),
                }?;
                write!(f, ": restart {primary} if its data is intact")
            }
            Self::DetachedReplica { replica, primary, keys } => write!(
                f,
                "{replica} takes over from {primary} with {} of unknown age, and all other keys of the shard are lost",
                describe_key_count(*keys)
            ),
            Self::Takeover { successors, minority } => {
                match minority {
                    Some((left, total)) => write!(f, "{left} of {total} primaries are left, which is no majority"),
                    None => f.write_str("the primaries have forgotten a lost node"),
                }?;
                write!(
                    f,
                    ", so the plan promotes {} without an election; if a lost primary is only cut off, both sides \
                     accept writes, and one side's writes are deleted when they reconnect",
                    list(successors)
                )
            }
            Self::Lockout { replica, primary, users, refuses_primary, .. } => {
                let mut refused = Vec::new();
                for user in users {
                    refused.push(format!("the ACL user {user:?}, which it lacks"));
                }
                if *refuses_primary {
                    refused.push("its former primary, which has no masterauth".to_owned());
                }
                write!(f, "in place of {primary}, {replica} would refuse {}", refused.join(", and "))
            }
            Self::OrphanedPrimaries(nodes) => write!(
                f,
                "{} will have no replica, so a spare replica of another shard can move there by itself; add a replica, \
                 or set cluster-allow-replica-migration no",
                list(nodes)
            ),
            Self::EmptiedNodesFollow { nodes, is_repair: true } => {
                write!(f, "{} will become a replica of another shard once empty; remove it afterwards", list(nodes))
            }
            Self::EmptiedNodesFollow { nodes, is_repair: false } => write!(
                f,
                "{} would copy another shard once empty, so the rollout turns cluster-allow-replica-migration off \
                 there for the last moves, if CONFIG SET is allowed",
                list(nodes)
            ),

            // Stray keys, and what a repair does.
            Self::Fault(finding) => finding.fmt(f),
            Self::Restarted(node) => write!(f, "{node} has lost its node ID, and is no longer a member of the cluster"),
            Self::Forgotten(node) => {
                write!(f, "all other nodes have forgotten {node}, so someone may have removed it on purpose")
            }
            Self::GivenUp(node) => write!(f, "{node} is declared lost"),
            Self::UncountedStrayKeys(node) => {
                write!(f, "cannot count the stray keys of {node}, which the change could delete")
            }
            Self::StrayKeysOnSources(shards) => write!(
                f,
                "these nodes hold keys in slots that they do not own, and can delete them once they are drained: {}; \
                 to recover the keys, repair the cluster first",
                list(shards.iter().map(|(shard, keys)| format!("{shard} (at least {keys})")))
            ),
            Self::StrayKeysOnReplica(node) => write!(
                f,
                "the plan returns slots to the shard of {node}, which may hide keys that only this replica has: \
                 first adopt the cluster again with the option `replace`"
            ),
            Self::StrayKeysNeedReplica(node) => write!(
                f,
                "{node} cannot give up its stray keys without a replica of its own: set min-replicas-to-write to 0 on \
                 it until the repair has ended"
            ),
            Self::CollectedKeys(holders) => write!(
                f,
                "clients cannot read {}; the plan moves such keys to the owners of their slots, which brings back any \
                 that clients have deleted there",
                list(holders.iter().map(|(node, keys)| describe_keys_on(*keys, node)))
            ),
            Self::DiscardedKeys { holders, moves_slots } => write!(
                f,
                "the plan deletes {}, which clients cannot read and which may be the only copies{}",
                list(holders.iter().map(|(node, keys, _)| describe_keys_on(*keys, node))),
                only_if(*moves_slots, "; a node keeps those in the slots that it receives")
            ),
            Self::KeysLostOnPromotion { replicas, can_repair } => write!(
                f,
                "Valkey deletes the stray keys of a replica that takes over: {}; clients cannot read them, but they may \
                 be the only copies, so {}",
                list(replicas.iter().map(|(node, keys)| describe_keys_on(*keys, node))),
                if *can_repair {
                    "run a repair first to keep them"
                } else {
                    "take a backup of that server first if they matter"
                }
            ),
            Self::NewIdentities { servers, are_empty } => write!(
                f,
                "the plan takes in {} as a node that has lost its ID or its peers{}",
                list(servers.iter().map(|(node, keys)| format!("{node} ({})", describe_key_count(*keys)))),
                only_if(!are_empty, "; make sure that the server and its keys belong to this cluster")
            ),
            Self::ReplicaAhead { replica, keys, primary, primary_keys } => {
                let primary_count = primary_keys.map_or_else(|| describe_key_count(None), |keys| keys.to_string());
                write!(f, "{replica} has {} but its primary {primary} has {primary_count}", describe_key_count(*keys))
            }
            Self::UnreadReplica { replica, empty_primary } => {
                write!(f, "{replica} cannot be read and its primary {empty_primary} is empty")
            }

            // Risks that a cluster has without any plan.
            Self::InMaintenance(nodes) => write!(f, "in maintenance, and possibly stopped: {}", list(nodes)),
            Self::NearlyFull { usage, .. } => {
                let (node, used, capacity) = (&usage.node, format_size(usage.bytes), format_size(usage.capacity_bytes));
                if usage.is_host_memory {
                    write!(f, "{node} uses {used} of the {capacity} that its host has, and has no maxmemory")
                } else {
                    write!(f, "{node} uses {used} of its maxmemory of {capacity}, at which it refuses writes")
                }
            }
            Self::Volatile(nodes) => write!(f, "a restart loses all keys of {}: persistence is off", list(nodes)),
            Self::UnknownReplica { primary, replicas, downstream } => write!(
                f,
                "{primary} has {} in the cluster, but replicates to {}",
                plural(replicas, "replica"),
                join(downstream, ", ")
            ),
            Self::PrimariesConcentrated { domain, primaries, all_primaries, can_spread } => write!(
                f,
                "{domain} has {primaries} of {all_primaries} primaries, so losing it leaves no majority to elect their \
                 replicas{}",
                only_if(*can_spread, ": balance the primaries to spread them")
            ),
            Self::WrongPort(fault) => f.write_str(fault),
            Self::LeftoverSetting(change) => write!(f, "{change}; the next rollout restores it"),

            // Drift of slots.
            Self::Uncovered { slots, owner } => {
                write!(f, "{}: not owned by any node; {}", name_slots(slots), describe_recorded_owner(owner.as_ref()))
            }
            Self::TwoOwners { slots, claimants, owner } => {
                write!(
                    f,
                    "{}: claimed by {}; {}",
                    name_slots(slots),
                    claimants.join(" and "),
                    describe_recorded_owner(owner.as_ref())
                )
            }
            Self::ForeignClaim { slots, claimants, owner } => {
                let recorded_owner = describe_recorded_owner(owner.as_ref());
                write!(f, "{}: owned by {}; {recorded_owner}", name_slots(slots), claimants.join(" and "))
            }
            Self::SecondPrimary { slots, claimants, owner } => {
                write!(
                    f,
                    "{}: owned by {}, a second primary of shard {owner}",
                    name_slots(slots),
                    claimants.join(" and ")
                )
            }
            Self::ThirdPartyClaim { slots, claimant, owner } => write!(
                f,
                "{}: being migrated, but owned by {claimant}, which is neither source nor target; recorded owner: {}",
                name_slots(slots),
                owner.as_deref().unwrap_or("none")
            ),
            Self::StaleView { slots, node, is_down } => write!(
                f,
                "{}: {node} has a stale view of the owner{}",
                name_slots(slots),
                only_if(*is_down, "; its clients receive CLUSTERDOWN")
            ),
            Self::Migrating { slots, node, to } => write!(f, "{}: {node} is migrating to {to}", name_slots(slots)),
            Self::Importing { slots, node, from } => {
                write!(f, "{}: {node} is importing from {from}", name_slots(slots))
            }
            Self::OpenAtReplica { slots, replica, primary } => {
                write!(f, "{}: open on replica {replica}, but closed on its primary {primary}", name_slots(slots))
            }
            Self::StrayKeys { node, keys } => {
                write!(
                    f,
                    "{node} holds {} that clients cannot read, in slots that it does not own",
                    plural(keys, "key")
                )
            }
            Self::ClusterDown { primaries, unassigned } => {
                write!(f, "the cluster is down on {}: clients receive CLUSTERDOWN", list_peers(primaries))?;
                if unassigned.is_empty() { Ok(()) } else { write!(f, "; {} are unassigned", name_slots(unassigned)) }
            }

            // Drift of nodes.
            Self::Absent { node, absence, outage: Some(outage) } => {
                write!(f, "{}; {outage}", describe_absence(node, absence))
            }
            Self::Absent { node, absence, outage: None } | Self::Departed { node, absence } => {
                f.write_str(&describe_absence(node, absence))
            }
            Self::LostOwner { node, absence } => {
                write!(f, "{}; it is marked as lost but still owns slots", describe_absence(node, absence))
            }
            Self::Duplicate { id, node, duplicate } => {
                write!(f, "{node} and {duplicate} are both running as node {id}")
            }
            Self::Unhealthy { node, detail } => f.write_str(&prefix_with_node(node, detail)),
            Self::OwnerFlaggedFailed { replica, owner } => {
                write!(f, "{replica} still flags {owner} as failed: its clients receive CLUSTERDOWN")
            }
            Self::OwnerUnknownToReplica { replica, slots } => {
                write!(f, "{replica} knows no owner of {}: its clients receive CLUSTERDOWN", name_slots(slots))
            }
            Self::MarkedFailed { node, peers } => {
                write!(f, "{node} is reachable, but is marked fail by {}", list_peers(peers))
            }
            Self::StaleAddress { node, peers } => {
                write!(f, "the current address of {node} is unknown to {}", list_peers(peers))
            }
            Self::UnknownToPeers { node, peers } => write!(f, "{} does not know {node}", list_peers(peers)),
            Self::Handshake { address, peers } => {
                let address = address.as_deref().unwrap_or("no address");
                write!(f, "a node at {address} is in handshake, known to {}", list_peers(peers))
            }
            Self::UnknownNode { id, address, peers, was_removed, is_dead_owner } => write!(
                f,
                "node {id} at {} {} known to {}{}",
                address.as_deref().unwrap_or("no address"),
                if *was_removed { "was removed but is still" } else { "is not in the topology but is" },
                list_peers(peers),
                only_if(*is_dead_owner, "; it is down and owns slots")
            ),
            Self::Failover { shard, from, to } => write!(f, "{to} is primary of shard {shard}, not {from}"),
            Self::WrongRole { node, shard, role } => match role {
                WrongRole::Demoted => write!(f, "{node} should be the primary of shard {shard}, but is a replica"),
                WrongRole::Promoted => write!(f, "{node} should be a replica in shard {shard}, but is a primary"),
                WrongRole::TakenForPrimary => {
                    write!(f, "{node} is a replica in shard {shard}, but its peers take it for a primary")
                }
                WrongRole::FollowsOtherShard(other) => write!(f, "{node} of shard {shard} replicates {other}"),
                WrongRole::FollowsReplica(other) => {
                    write!(f, "{node} replicates {other}, which is not the primary of shard {shard}")
                }
                WrongRole::FollowsOldAddress(other) => write!(f, "{node} tries to replicate {other} at an old address"),
            },
        }
    }
}

impl Display for MemoryUsage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let limit = only_if(self.is_host_memory, " host memory (maxmemory is not set)");
        write!(f, "{} would use {} of {}{limit}", self.node, format_size(self.bytes), format_size(self.capacity_bytes))
    }
}

impl Display for Outage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let replicas = only_if(!self.has_replica, ", and no replica is reachable");
        let others = only_if(self.stops_cluster, "; other primaries reply with CLUSTERDOWN");
        write!(f, "it is a primary, and its {} slots are unavailable{replicas}{others}", self.slots)
    }
}

fn describe_absence(node: &str, absence: &Absence) -> String {
    match absence {
        Absence::NoReply(error) => prefix_with_node(node, error),
        Absence::NoAddress => format!("{node} stands for a node whose address another server has taken"),
        Absence::Outside => format!("{node} does not know this cluster"),
        Absence::OtherId { is_empty: true } => format!("{node} has returned empty, with a new node ID"),
        Absence::OtherId { is_empty: false } => format!("{node} has another node ID than the recorded one"),
        Absence::NoId => format!("{node} does not report its node ID"),
    }
}

/// Returns advice on how to make the first of these unavailable nodes available again.
fn describe_treatment(nodes: &[(Name, Diagnosis)]) -> String {
    match nodes.first().and_then(|(_, diagnosis)| diagnosis.condition.remedy()) {
        // A remedy can have steps that the CLI shows as commands and the console as buttons. This text is stored with
        // the plan and shown by both, so it can only quote a remedy that has no steps.
        Some(remedy) if remedy.steps().is_empty() => remedy.to_string(),
        _ => "check the cluster".to_owned(),
    }
}

fn describe_key_count(keys: Option<u64>) -> String {
    keys.map_or_else(|| "an unknown number of keys".to_owned(), |keys| plural(keys, "key"))
}

fn describe_keys_on(keys: u64, node: impl Display) -> String {
    format!("{} on {node}", plural(keys, "key"))
}

/// Puts the node's name in front of `evidence`, unless that begins with it.
fn prefix_with_node(node: &str, evidence: &str) -> String {
    if evidence.starts_with(node) { evidence.to_owned() } else { format!("{node}: {evidence}") }
}

fn describe_recorded_owner(owner: Option<&Name>) -> String {
    owner.map_or_else(|| "recorded owner: none".to_owned(), |shard| format!("recorded owner: shard {shard}"))
}

const fn only_if(condition: bool, text: &str) -> &str {
    if condition { text } else { "" }
}
