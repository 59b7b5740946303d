//! Looks at both ends of a move, and notes what that tells for later.

use super::super::protocol::End;
use super::super::sight::{Fault, Sight, has_gone_over, member_ids, primary};
use super::super::{advice, hold};
use super::{Aim, Mover, Pair};
use crate::cluster_nodes::Flag;
use crate::domain::{NodeId, Slot, SlotSet};

impl Mover<'_> {
    /// Both ends, each the primary of its shard by what both say; none when the slots have arrived and the source, emptied,
    /// has become a replica of somebody by itself (`cluster-allow-replica-migration`).
    pub(super) async fn look(&mut self, slots: &[Slot], aim: Aim) -> Result<Option<Pair>, Fault> {
        let (links, cluster) = (self.links, Some(&self.job.cluster));
        let (source, target) = futures::join!(
            primary(links, cluster, self.from, &self.hints.0, slots),
            primary(links, cluster, self.to, &self.hints.1, slots),
        );
        let (source, target) = match (source, target) {
            (Ok(source), Ok(target)) => (source, target),
            (source, target) => {
                if self.has_ended(slots, aim, [source.as_ref().ok(), target.as_ref().ok()]) {
                    return Ok(None);
                }
                return Err(source.err().or_else(|| target.err()).expect("one of them failed"));
            }
        };
        if source.id == target.id {
            return Err(Fault::Lasting(format!("{} is the primary of both shards", source.node)));
        }
        // Or it runs on, removed: nothing that names the other is taken by either.
        if !source.knows(self.to) && !target.knows(self.from) {
            self.note_half(slots, |slot| source.end(slot).flag.is_none() && target.end(slot).flag.is_none());
            return Err(source.parted_from(&target, self.job.ending));
        }
        for (one, other, shard) in [(&source, &target, self.from), (&target, &source, self.to)] {
            if let Some(why) = one.doubted_by(other, shard) {
                return Err(Fault::Passing(why));
            }
        }
        self.loss_check.record(links, self.job, &[&source.node, &target.node], slots).await?;
        self.seen = true;
        self.warn_of_failover(slots, &source, &target);
        if aim == Aim::There {
            self.warn_of_hidden_keys(slots, &source, &target);
        }
        self.hints = (source.id.clone(), target.id.clone());
        self.note_keys(slots, &target);
        for slot in slots {
            let (here, there) = (source.end(*slot), target.end(*slot));
            if here.is_home() && there.is_untouched() {
                self.unclean.remove(slot);
            } else {
                self.unclean.insert(*slot);
            }
            let owns = |end: &End<NodeId>| end.owner.as_ref() == Some(&end.me);
            // Redis 8.4 counts no keys of slots that are not open there, and after a failover there may be some.
            let has_none = |end: &End<NodeId>| end.keys == 0 && (end.flag.is_some() || self.job.failed_over.is_empty());
            for (owner, mine, other) in [(&source, &here, &there), (&target, &there, &here)] {
                if owns(mine) && !owns(other) && has_none(other) {
                    self.past.trusted.insert(*slot, Some(owner.history.clone()));
                } else if owns(mine) && mine.flag.is_none() && other.keys > 0 {
                    self.past.trusted.insert(*slot, None);
                }
            }
        }
        if !self.one_database {
            for end in [&source, &target] {
                end.has_one_database(&*links.shared(&self.job.cluster, &end.node).await?).await?;
            }
            self.one_database = true;
        }
        let (from, to) = (member_ids(self.from), member_ids(self.to));
        self.held.clear();
        for sights in [(&source, &target), (&target, &source)] {
            self.held.extend(hold::held(links, self.job, sights, [&from, &to], slots).await);
        }
        Ok(Some(Pair { source, target }))
    }

    /// Whether the slots are where one end says by itself that they are, since the other copies somebody by now; what it says is also
    /// enough to know that nothing was begun.
    fn has_ended(&mut self, slots: &[Slot], aim: Aim, [source, target]: [Option<&Sight>; 2]) -> bool {
        if let Some(source) = source {
            // The other way round: the target has given back all that it had.
            if aim == Aim::Home && has_gone_over(source, self.to, slots.iter().copied()) {
                return true;
            }
            self.note_half(slots, |slot| source.end(slot).is_home());
        }
        if let Some(target) = target {
            if has_gone_over(target, self.from, slots.iter().copied()) {
                self.arrived = aim == Aim::Home;
                return true;
            }
            self.note_keys(slots, target);
            self.note_half(slots, |slot| target.end(slot).is_untouched());
        }
        // After a restore one end may be gone for good. Where the other has nothing open, nothing is half way.
        for (sight, gone) in [(source, self.to), (target, self.from)] {
            if let Some(sight) = sight
                && !sight.knows(gone)
            {
                self.note_half(slots, |slot| sight.end(slot).flag.is_none());
            }
        }
        false
    }

    /// Notes of which slots the target has keys.
    fn note_keys(&mut self, slots: &[Slot], target: &Sight) {
        for slot in slots {
            if target.end(*slot).keys > 0 {
                self.past.there.insert(*slot);
            } else {
                self.past.there.remove(slot);
            }
        }
    }

    /// Tells that the target is another one than before, with slots half way: also those that an earlier leader opened.
    fn warn_of_failover(&self, slots: &[Slot], source: &Sight, target: &Sight) {
        // If the table has already followed the failover, only the source's flags still name the former primary.
        let flagged = slots.iter().find_map(|slot| match source.view.flag(*slot) {
            Some(Flag::Migrating(to)) if *to != target.id && member_ids(self.to).contains(to) => Some(to),
            _ => None,
        });
        let before = flagged.unwrap_or(&self.hints.1);
        // Valkey puts the new primary into the flag.
        let is_it = |to: &NodeId| to == before || target.is_valkey && *to == target.id;
        let is_open = |slot: &Slot| matches!(source.view.flag(*slot), Some(Flag::Migrating(to)) if is_it(to));
        if *before != target.id && (self.opened || slots.iter().any(is_open)) {
            let (slots, before, now) = (advice::named(slots), self.named(before), &target.node);
            self.job.warn(&format!(
                "{slots}: their target {before} failed over to {now} in the middle: keys that had not reached its replica are lost"
            ));
        }
    }

    /// Warns about partly migrated slots that the source no longer redirects. Redis does not replicate the `MIGRATING`
    /// state, so a promoted replica reports the keys that have already moved as missing.
    fn warn_of_hidden_keys(&self, slots: &[Slot], source: &Sight, target: &Sight) {
        let is_hidden = |slot: &Slot| source.end(*slot).is_home() && target.end(*slot).keys > 0;
        let hidden: SlotSet = slots.iter().copied().filter(is_hidden).collect();
        if !hidden.is_empty() {
            self.job.warn(&format!(
                "slots {hidden}: the source {} stopped redirecting clients during the migration, for example after a \
                 failover; keys that had moved to {} read as missing, and deleting them had no effect",
                source.node, target.node
            ));
        }
    }

    fn note_half(&mut self, slots: &[Slot], is_clean: impl Fn(Slot) -> bool) {
        if !self.opened && !self.seen {
            for slot in slots.iter().filter(|slot| is_clean(**slot)) {
                self.unclean.remove(slot);
            }
        }
    }
}
