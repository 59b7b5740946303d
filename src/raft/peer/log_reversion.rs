//! Detects a follower that has lost log entries which it had acknowledged, for example after a disk rollback.
//!
//! openraft treats such a *reversion* as a fatal error on the leader. slotkeeper keeps the leader running and bans the
//! follower instead. `peer::sender` therefore shows each `AppendEntries` request and its response to the [`AckTracker`]
//! before openraft sees the response.

use std::collections::BTreeMap;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use slotkeeper_core::domain::MemberId;

use crate::raft::protocol::AppendResponse;
use crate::raft::types::{LogId, Types, Vote};

/// The last entry that each follower acknowledged to this leader, with the leader's vote at that time, which identifies
/// the term.
#[derive(Default)]
pub(crate) struct AckTracker(Mutex<BTreeMap<MemberId, (Vote, LogId)>>);

/// An `AppendEntries` request, with the last entry that the follower had acknowledged when the request was sent. The
/// response is checked against that entry, not against later acknowledgements, because responses can arrive out of
/// order.
pub(crate) struct AppendAttempt {
    vote: Vote,
    /// The log entry that precedes the request's first entry.
    pub(crate) previous: Option<LogId>,
    /// The request's last log entry, or `previous` if the request has no entries.
    pub(crate) last: Option<LogId>,
    acknowledged: Option<LogId>,
}

impl AckTracker {
    /// Captures the log positions that `detect_reversion` needs to check the response. Call it before sending
    /// `request`.
    pub(super) fn begin_append(&self, target: MemberId, request: &AppendEntriesRequest<Types>) -> AppendAttempt {
        let known = self.0.lock();
        let acknowledged = known.get(&target).filter(|(vote, _)| *vote == request.vote).map(|(_, id)| *id);
        AppendAttempt { vote: request.vote, previous: request.prev_log_id, last: request.last_log_id(), acknowledged }
    }

    /// Records a response. Returns true if the follower lacks an entry that it acknowledged in this term.
    pub(super) fn detect_reversion(&self, target: MemberId, attempt: &AppendAttempt, response: AppendResponse) -> bool {
        let matching = match response {
            AppendResponse::Success => attempt.last,
            AppendResponse::PartialSuccess { matched } => matched.map(Into::into),
            AppendResponse::Conflict => {
                // The follower lacks `previous`. That is normal unless it had acknowledged that entry or a later one.
                return attempt.previous.zip(attempt.acknowledged).is_some_and(|(missing, acked)| missing <= acked);
            }
            AppendResponse::HigherVote { .. } => None,
        };
        if let Some(matching) = matching {
            let mut known = self.0.lock();
            let entry = known.entry(target).or_insert((attempt.vote, matching));
            // A response from an earlier term can arrive after those from the current term.
            if *entry < (attempt.vote, matching) {
                *entry = (attempt.vote, matching);
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::testing::log_id;

    use super::*;
    use crate::raft::types::Entry;

    fn request(term: u64, previous: u64, entries: std::ops::RangeInclusive<u64>) -> AppendEntriesRequest<Types> {
        let id = |index| log_id::<Types>(term, 1, index);
        let entries = entries.map(|index| Entry { log_id: id(index), payload: EntryPayload::Blank });
        AppendEntriesRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: Some(id(previous)),
            entries: entries.collect(),
            leader_commit: None,
        }
    }

    #[expect(clippy::reversed_empty_ranges, reason = "no entries: a heartbeat")]
    const NONE: std::ops::RangeInclusive<u64> = 1..=0;

    #[test]
    fn lost_acknowledged_entries_are_detected() {
        let acknowledged = AckTracker::default();
        let append = request(2, 4, 5..=9);
        let attempt = acknowledged.begin_append(7, &append);
        assert!(!acknowledged.detect_reversion(7, &attempt, AppendResponse::Success));
        for (previous, reverted) in [(9, true), (3, true), (10, false)] {
            let attempt = acknowledged.begin_append(7, &request(2, previous, NONE));
            assert_eq!(acknowledged.detect_reversion(7, &attempt, AppendResponse::Conflict), reverted, "{previous}");
        }
        let other = acknowledged.begin_append(8, &request(2, 3, NONE));
        assert!(!acknowledged.detect_reversion(8, &other, AppendResponse::Conflict), "another follower");
    }

    #[test]
    fn reordered_conflict_is_not_a_reversion() {
        let acknowledged = AckTracker::default();
        let heartbeat = acknowledged.begin_append(7, &request(2, 5, NONE));
        let append = acknowledged.begin_append(7, &request(2, 4, 5..=5));
        assert!(!acknowledged.detect_reversion(7, &append, AppendResponse::Success));
        assert!(!acknowledged.detect_reversion(7, &heartbeat, AppendResponse::Conflict));
    }

    #[test]
    fn late_response_from_an_earlier_term_does_not_hide_a_reversion() {
        let acknowledged = AckTracker::default();
        let earlier = acknowledged.begin_append(7, &request(2, 4, 5..=5));
        let current = acknowledged.begin_append(7, &request(4, 6, 7..=9));
        acknowledged.detect_reversion(7, &current, AppendResponse::Success);
        acknowledged.detect_reversion(7, &earlier, AppendResponse::Success);
        let heartbeat = acknowledged.begin_append(7, &request(4, 9, NONE));
        assert!(acknowledged.detect_reversion(7, &heartbeat, AppendResponse::Conflict));
    }

    #[test]
    fn acknowledgements_from_earlier_terms_are_ignored() {
        let acknowledged = AckTracker::default();
        let attempt = acknowledged.begin_append(7, &request(2, 4, 5..=9));
        acknowledged.detect_reversion(7, &attempt, AppendResponse::Success);
        let later = acknowledged.begin_append(7, &request(4, 9, NONE));
        assert!(!acknowledged.detect_reversion(7, &later, AppendResponse::Conflict));
        let partial = acknowledged.begin_append(7, &request(4, 4, 5..=9));
        let response = AppendResponse::PartialSuccess { matched: Some(log_id::<Types>(4, 1, 6).into()) };
        acknowledged.detect_reversion(7, &partial, response);
        let again = acknowledged.begin_append(7, &request(4, 6, NONE));
        assert!(acknowledged.detect_reversion(7, &again, AppendResponse::Conflict));
    }
}
