//! Detects replaced, copied and rolled-back data directories.
//!
//! Each store gets a random incarnation ID when it is created. Each process start (a boot) adds a random boot ID to the
//! store's history. Peers remember each member's latest boot ID. A copy of a store lacks the boot IDs that the original
//! added later, so peers can tell the two apart.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;

/// Number of recent boot IDs sent to peers. A peer that missed this many restarts of a member cannot tell the member's
/// store from a copy.
const RECENT_MAX: usize = 64;
/// Replaces the boot ID in a peer's record to mark that the peer's store is permanently rejected.
const BANNED: &str = "barred";

/// How many times a process has started on this store, and the random IDs of the most recent starts, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootHistory {
    count: u64,
    recent: Vec<String>,
}

impl BootHistory {
    pub(crate) fn with_boot(&self, boot: String) -> Self {
        let recent = std::iter::once(boot).chain(self.recent.iter().cloned()).take(RECENT_MAX).collect();
        Self { count: self.count + 1, recent }
    }

    /// Formats the history as the header value `count:id,id,…`, for example `3:5f0c…,11a9…`.
    pub(crate) fn header(&self) -> String {
        format!("{}:{}", self.count, self.recent.join(","))
    }

    pub(crate) fn parse(header: &str) -> Option<Self> {
        let (count, recent) = header.split_once(':')?;
        let recent: Vec<String> = recent.split(',').map(str::to_owned).collect();
        let valid = recent.len() <= RECENT_MAX && recent.iter().all(|id| !id.is_empty());
        Some(Self { count: count.parse().ok().filter(|_| valid)?, recent })
    }

    pub(crate) fn newest(&self) -> Option<&str> {
        self.recent.first().map(String::as_str)
    }

    pub(crate) fn contains(&self, boot: &str) -> bool {
        self.recent.iter().any(|known| known == boot)
    }
}

/// The log progress that a member reports to its peers. Committed, durable entries are never lost, so if `at_start` is
/// below a `durable` index that the member reported before it restarted, its store was rolled back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogWatermark {
    /// Last log or snapshot index at process start.
    pub(crate) at_start: u64,
    /// Index of an entry that is committed and durable.
    pub(crate) durable: u64,
}

impl LogWatermark {
    /// Formats the header value `at_start/durable`, for example `120/340`.
    pub(crate) fn header(self) -> String {
        format!("{}/{}", self.at_start, self.durable)
    }

    pub(crate) fn parse(header: &str) -> Option<Self> {
        let (at_start, durable) = header.split_once('/')?;
        Some(Self { at_start: at_start.parse().ok()?, durable: durable.parse().ok()? })
    }
}

/// The last known identity of a peer, encoded as `store`, `store/count/boot` or `store/count/boot/index`. These are the
/// random ID of the peer's store, its number of process starts, the ID of its latest start, and the highest log index
/// that it reported as durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerRecord<'a> {
    store: &'a str,
    boot: Option<(u64, &'a str)>,
    durable: u64,
}

/// Result of comparing a peer's identity with its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The peer is the same process as in the record.
    Same,
    /// The peer has no record yet, or it restarted with the recorded store. Contains the updated record.
    Later(String),
    /// The peer uses a different store: its incarnation ID does not match the record.
    OtherStore,
    /// The incarnation ID matches, but the store was rolled back, copied or banned.
    StaleStore,
}

impl<'a> PeerRecord<'a> {
    fn parse(text: &'a str) -> Self {
        let mut parts = text.split('/');
        let store = parts.next().unwrap_or_default();
        let boot = parts.next().and_then(|count| Some((count.parse().ok()?, parts.next()?)));
        let durable = parts.next().and_then(|index| index.parse().ok()).unwrap_or(0);
        Self { store, boot, durable }
    }

    /// Returns the peer record `known` with its durable log index raised to `watermark.durable`, or `None` if that
    /// index is not higher than the recorded one.
    pub(crate) fn advance(known: &'a str, watermark: LogWatermark) -> Option<String> {
        let Self { store, boot, durable } = Self::parse(known);
        let (count, boot) = boot.filter(|_| watermark.durable > durable)?;
        Some(format!("{store}/{count}/{boot}/{}", watermark.durable))
    }

    /// Returns the peer record `known` marked as banned, so that the peer's store is rejected even after a restart.
    pub(crate) fn banned(known: &'a str) -> String {
        format!("{}/{}/{BANNED}", Self::parse(known).store, u64::MAX)
    }
}

/// Compares the identity that a peer presents with its stored record.
pub(crate) fn compare_identity(
    known: Option<&str>,
    store: &str,
    boots: Option<&BootHistory>,
    watermark: Option<LogWatermark>,
) -> Verdict {
    let durable = known.map_or(0, |known| PeerRecord::parse(known).durable);
    let later = || match boots.and_then(|boots| Some((boots.count, boots.newest()?))) {
        // The peer's log is missing entries that it reported as durable before it restarted.
        Some(_) if watermark.is_some_and(|watermark| watermark.at_start < durable) => Verdict::StaleStore,
        Some((count, newest)) => {
            let durable = durable.max(watermark.map_or(0, |watermark| watermark.durable));
            Verdict::Later(format!("{store}/{count}/{newest}/{durable}"))
        }
        None => Verdict::Later(store.to_owned()),
    };
    let Some(known) = known.map(PeerRecord::parse) else { return later() };
    match (known.boot, boots) {
        _ if known.store != store => Verdict::OtherStore,
        (Some((u64::MAX, _)), _) => Verdict::StaleStore,
        (_, None) => Verdict::Same,
        (None, Some(_)) => later(),
        (Some((_, boot)), Some(boots)) if boots.newest() == Some(boot) => Verdict::Same,
        (Some((count, boot)), Some(boots))
            if boots.contains(boot) || boots.count >= count.saturating_add(RECENT_MAX as u64) =>
        {
            later()
        }
        _ => Verdict::StaleStore,
    }
}

/// The member and group that own a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) member_id: MemberId,
    pub(crate) group_id: String,
    /// A random ID generated when the store is created. It lets peers detect a member that lost its disk and restarted
    /// under its old member ID.
    pub(crate) incarnation: String,
    /// Whether the group was created by disaster recovery. If so, its ID is not derived from `--initial-members`.
    #[serde(default)]
    pub(crate) restored: bool,
    /// The member joined an existing group and must never initialize one.
    #[serde(default)]
    pub(crate) joined: bool,
}

impl Identity {
    pub(crate) fn restored(member_id: MemberId, group_id: String, incarnation: String) -> Self {
        Self { member_id, group_id, incarnation, restored: true, joined: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boots(ids: &[&str]) -> BootHistory {
        ids.iter().fold(BootHistory::default(), |boots, id| boots.with_boot((*id).to_owned()))
    }

    fn compare_identity(known: Option<&str>, store: &str, boots: Option<&BootHistory>) -> Verdict {
        super::compare_identity(known, store, boots, None)
    }

    /// Checks an identity and updates the record as a peer would.
    fn present(known: &mut Option<String>, boots: &BootHistory) -> Verdict {
        let verdict = compare_identity(known.as_deref(), "s", Some(boots));
        if let Verdict::Later(text) = &verdict {
            *known = Some(text.clone());
        }
        verdict
    }

    #[test]
    fn restart_is_accepted_and_previous_boot_is_rejected() {
        let (first, second) = (boots(&["a"]), boots(&["a", "b"]));
        let mut known = None;
        assert_eq!(present(&mut known, &first), Verdict::Later("s/1/a/0".into()));
        assert_eq!(present(&mut known, &first), Verdict::Same);
        assert_eq!(present(&mut known, &second), Verdict::Later("s/2/b/0".into()));
        assert_eq!(present(&mut known, &first), Verdict::StaleStore);
        assert_eq!(compare_identity(known.as_deref(), "other", Some(&second)), Verdict::OtherStore);
        assert_eq!(compare_identity(known.as_deref(), "s", None), Verdict::Same, "the boot history is optional");
    }

    #[test]
    fn copy_stays_rejected_after_many_restarts() {
        let mut known = None;
        present(&mut known, &boots(&["a", "b"]));
        // The store was copied after boot `a`. The original then restarted as boot `b`, and the copy as boot `x`.
        let mut copy = boots(&["a", "x"]);
        assert_eq!(present(&mut known, &copy), Verdict::StaleStore, "same boot count, different history");
        for number in 0..60 {
            copy = copy.with_boot(format!("x{number}"));
            assert_eq!(present(&mut known, &copy), Verdict::StaleStore, "{number}");
        }
    }

    #[test]
    fn original_is_accepted_after_any_number_of_missed_boots() {
        let mut original = boots(&["a"]);
        let mut known = None;
        present(&mut known, &original);
        for missed in 1..=130 {
            original = original.with_boot(format!("b{missed}"));
            let verdict = compare_identity(known.as_deref(), "s", Some(&original));
            assert!(matches!(verdict, Verdict::Later(_)), "{missed} starts later: {verdict:?}");
        }
    }

    #[test]
    fn banned_store_is_rejected_permanently() {
        let banned = PeerRecord::banned("s/2/b");
        let later = boots(&["a", "b", "c"]);
        assert_eq!(compare_identity(Some(&banned), "s", Some(&later)), Verdict::StaleStore);
        assert_eq!(compare_identity(Some(&banned), "s", None), Verdict::StaleStore);
        assert_eq!(
            compare_identity(Some("s"), "s", Some(&later)),
            Verdict::Later("s/3/c/0".into()),
            "record without a boot"
        );
    }

    #[test]
    fn restart_below_durable_watermark_is_rejected() {
        let (first, second) = (boots(&["a"]), boots(&["a", "b"]));
        let watermark = |at_start, durable| Some(LogWatermark { at_start, durable });
        let Verdict::Later(mut known) = super::compare_identity(None, "s", Some(&first), watermark(0, 0)) else {
            panic!()
        };
        assert_eq!(super::compare_identity(Some(&known), "s", Some(&first), watermark(0, 40)), Verdict::Same);
        known = PeerRecord::advance(&known, LogWatermark { at_start: 0, durable: 40 }).unwrap();
        assert_eq!(
            PeerRecord::advance(&known, LogWatermark { at_start: 0, durable: 39 }),
            None,
            "watermark did not advance"
        );
        let later = |at_start| super::compare_identity(Some(&known), "s", Some(&second), watermark(at_start, at_start));
        assert_eq!(later(39), Verdict::StaleStore);
        assert_eq!(later(40), Verdict::Later("s/2/b/40".into()));
        assert_eq!(later(90), Verdict::Later("s/2/b/90".into()));
        // A peer that reports no log progress is accepted. A banned peer stays banned even if it reports a higher
        // durable index.
        assert_eq!(compare_identity(Some(&known), "s", Some(&second)), Verdict::Later("s/2/b/40".into()));
        let banned = PeerRecord::banned(&known);
        assert_eq!(
            PeerRecord::advance(&banned, LogWatermark { at_start: 0, durable: 99 })
                .as_deref()
                .map(|text| compare_identity(Some(text), "s", Some(&second))),
            Some(Verdict::StaleStore)
        );
        assert_eq!(PeerRecord::advance("s", LogWatermark { at_start: 0, durable: 9 }), None, "record without a boot");
        for text in ["", "1", "/", "1/x", "-1/2"] {
            assert_eq!(LogWatermark::parse(text), None, "{text:?}");
        }
        assert_eq!(LogWatermark::parse(&LogWatermark { at_start: 3, durable: 7 }.header()), watermark(3, 7));
    }

    #[test]
    fn boot_header_round_trips_and_rejects_invalid_input() {
        let some = boots(&["a", "b"]);
        assert_eq!(some.header(), "2:b,a");
        assert_eq!(BootHistory::parse("2:b,a"), Some(some));
        for text in ["", "2", "x:a", "2:", "2:a,,b", &format!("9:{}", ["a"; 65].join(","))] {
            assert_eq!(BootHistory::parse(text), None, "{text:?}");
        }
    }
}
