//! Who is asked about slots that get an owner, beside that one.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::time::timeout;

use super::super::sight::{AWAY, Fault, Sight, member_ids, members, primaries_of};
use super::super::value::{command, text};
use super::{Claim, Missing, set_slot};
use crate::cluster_nodes::{Flag, Health, Role};
use crate::domain::{NodeId, NodeState, Slot, TopologyShard};

impl Claim<'_> {
    /// All primaries but the lost one's; each must answer that is not given up. A shard that has become replicas by itself
    /// (`cluster-allow-replica-migration`) has none, and nothing of its own; nor has one without slots that was replaced.
    pub(super) async fn primaries(&self, slots: &[Slot]) -> Result<Vec<Sight>, Fault> {
        let (mut seen, mut silent) = (Vec::new(), Vec::new());
        for (shard, look) in self.ask_all(slots).await {
            match look {
                Ok(sight) => seen.push(sight),
                Err(fault) => silent.push((shard, fault)),
            }
        }
        silent.retain(|(shard, _)| !members(shard).all(|node| node.state == NodeState::Lost));
        silent.retain(|(shard, _)| !seen.iter().all(|sight| sight.has_as_replicas(shard)));
        for (shard, fault) in silent {
            if !self.is_replaced(shard, &seen).await {
                return Err(fault);
            }
        }
        Ok(seen)
    }

    /// What all primaries say that answer, but the lost one's.
    pub(super) async fn answers(&self, slots: &[Slot]) -> Vec<Sight> {
        self.ask_all(slots).await.into_iter().filter_map(|(_, look)| look.ok()).collect()
    }

    async fn ask_all(&self, slots: &[Slot]) -> Vec<(&TopologyShard, Result<Sight, Fault>)> {
        let lost = self.lost.map(|shard| &shard.id);
        primaries_of(self.links, Some(&self.job.cluster), &self.job.topology, lost, slots).await
    }

    /// Refuses a server that another node has taken over from, as others say: with its next claim it would take back its whole shard, and what
    /// clients have written since would be gone.
    pub(super) fn not_replaced<'s>(&self, one: &Sight, others: impl IntoIterator<Item = &'s Sight>) -> Missing {
        let Some(shard) = self.shards().find(|shard| member_ids(shard).contains(&one.id)) else { return Ok(()) };
        let mut others = others.into_iter().filter(|other| other.id != one.id);
        others.find_map(|other| one.doubted_by(other, shard)).map_or(Ok(()), |why| Err(Fault::Passing(why)))
    }

    /// Refuses a server that most others leave without an answer: it may be replaced and not hear of it. Nobody waits for who was given up.
    pub(super) fn not_cut_off(&self, one: &Sight) -> Missing {
        let mut given_up = self.lost.map(member_ids).unwrap_or_default();
        let nodes = self.job.topology.shards.iter().flat_map(members);
        given_up.extend(nodes.filter(|node| node.state == NodeState::Lost).map(|node| node.id.clone()));
        let mut one = one.clone();
        for node in one.view.nodes.iter_mut().filter(|node| given_up.contains(&node.id)) {
            node.health = Health::Failed;
        }
        one.is_cut_off().map_or(Ok(()), |why| Err(Fault::Passing(why)))
    }

    /// Whether a node with another id answers in the place of a primary that has no slots, by the table and by those who were `seen`, and that
    /// runs nowhere else: it was reset, or is gone.
    async fn is_replaced(&self, shard: &TopologyShard, seen: &[Sight]) -> bool {
        let primary = &shard.primary;
        let has_slots = |sight: &Sight| {
            let mut lines = members(shard).filter_map(|node| sight.view.node(&node.id));
            lines.any(|line| !line.ranges.is_empty())
        };
        if self.job.topology.table.count_of(&shard.id) > 0
            || seen.iter().any(|sight| has_slots(sight) || sight.takes_for_running(&primary.id))
        {
            return false;
        }
        let ask = async {
            let link = self.links.anew(&self.job.cluster, primary).await.ok()?;
            let id = link.ask(&command(&["CLUSTER", "MYID"]), AWAY).await.ok()?.ok()?;
            text(&id).map(|id| id != primary.id.as_str())
        };
        matches!(timeout(AWAY, ask).await, Ok(Some(true)))
    }

    /// One of the servers that has keys of one of the slots and does not count them, and that slot. After a failover in the middle of a move, or
    /// where somebody closed the slot, Redis from 8.4 on may have some. There it is open from then on.
    pub(super) async fn uncounted<'s>(
        &self,
        others: &'s [Sight],
        slots: &[Slot],
        target: &Sight,
    ) -> Result<Option<(&'s Sight, Slot)>, Fault> {
        let kept = join_all(others.iter().map(|other| self.opened(other, slots, target))).await;
        for (other, kept) in others.iter().zip(kept) {
            if let Some(slot) = kept? {
                return Ok(Some((other, slot)));
            }
        }
        Ok(None)
    }

    /// The first slot of which this server has keys once it imports it; the empty ones are closed again.
    async fn opened(&self, at: &Sight, slots: &[Slot], target: &Sight) -> Result<Option<Slot>, Fault> {
        let is_shut = |slot: &&Slot| {
            let end = at.end(**slot);
            // Or open since an attempt that did not come to its end.
            let is_ours = end.flag.is_none_or(|flag| flag == Flag::Importing(target.id.clone()));
            is_ours && end.owner.as_ref() != Some(&at.id)
        };
        let shut: Vec<Slot> = slots.iter().filter(is_shut).copied().collect();
        if !at.counts_only_its_own() || shut.is_empty() {
            return Ok(None);
        }
        self.order(at, shut.iter().map(|slot| set_slot(*slot, &["IMPORTING", target.id.as_str()])).collect()).await?;
        let link = self.links.shared(&self.job.cluster, &at.node).await?;
        let open = Sight::take(&link, &at.node, &shut).await?;
        let (kept, empty): (Vec<Slot>, Vec<Slot>) = shut.into_iter().partition(|slot| open.end(*slot).keys > 0);
        self.order(&open, empty.iter().map(|slot| set_slot(*slot, &["STABLE"])).collect()).await?;
        Ok(kept.first().copied())
    }

    /// A node that is in no shard of the table, and owns the slot as most of the others say, or runs and has it open with one of them.
    /// It is not asked, and nobody knows what keys it has: one that is down would delete them when it starts and hears of the claim.
    pub(super) fn stranger(&self, slot: Slot, sights: &[Sight], target: &Sight) -> Option<NodeId> {
        let known = |node: &NodeId| self.job.topology.shards.iter().any(|shard| member_ids(shard).contains(node));
        let mut named: BTreeMap<NodeId, usize> = BTreeMap::new();
        for sight in sights.iter().chain([target]) {
            let end = sight.end(slot);
            if let Some(Flag::Migrating(other) | Flag::Importing(other)) = end.flag
                && !known(&other)
                && sight.takes_for_running(&other)
            {
                return Some(other);
            }
            if let Some(owner) = end.owner.filter(|owner| !known(owner)) {
                *named.entry(owner).or_default() += 1;
            }
        }
        named.into_iter().find(|(_, count)| count * 2 > sights.len()).map(|(owner, _)| owner)
    }

    /// A master of the table that has the slot, as somebody says, and was not asked: another node of its shard is the primary.
    pub(super) fn unasked(&self, slot: Slot, sights: &[Sight], target: &Sight) -> Option<NodeId> {
        let all = || sights.iter().chain([target]);
        all().find_map(|sight| {
            let owner = sight.end(slot).owner.filter(|owner| all().all(|asked| asked.id != *owner))?;
            let is_master = sight.view.node(&owner)?.role == Role::Master;
            let known = self.job.topology.shards.iter().any(|shard| member_ids(shard).contains(&owner));
            (known && is_master && sight.takes_for_running(&owner)).then_some(owner)
        })
    }
}
