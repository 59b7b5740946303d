//! Reports how the slots that the topology gives to a worker change.

use slotkeeper_core::domain::{SlotNumbers, Version};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{EXPIRY_CHECK_INTERVAL, View, WorkerRange};
use crate::Routes;

/// How the slots of a [`crate::Worker`] have changed. A slot whose number has changed is in both lists, because another
/// process may have owned it meanwhile. Handle `lost` first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotChange {
    /// The slots that the worker has lost, with their former numbers, in ascending order.
    pub lost: Vec<WorkerRange>,
    /// The slots that the worker has gained, in ascending order.
    pub gained: Vec<WorkerRange>,
}

/// The changes to the slots of a [`crate::Worker`].
#[derive(Debug)]
pub struct SlotChanges {
    view: View,
    versions: watch::Receiver<Option<Version>>,
    /// The version from which `owned` was computed.
    version: Option<Version>,
    /// The ownership number of each slot that the last change has left with the worker, and 0 for all other slots.
    owned: SlotNumbers,
}

impl SlotChanges {
    pub(super) fn new(view: View) -> Self {
        Self { versions: view.cache.watch(), view, version: None, owned: SlotNumbers::default() }
    }

    pub(super) async fn wait_until_empty(mut self) {
        // A new subscription owns nothing yet. Load the present slots, or the loop would end at once.
        self.update();
        while !self.owned.is_empty() {
            self.next().await;
        }
    }

    /// Waits until the worker's slots differ from those of the previous change. This method is cancel safe.
    pub async fn next(&mut self) -> SlotChange {
        loop {
            if let Some(change) = self.update() {
                return change;
            }
            // With `release_after`, the slots can also change without a new version, so wake up periodically.
            _ = timeout(EXPIRY_CHECK_INTERVAL, self.versions.changed()).await;
        }
    }

    /// Brings `owned` up to date, and returns the difference if there is one. While the worker has let go of its slots,
    /// there are no routes, and it owns nothing.
    fn update(&mut self) -> Option<SlotChange> {
        let routes = self.view.routes_unless_released();
        let version = routes.as_deref().map(Routes::version);
        if version == self.version {
            return None;
        }
        self.version = version;
        let owned = routes.map(|routes| self.view.list_owned(&routes)).unwrap_or_default();
        if owned == self.owned {
            return None;
        }
        let change = SlotChange { lost: subtract(&self.owned, &owned), gained: subtract(&owned, &self.owned) };
        self.owned = owned;
        Some(change)
    }
}

/// Returns the slots of `numbers` that do not have the same number in `others`.
fn subtract(numbers: &SlotNumbers, others: &SlotNumbers) -> Vec<WorkerRange> {
    let mut rest = numbers.clone();
    for (range, other) in others.runs() {
        for (part, ownership) in numbers.runs_in(range) {
            if ownership == other {
                // The number 0 removes the slots.
                rest.set(part, 0);
            }
        }
    }
    rest.runs().map(|(range, ownership)| WorkerRange { range, ownership }).collect()
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::SlotRange;

    use super::*;

    #[test]
    fn slot_with_another_number_is_both_lost_and_gained() {
        let range = |text: &str| text.parse::<SlotRange>().unwrap();
        let owned = |text, ownership| WorkerRange { range: range(text), ownership };
        let before = SlotNumbers::from(vec![(range("0-99"), 5)]);
        let after = SlotNumbers::from(vec![(range("10-49"), 5), (range("50-59"), 7), (range("16383"), 6)]);
        assert_eq!(subtract(&before, &after), [owned("0-9", 5), owned("50-99", 5)]);
        assert_eq!(subtract(&after, &before), [owned("50-59", 7), owned("16383", 6)]);
    }
}
