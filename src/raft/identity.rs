//! Detects replaced, copied and rolled-back data directories.
//!
//! Raft is unsafe if a member forgets its votes or its log, or if it runs twice. Every message between members
//! therefore describes the sender's store. `peer::auth` compares that [`PeerReport`] with the [`PeerRecord`] of what
//! the peer reported before.
//!
//! Suppose that the record says: store `s`, last started as boot `b`, with a log that is durable up to index 40.
//!
//! | Store | Boots, newest first | Log at start | Result |
//! |---|---|---|---|
//! | `s` | `b, a` | | `Same` |
//! | `s` | `c, b, a` | 40 | `Later`: the peer has restarted |
//! | `t` | `x` | | `OtherStore`: the directory was emptied |
//! | `s` | `x, a` | | `StaleStore`: a copy from before boot `b` |
//! | `s` | `x, b, a` | 25 | `StaleStore`: a copy made during boot `b` |
//!
//! See `docs/decisions/0003-member-identity.md`.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;

/// Number of recent boot IDs sent to peers. A peer that missed this many restarts of a member cannot tell the member's
/// store from a copy.
const RECENT_BOOTS_MAX: usize = 64;
/// The boot count and the boot ID that stand for a banned store in the text form of a [`PeerRecord`].
const BANNED_COUNT: u64 = u64::MAX;
const BANNED_ID: &str = "barred";

/// What a peer says about its store in the headers of one message.
pub(crate) struct PeerReport<'a> {
    /// See [`StoreIdentity::incarnation`].
    pub(super) incarnation: &'a str,
    pub(super) boots: Option<BootHistory>,
    pub(super) watermark: Option<LogWatermark>,
}

/// Result of comparing a peer's report with its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IdentityMatch {
    /// The peer is the same process as in the record.
    Same,
    /// The peer has no record yet, or it restarted with the recorded store. Contains the updated record.
    Later(PeerRecord),
    /// The peer uses a different store: its incarnation ID does not match the record.
    OtherStore,
    /// The incarnation ID matches, but the store was rolled back, copied or banned.
    StaleStore,
}

/// Compares the report of a peer with its record, if there is one.
pub(super) fn compare_identity(known: Option<&PeerRecord>, report: &PeerReport<'_>) -> IdentityMatch {
    let Some(known) = known else { return IdentityMatch::Later(report.to_record(0)) };
    if known.incarnation != report.incarnation {
        return IdentityMatch::OtherStore;
    }
    match (&known.standing, &report.boots) {
        (Standing::Banned, _) => IdentityMatch::StaleStore,
        // The boot history is optional. Without it, only the incarnation can be compared.
        (_, None) => IdentityMatch::Same,
        (Standing::NoBootKnown, Some(_)) => IdentityMatch::Later(report.to_record(0)),
        (Standing::Booted(known_boot), Some(boots)) => {
            let is_same_process = boots.newest() == Some(known_boot.id.as_str());
            let has_lost_entries = report.watermark.is_some_and(|watermark| watermark.at_start < known_boot.durable);
            if is_same_process {
                IdentityMatch::Same
            } else if boots.continues(known_boot) && !has_lost_entries {
                IdentityMatch::Later(report.to_record(known_boot.durable))
            } else {
                IdentityMatch::StaleStore
            }
        }
    }
}

impl PeerReport<'_> {
    /// Returns the record of this report. `known_durable` is the durable index in the peer's previous record, or 0.
    fn to_record(&self, known_durable: u64) -> PeerRecord {
        let mut record = PeerRecord { incarnation: self.incarnation.to_owned(), standing: Standing::NoBootKnown };
        if let Some(boots) = &self.boots
            && let Some(id) = boots.newest()
        {
            let durable = known_durable.max(self.watermark.map_or(0, |watermark| watermark.durable));
            record.standing = Standing::Booted(KnownBoot { count: boots.count, id: id.to_owned(), durable });
        }
        record
    }
}

/// The *boots* of a store, which are the starts of a process on it: their number, and the random IDs of the most recent
/// ones, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootHistory {
    count: u64,
    recent: Vec<String>,
}

impl BootHistory {
    /// Returns this history with `boot` as its newest entry.
    pub(super) fn with_boot(&self, boot: String) -> Self {
        let recent = std::iter::once(boot).chain(self.recent.iter().cloned()).take(RECENT_BOOTS_MAX).collect();
        Self { count: self.count + 1, recent }
    }

    /// Formats the history as the header value `count:id,id,…`, for example `3:5f0c…,11a9…`.
    pub(crate) fn header(&self) -> String {
        format!("{}:{}", self.count, self.recent.join(","))
    }

    pub(crate) fn parse(header: &str) -> Option<Self> {
        let (count, recent) = header.split_once(':')?;
        let recent: Vec<String> = recent.split(',').map(str::to_owned).collect();
        if recent.len() > RECENT_BOOTS_MAX || recent.iter().any(String::is_empty) {
            return None;
        }
        Some(Self { count: count.parse().ok()?, recent })
    }

    pub(crate) fn newest(&self) -> Option<&str> {
        self.recent.first().map(String::as_str)
    }

    pub(crate) fn contains(&self, boot: &str) -> bool {
        self.recent.iter().any(|known| known == boot)
    }

    /// Whether this can be the history of the store that once started as `earlier`.
    fn continues(&self, earlier: &KnownBoot) -> bool {
        // After this many further boots, the original store no longer lists `earlier` either. It must be accepted.
        let is_forgotten = self.count >= earlier.count.saturating_add(RECENT_BOOTS_MAX as u64);
        self.contains(&earlier.id) || is_forgotten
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

/// What a member remembers about the store of a peer.
///
/// A record is stored as text: `incarnation` if no boot is known, `incarnation/count/boot/durable` if one is, and
/// `incarnation/18446744073709551615/barred` after a ban.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(crate) struct PeerRecord {
    incarnation: String,
    standing: Standing,
}

/// Which process may use the store of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Standing {
    /// The peer has sent no boot history, so any process may.
    #[default]
    NoBootKnown,
    /// This boot may, and so may any later one that continues its history.
    Booted(KnownBoot),
    /// No process may, because the store has lost entries that it had acknowledged.
    Banned,
}

/// The latest known start of a peer's process.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownBoot {
    /// How many times a process had started on the store, including this time.
    count: u64,
    id: String,
    /// The highest log index that the peer has reported as durable, in this boot or an earlier one.
    durable: u64,
}

impl PeerRecord {
    /// Raises the recorded durable index to the one that the peer has just reported. It never falls, because messages
    /// can arrive out of order.
    pub(crate) fn advance(&mut self, watermark: LogWatermark) {
        if let Standing::Booted(boot) = &mut self.standing {
            boot.durable = boot.durable.max(watermark.durable);
        }
    }

    /// Rejects the peer's store from now on, even after the peer restarts.
    pub(super) fn ban(&mut self) {
        self.standing = Standing::Banned;
    }
}

impl From<String> for PeerRecord {
    fn from(text: String) -> Self {
        let mut parts = text.split('/');
        let incarnation = parts.next().unwrap_or_default().to_owned();
        let count = parts.next().and_then(|count| count.parse().ok());
        let id = parts.next();
        let durable = parts.next().and_then(|index| index.parse().ok()).unwrap_or(0);
        let standing = match (count, id) {
            (Some(BANNED_COUNT), Some(_)) => Standing::Banned,
            (Some(count), Some(id)) => Standing::Booted(KnownBoot { count, id: id.to_owned(), durable }),
            _ => Standing::NoBootKnown,
        };
        Self { incarnation, standing }
    }
}

impl From<PeerRecord> for String {
    fn from(PeerRecord { incarnation, standing }: PeerRecord) -> Self {
        match standing {
            Standing::NoBootKnown => incarnation,
            Standing::Booted(KnownBoot { count, id, durable }) => format!("{incarnation}/{count}/{id}/{durable}"),
            Standing::Banned => format!("{incarnation}/{BANNED_COUNT}/{BANNED_ID}"),
        }
    }
}

/// The member and group that own a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreIdentity {
    pub(crate) member_id: MemberId,
    pub(crate) group_id: String,
    /// A random ID generated when the store is created. It lets peers detect a member that lost its disk and restarted
    /// under its old member ID.
    pub(super) incarnation: String,
    /// Whether the group was created by disaster recovery. If so, its ID is not derived from `--initial-members`.
    #[serde(default)]
    pub(crate) restored: bool,
    /// The member joined an existing group and must never initialize one.
    #[serde(default)]
    pub(crate) joined: bool,
}

impl StoreIdentity {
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

    fn record(text: &str) -> PeerRecord {
        PeerRecord::from(text.to_owned())
    }

    fn compare_identity(known: Option<&PeerRecord>, incarnation: &str, boots: Option<&BootHistory>) -> IdentityMatch {
        super::compare_identity(known, &PeerReport { incarnation, boots: boots.cloned(), watermark: None })
    }

    /// Checks an identity and updates the record as a peer would.
    fn present(known: &mut Option<PeerRecord>, boots: &BootHistory) -> IdentityMatch {
        let verdict = compare_identity(known.as_ref(), "s", Some(boots));
        if let IdentityMatch::Later(record) = &verdict {
            *known = Some(record.clone());
        }
        verdict
    }

    #[test]
    fn restart_is_accepted_and_previous_boot_is_rejected() {
        let (first, second) = (boots(&["a"]), boots(&["a", "b"]));
        let mut known = None;
        assert_eq!(present(&mut known, &first), IdentityMatch::Later(record("s/1/a/0")));
        assert_eq!(present(&mut known, &first), IdentityMatch::Same);
        assert_eq!(present(&mut known, &second), IdentityMatch::Later(record("s/2/b/0")));
        assert_eq!(present(&mut known, &first), IdentityMatch::StaleStore);
        assert_eq!(compare_identity(known.as_ref(), "other", Some(&second)), IdentityMatch::OtherStore);
        assert_eq!(compare_identity(known.as_ref(), "s", None), IdentityMatch::Same, "the boot history is optional");
    }

    #[test]
    fn copy_stays_rejected_after_many_restarts() {
        let mut known = None;
        present(&mut known, &boots(&["a", "b"]));
        // The store was copied after boot `a`. The original then restarted as boot `b`, and the copy as boot `x`.
        let mut copy = boots(&["a", "x"]);
        assert_eq!(present(&mut known, &copy), IdentityMatch::StaleStore, "same boot count, different history");
        for number in 0..60 {
            copy = copy.with_boot(format!("x{number}"));
            assert_eq!(present(&mut known, &copy), IdentityMatch::StaleStore, "{number}");
        }
    }

    #[test]
    fn original_is_accepted_after_any_number_of_missed_boots() {
        let mut original = boots(&["a"]);
        let mut known = None;
        present(&mut known, &original);
        for missed in 1..=130 {
            original = original.with_boot(format!("b{missed}"));
            let verdict = compare_identity(known.as_ref(), "s", Some(&original));
            assert!(matches!(verdict, IdentityMatch::Later(_)), "{missed} starts later: {verdict:?}");
        }
    }

    #[test]
    fn banned_store_is_rejected_permanently() {
        let mut banned = record("s/2/b");
        banned.ban();
        let later = boots(&["a", "b", "c"]);
        assert_eq!(compare_identity(Some(&banned), "s", Some(&later)), IdentityMatch::StaleStore);
        assert_eq!(compare_identity(Some(&banned), "s", None), IdentityMatch::StaleStore);
        assert_eq!(
            compare_identity(Some(&record("s")), "s", Some(&later)),
            IdentityMatch::Later(record("s/3/c/0")),
            "record without a boot"
        );
    }

    #[test]
    fn restart_below_durable_watermark_is_rejected() {
        let (first, second) = (boots(&["a"]), boots(&["a", "b"]));
        let watermark = |at_start, durable| Some(LogWatermark { at_start, durable });
        let report =
            |boots: &BootHistory, watermark| PeerReport { incarnation: "s", boots: Some(boots.clone()), watermark };
        let IdentityMatch::Later(mut known) = super::compare_identity(None, &report(&first, watermark(0, 0))) else {
            panic!()
        };
        assert_eq!(super::compare_identity(Some(&known), &report(&first, watermark(0, 40))), IdentityMatch::Same);
        known.advance(LogWatermark { at_start: 0, durable: 40 });
        known.advance(LogWatermark { at_start: 0, durable: 39 });
        assert_eq!(known, record("s/1/a/40"), "the durable index never falls");
        let later = |at_start| super::compare_identity(Some(&known), &report(&second, watermark(at_start, at_start)));
        assert_eq!(later(39), IdentityMatch::StaleStore);
        assert_eq!(later(40), IdentityMatch::Later(record("s/2/b/40")));
        assert_eq!(later(90), IdentityMatch::Later(record("s/2/b/90")));
        // A peer that reports no log progress is accepted. A banned peer stays banned even if it reports a higher
        // durable index.
        assert_eq!(compare_identity(Some(&known), "s", Some(&second)), IdentityMatch::Later(record("s/2/b/40")));
        known.ban();
        known.advance(LogWatermark { at_start: 0, durable: 99 });
        assert_eq!(compare_identity(Some(&known), "s", Some(&second)), IdentityMatch::StaleStore);
        let mut without_boot = record("s");
        without_boot.advance(LogWatermark { at_start: 0, durable: 9 });
        assert_eq!(without_boot, record("s"));
        for text in ["", "1", "/", "1/x", "-1/2"] {
            assert_eq!(LogWatermark::parse(text), None, "{text:?}");
        }
        assert_eq!(LogWatermark::parse(&LogWatermark { at_start: 3, durable: 7 }.header()), watermark(3, 7));
    }

    #[test]
    fn peer_records_keep_their_stored_form() {
        let booted = Standing::Booted(KnownBoot { count: 2, id: "b".into(), durable: 40 });
        for (standing, json) in [
            (Standing::NoBootKnown, r#""s""#),
            (booted, r#""s/2/b/40""#),
            (Standing::Banned, r#""s/18446744073709551615/barred""#),
        ] {
            let record = PeerRecord { incarnation: "s".into(), standing };
            assert_eq!(serde_json::to_string(&record).unwrap(), json);
            assert_eq!(serde_json::from_str::<PeerRecord>(json).unwrap(), record);
        }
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
