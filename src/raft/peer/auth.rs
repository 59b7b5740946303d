//! Decides whether a message comes from a genuine member of this Raft group. `rpc` checks requests, and `client` checks
//! responses:
//!
//! 1. [`PeerAuthenticator::authenticate`] checks the group ID and the signature, which keeps outsiders away.
//! 2. [`PeerAuthenticator::check`] checks that the sender still uses its original store. A member on an emptied, copied
//!    or rolled-back store has forgotten votes or log entries. Each message therefore describes the sender's store in
//!    its *identity headers*, and `identity` compares them with the saved record of that peer.
//!
//! The peers check this member in the same way. If they reject its store or have removed it, this member records that
//! and stops for good.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::{Mutex, RwLock};
use slotkeeper_core::domain::MemberId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::signature::{Scope, Signer};
use crate::raft::FatalHook;
use crate::raft::identity::{
    BootHistory, IdentityMatch, LogWatermark, PeerRecord, PeerReport, StoreIdentity, compare_identity,
};
use crate::raft::store::Store;

/// The sender's group ID.
const GROUP_HEADER: &str = "x-slotkeeper-group";
/// The sender's member ID.
const MEMBER_HEADER: &str = "x-slotkeeper-member";
/// The random ID of the sender's store; see [`StoreIdentity::incarnation`].
const INCARNATION_HEADER: &str = "x-slotkeeper-incarnation";
/// The sender's recent process starts; see [`BootHistory`]. This header is optional.
const BOOTS_HEADER: &str = "x-slotkeeper-boots";

/// The sender's log progress; see [`LogWatermark`]. This header is optional.
const WATERMARK_HEADER: &str = "x-slotkeeper-watermark";

/// How long a peer's rejection of this member counts towards the majority in `should_ignore_rejection`.
const REJECTION_WINDOW: Duration = Duration::from_secs(60);

/// HTTP status for a sender outside the group.
pub(crate) const FOREIGN: u16 = 403;
/// HTTP status for a member whose store was replaced, rolled back or copied.
pub(crate) const OTHER_STORE: u16 = 409;
/// HTTP status for a removed member.
pub(crate) const REMOVED: u16 = 410;

/// Why a peer's request or response was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerRejection {
    /// The group ID or secret is wrong, or the identity headers are malformed.
    #[error("{0}")]
    Unauthenticated(String),
    #[error(
        "member {0} is using a different data directory: its votes and acknowledged entries are lost; remove \
         it and add it under a new ID"
    )]
    OtherStore(MemberId),
    #[error(
        "member {0} is using an outdated or copied data directory: it previously reported a later restart or \
         a higher log index, so acknowledged entries may be missing"
    )]
    StaleStore(MemberId),
    #[error("member {0} restarted and has not yet been verified at its peer address")]
    Unverified(MemberId),
    /// This member could not save its record of the peer.
    #[error(transparent)]
    Store(#[from] io::Error),
}

/// What to do if a known peer reports a start of its process that this member has not seen yet.
///
/// A copy of the peer's store that runs elsewhere looks like a restart, and recording it would lock out the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnRestart {
    /// Record the restart. This suits a response from the member's registered address.
    Accept,
    /// Fail with [`PeerRejection::Unverified`]. This suits a request, which may come from any address.
    Reject,
}

/// Holds this member's identity headers and the last known identity of each peer.
pub(crate) struct PeerAuthenticator {
    pub(crate) identity: StoreIdentity,
    /// This member's own data directory, in which the records of the peers are saved.
    pub(crate) store: Store,
    own: RwLock<OwnHeaders>,
    peers: Mutex<BTreeMap<MemberId, PeerRecord>>,
    /// The value of `peers` that was last saved.
    persisted: Mutex<BTreeMap<MemberId, PeerRecord>>,
    /// Holds the reason once this member has learned of its removal.
    removed: watch::Sender<Option<String>>,
    /// Signs and verifies messages with the secret that all members share.
    pub(crate) signer: Signer,
    /// When each peer last rejected this member. Lists only peers that themselves failed the store identity check.
    suspect_rejections: Mutex<BTreeMap<MemberId, Instant>>,
    /// Stops the process.
    on_fatal: FatalHook,
}

/// The identity headers that this member sends, and the log progress that they currently report.
struct OwnHeaders {
    headers: HeaderMap,
    watermark: LogWatermark,
}

impl PeerAuthenticator {
    /// `at_start` is the last index in this member's log or snapshot, and `peers` are the stored records. The durable
    /// index starts at 0, until the periodic call of `advertise_watermark` raises it.
    pub(crate) fn new(
        identity: StoreIdentity,
        boots: &BootHistory,
        at_start: u64,
        store: Store,
        peers: BTreeMap<MemberId, PeerRecord>,
        on_fatal: FatalHook,
    ) -> Self {
        let watermark = LogWatermark { at_start, durable: 0 };
        let value = |text: &str| HeaderValue::from_str(text).expect("identity fields are valid header values");
        let headers = [
            (GROUP_HEADER, value(&identity.group_id)),
            (MEMBER_HEADER, value(&identity.member_id.to_string())),
            (INCARNATION_HEADER, value(&identity.incarnation)),
            (BOOTS_HEADER, value(&boots.header())),
            (WATERMARK_HEADER, value(&watermark.header())),
        ];
        let headers = headers.map(|(name, value)| (HeaderName::from_static(name), value)).into_iter().collect();
        Self {
            identity,
            store,
            own: RwLock::new(OwnHeaders { headers, watermark }),
            persisted: Mutex::new(peers.clone()),
            peers: Mutex::new(peers),
            removed: watch::Sender::new(None),
            signer: Signer::new(None),
            suspect_rejections: Mutex::default(),
            on_fatal,
        }
    }

    /// Sets the peer secret. Two members accept each other only if both have the same secret or neither has one.
    pub(crate) fn with_secret(mut self, secret: Option<&str>) -> Self {
        self.signer = Signer::new(secret);
        self
    }

    /// Checks the group ID and the signature of a message's headers. `scope` is what else the signature covers: the
    /// path of a request, or the status of a response and the request that it answers.
    pub(crate) fn authenticate(&self, scope: Scope<'_>, headers: &HeaderMap) -> Result<(), PeerRejection> {
        let group = text(headers, GROUP_HEADER);
        if group == self.identity.group_id {
            if self.signer.verify_headers(scope, headers) {
                return Ok(());
            }
            let reason = "peer authentication failed: all members must use the same --peer-secret-file";
            return Err(PeerRejection::Unauthenticated(reason.to_owned()));
        }
        // Do not reveal the expected group ID.
        let reason = if group.is_empty() { "missing group ID".to_owned() } else { format!("wrong group ID {group:?}") };
        Err(PeerRejection::Unauthenticated(reason))
    }

    /// Checks that a peer still uses its original store and is the most recent process known to have started on it.
    /// `headers` must have passed [`Self::authenticate`].
    ///
    /// This also updates the peer's record. A first contact is always recorded, and a restart if `on_restart`
    /// allows it.
    pub(crate) async fn check(&self, headers: &HeaderMap, on_restart: OnRestart) -> Result<MemberId, PeerRejection> {
        let Some(member) = sender_of(headers) else {
            return Err(PeerRejection::Unauthenticated(format!("invalid {MEMBER_HEADER}")));
        };
        let report = read_report(headers)?;
        let updated = {
            let mut peers = self.peers.lock();
            let known = peers.get_mut(&member);
            let is_known = known.is_some();
            match compare_identity(known.as_deref(), &report) {
                IdentityMatch::Same => {
                    // This is the path of nearly every message, so it does not write to the disk. The index is saved
                    // later by `persist_watermarks`.
                    if let (Some(known), Some(watermark)) = (known, report.watermark) {
                        known.advance(watermark);
                    }
                    return Ok(member);
                }
                IdentityMatch::OtherStore => return Err(PeerRejection::OtherStore(member)),
                IdentityMatch::StaleStore => return Err(PeerRejection::StaleStore(member)),
                IdentityMatch::Later(_) if is_known && on_restart == OnRestart::Reject => {
                    return Err(PeerRejection::Unverified(member));
                }
                // The peer is new, or has restarted and answers at its registered address. Remember its store on disk.
                IdentityMatch::Later(record) => {
                    peers.insert(member, record);
                    peers.clone()
                }
            }
        };
        self.save(updated).await?;
        Ok(member)
    }

    /// Identity headers for requests and for responses to authenticated peers.
    pub(crate) fn headers(&self) -> HeaderMap {
        self.own.read().headers.clone()
    }

    /// Whether this process produced `headers`. The watermark is not compared, because it advances all the time.
    pub(crate) fn is_own(&self, headers: &HeaderMap) -> bool {
        let own = self.headers();
        let names = [GROUP_HEADER, MEMBER_HEADER, INCARNATION_HEADER, BOOTS_HEADER];
        names.into_iter().all(|name| headers.get(name) == own.get(name))
    }

    /// Flushes the store, then updates this member's identity headers to tell peers that the log is committed and
    /// durable up to index `applied`.
    pub(super) async fn advertise_watermark(&self, applied: u64) -> io::Result<()> {
        if applied <= self.own.read().watermark.durable {
            return Ok(());
        }
        self.store.flush().await?;
        let mut own = self.own.write();
        own.watermark.durable = applied;
        let value = HeaderValue::from_str(&own.watermark.header()).expect("log indexes form a valid header value");
        own.headers.insert(HeaderName::from_static(WATERMARK_HEADER), value);
        Ok(())
    }

    /// Saves the peer records, which include each peer's durable log index, if they changed since the last save.
    pub(super) async fn persist_watermarks(&self) -> io::Result<()> {
        let peers = self.peers.lock().clone();
        if peers == *self.persisted.lock() {
            return Ok(());
        }
        self.save(peers).await
    }

    async fn save(&self, peers: BTreeMap<MemberId, PeerRecord>) -> io::Result<()> {
        self.store.save_peers(&peers).await?;
        *self.persisted.lock() = peers;
        Ok(())
    }

    /// Permanently rejects a member that lost acknowledged entries.
    pub(crate) async fn ban(&self, member: MemberId) -> io::Result<()> {
        let banned = {
            let mut peers = self.peers.lock();
            peers.entry(member).or_default().ban();
            peers.clone()
        };
        self.save(banned).await
    }

    /// Peer `by` has rejected this member's store, in a response with `headers`. Returns whether to ignore that instead
    /// of stopping. This is possible only if the peer's own store fails the check too, so that either side may be
    /// wrong.
    ///
    /// A group recreated from the same member list has the same ID as the old group. A peer that still runs on a disk
    /// of the old group rejects the new members, and that must not shut them down. Such rejections therefore count only
    /// when they come from a majority. `members` is the current group size, or 0 if unknown.
    pub(super) async fn should_ignore_rejection(&self, by: MemberId, headers: &HeaderMap, members: usize) -> bool {
        let checked = self.check(headers, OnRestart::Accept).await;
        let is_suspect = matches!(checked, Err(PeerRejection::OtherStore(_) | PeerRejection::StaleStore(_)));
        if !is_suspect {
            return false;
        }
        let mut suspect_rejections = self.suspect_rejections.lock();
        suspect_rejections.insert(by, Instant::now());
        // Forget old rejections, so that unrelated incidents over a long time do not add up to a majority.
        suspect_rejections.retain(|_, at| at.elapsed() < REJECTION_WINDOW);
        let is_group_size_known = members > 0;
        let is_majority = is_group_size_known && suspect_rejections.len() > members / 2;
        !is_majority
    }

    /// Records that a peer permanently rejected this store, then stops the process. Restarts will fail.
    pub(super) async fn on_rejected(&self, by: MemberId, reason: &str) {
        let reason = format!("member {by} rejected this member: {reason}");
        self.persist_rejection(&reason).await;
        self.on_fatal.call(&reason);
    }

    /// Records that this member must never serve again, and requests a graceful shutdown.
    pub(crate) async fn on_removed(&self, reason: &str) {
        if self.removed.borrow().is_none() {
            self.persist_rejection(reason).await;
            self.removed.send_replace(Some(reason.to_owned()));
        }
    }

    /// Yields the reason once this member learns that it was removed.
    pub(crate) fn removed(&self) -> watch::Receiver<Option<String>> {
        self.removed.subscribe()
    }

    async fn persist_rejection(&self, reason: &str) {
        if let Err(error) = self.store.save_rejection(reason).await {
            tracing::warn!("failed to persist the rejection: {error}");
        }
    }
}

/// Returns the member that a message names as its sender.
pub(super) fn sender_of(headers: &HeaderMap) -> Option<MemberId> {
    text(headers, MEMBER_HEADER).parse().ok()
}

/// Reads what the sender of a message says about its store.
fn read_report(headers: &HeaderMap) -> Result<PeerReport<'_>, PeerRejection> {
    let incarnation = text(headers, INCARNATION_HEADER);
    if incarnation.is_empty() {
        return Err(PeerRejection::Unauthenticated(format!("{INCARNATION_HEADER} is missing")));
    }
    let boots = parse_optional(headers, BOOTS_HEADER, BootHistory::parse)?;
    let watermark = parse_optional(headers, WATERMARK_HEADER, LogWatermark::parse)?;
    Ok(PeerReport { incarnation, boots, watermark })
}

/// Parses a header that may be absent, but must be valid if it is present.
fn parse_optional<T>(
    headers: &HeaderMap,
    name: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<Option<T>, PeerRejection> {
    let text = text(headers, name);
    if text.is_empty() {
        return Ok(None);
    }
    match parse(text) {
        Some(value) => Ok(Some(value)),
        None => Err(PeerRejection::Unauthenticated(format!("invalid {name}: {text:?}"))),
    }
}

/// Returns the value of a header, or an empty string if it is absent or not ASCII.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn suspect_rejections_need_a_majority_of_current_members() {
        let dir = tempfile::tempdir().unwrap();
        let no_fatal = || FatalHook::new(|reason| panic!("fatal: {reason}"));
        let (store, _) = Store::open(dir.path(), no_fatal()).unwrap();
        let member = |member_id, disk: &str, peers| {
            let (group_id, incarnation) = ("g".to_owned(), disk.to_owned());
            let identity = StoreIdentity { member_id, group_id, incarnation, restored: false, joined: false };
            PeerAuthenticator::new(
                identity,
                &BootHistory::default().with_boot("a".into()),
                0,
                store.clone(),
                peers,
                no_fatal(),
            )
        };
        // Member 1 starts on a disk from the previous group, which has records of members 2 to 5. Members 4 and 5 are
        // not in the current group.
        let old_disk = || member(1, "old", (2..=5).map(|id| (id, PeerRecord::from("old".to_owned()))).collect());
        let new = |id| member(id, "new", BTreeMap::new()).headers();
        let stale_member = old_disk();
        assert!(stale_member.should_ignore_rejection(2, &new(2), 3).await, "the peer may have the old disk");
        assert!(stale_member.should_ignore_rejection(2, &new(2), 3).await, "a peer counts only once");
        assert!(!stale_member.should_ignore_rejection(3, &new(3), 3).await, "two of three");
        assert!(old_disk().should_ignore_rejection(2, &new(2), 2).await, "one of two");
        store.close().await;
    }
}
