//! The rules by which a shard takes and gives up a slot. They use no I/O and no clock, and `model` checks them.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{ShardId, Slot, SlotRange, Topology, Version};

/// What a shard has of one slot. Each version is the fencing number of a claim.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Status {
    Absent,
    /// The shard has all records, and serves them if it is the owner.
    Held,
    /// The source of a move has stopped serving.
    Frozen {
        fence: Version,
        to: ShardId,
    },
    /// The target of a move has this many pages.
    Incoming {
        fence: Version,
        pages: u64,
    },
    /// The target of a move has all records.
    Staged {
        fence: Version,
    },
}

/// What a shard's topology says about one slot.
#[derive(Clone, Copy, Debug)]
pub struct View {
    pub version: Version,
    pub is_owner: bool,
    /// Whether the slot is moving to or from this shard.
    pub is_moving: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("the claim has ended")]
    Fenced,
    #[error("the page is out of order")]
    Disordered,
    #[error("neither the source nor the target has the current data")]
    Missing,
}

impl View {
    pub fn of(topology: &Topology, shard: &ShardId, slot: Slot) -> Self {
        let mut own_moves = topology.moving.iter().filter(|moving| moving.from == *shard || moving.to == *shard);
        Self {
            version: topology.version,
            is_owner: topology.table.owner(slot) == Some(shard),
            is_moving: own_moves.any(|moving| moving.range.contains(slot)),
        }
    }

    /// Returns whether the view includes the start of a claim. After a restore, it tells nothing about earlier claims.
    fn knows(self, fence: Version) -> bool {
        self.version.generation == fence.generation && self.version >= fence
    }
}

impl Status {
    pub const fn fence(&self) -> Option<Version> {
        match self {
            Self::Absent | Self::Held => None,
            Self::Frozen { fence, .. } | Self::Incoming { fence, .. } | Self::Staged { fence } => Some(*fence),
        }
    }

    /// Returns whether the records of a slot stay when its status changes to `next`.
    pub fn keeps_records(&self, next: &Self) -> bool {
        match (self, next) {
            (Self::Absent, _) | (_, Self::Absent) | (Self::Incoming { .. }, Self::Held) => false,
            (_, Self::Held | Self::Frozen { .. }) => true,
            _ => self.fence() == next.fence(),
        }
    }

    /// Finishes or undoes a move whose result `view` shows.
    pub fn settle(&self, view: View) -> Self {
        match self {
            _ if !self.fence().is_some_and(|fence| view.knows(fence)) => self.clone(),
            Self::Frozen { .. } if !view.is_owner => Self::Absent,
            Self::Staged { .. } if view.is_owner => Self::Held,
            _ if view.is_moving => self.clone(),
            Self::Frozen { .. } => Self::Held,
            _ => Self::Absent,
        }
    }

    /// Begins a move on its source, and thaws what an earlier claim has frozen. Only a held slot needs a copy.
    pub fn export(&self, view: View, fence: Version, target: &ShardId, target_holds: bool) -> Result<Self, Conflict> {
        check(view.knows(fence) && view.is_moving && view.is_owner && self.fence() < Some(fence))?;
        match self {
            Self::Held => Ok(Self::Held),
            Self::Frozen { fence, .. } if view.knows(*fence) => Ok(Self::Held),
            // A restored controller repeats moves, and only their targets know which of them had finished.
            _ if target_holds => Ok(Self::Absent),
            Self::Frozen { to, .. } if to == target => Ok(Self::Held),
            _ => Err(Conflict::Missing),
        }
    }

    pub fn freeze(&self, view: View, fence: Version, target: &ShardId) -> Result<Self, Conflict> {
        let has_data = matches!(self, Self::Held | Self::Frozen { .. });
        check(view.knows(fence) && view.is_moving && view.is_owner && has_data && self.fence() <= Some(fence))?;
        Ok(Self::Frozen { fence, to: target.clone() })
    }

    /// Accepts a page on the target of a move. Page 0 replaces all earlier records.
    pub fn receive(&self, view: View, fence: Version, page: u64, is_last: bool) -> Result<Self, Conflict> {
        check(view.knows(fence) && view.is_moving && !view.is_owner && self.fence() <= Some(fence))?;
        let is_first = page == 0 && self.fence() < Some(fence);
        if !is_first && *self != (Self::Incoming { fence, pages: page }) {
            return Err(Conflict::Disordered);
        }
        Ok(if is_last { Self::Staged { fence } } else { Self::Incoming { fence, pages: page + 1 } })
    }

    /// Takes a slot that has no source.
    pub fn assign(&self, view: View, fence: Version) -> Result<Self, Conflict> {
        check(view.knows(fence) && !view.is_owner && self.fence() < Some(fence)).map(|()| Self::Held)
    }
}

const fn check(is_current: bool) -> Result<(), Conflict> {
    if is_current { Ok(()) } else { Err(Conflict::Fenced) }
}

/// The status of each slot that is not absent, as ascending ranges.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ledger(Vec<(SlotRange, Status)>);

impl Ledger {
    pub fn get(&self, slot: Slot) -> &Status {
        let index = self.0.partition_point(|(range, _)| range.last() < slot);
        self.0.get(index).filter(|(range, _)| range.contains(slot)).map_or(&Status::Absent, |(_, status)| status)
    }

    /// Returns the ranges that take part in a move.
    pub fn list_unsettled(&self) -> Vec<SlotRange> {
        self.0.iter().filter(|(_, status)| status.fence().is_some()).map(|(range, _)| *range).collect()
    }

    pub fn set(&mut self, changed: SlotRange, status: Status) {
        let span = |first: usize, end: usize| {
            (first < end).then(|| SlotRange::new(Slot::at(first), Slot::at(end - 1)).ok()).flatten()
        };
        let mut runs = vec![(changed, status)];
        for (range, status) in &self.0 {
            let (first, end) = (range.first().index(), range.last().index() + 1);
            let rests =
                [span(first, end.min(changed.first().index())), span(first.max(changed.last().index() + 1), end)];
            runs.extend(rests.into_iter().flatten().map(|rest| (rest, status.clone())));
        }
        runs.retain(|(_, status)| *status != Status::Absent);
        runs.sort_by_key(|(range, _)| *range);
        runs.dedup_by(|(next, next_status), (range, status)| {
            let is_continued = status == next_status && range.last().index() + 1 == next.first().index();
            let merged = SlotRange::new(range.first(), next.last()).ok().filter(|_| is_continued);
            *range = merged.unwrap_or(*range);
            is_continued
        });
        self.0 = runs;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ledger_matches_an_array(edits in prop::collection::vec((0..12_usize, 0..12_usize, 0..3_usize), 0..20), is_high: bool) {
            let slot = |index| Slot::at(if is_high { 16372 + index } else { index });
            let statuses = [Status::Absent, Status::Held, Status::Staged { fence: Version::default() }];
            let (mut ledger, mut expected) = (Ledger::default(), [0; 12]);
            for (a, b, status) in edits {
                ledger.set(SlotRange::new(slot(a.min(b)), slot(a.max(b))).unwrap(), statuses[status].clone());
                expected[a.min(b)..=a.max(b)].fill(status);
            }
            prop_assert!((0..12).all(|index| *ledger.get(slot(index)) == statuses[expected[index]]));
            prop_assert_eq!(ledger.0.len(), expected.chunk_by(|a, b| a == b).filter(|run| run[0] != 0).count());
        }
    }
}
