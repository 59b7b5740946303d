//! Notices a member whose state differs from that of the others, although all have applied the same log.
//!
//! Only a bug, damaged memory or a build with changed rules can cause that. The leader compares the hashes of the
//! members' states at the same log index, as etcd's corruption check does, and commits the result. A member that is
//! recorded as being in the minority stops when it applies that command. This includes the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slotkeeper_core::domain::MemberId;
use tokio::time::sleep;
use tracing::debug;

use super::{Caller, Controller, Divergence, Op};
use crate::raft::{StateHashes, Status};

const COMPARISON_INTERVAL: Duration = Duration::from_secs(10);

/// Compares the members' states while this member leads. Never returns.
pub(super) async fn compare_loop(controller: &Controller) {
    loop {
        sleep(COMPARISON_INTERVAL).await;
        let Some(term) = *controller.leading().borrow() else { continue };
        let hashes = controller.group().collect_state_hashes().await;
        let recorded = controller.member_admin().list_diverged();
        let diverged = compare(&controller.status(), &hashes, &recorded);
        if diverged == recorded {
            continue;
        }
        let op = Op::ReportDivergence { members: diverged.into_iter().collect() };
        if let Err(error) = controller.submit_in(term, &Caller::system("members"), op).await {
            debug!(%error, "could not record the members whose state differs; retrying");
        }
    }
}

/// Returns the members that differ, given the `recorded` ones and what `hashes` shows. A member keeps its record until
/// it leaves the group, or is seen to agree with the majority before it has been found in the minority.
fn compare(
    group: &Status,
    hashes: &BTreeMap<MemberId, StateHashes>,
    recorded: &BTreeMap<MemberId, Divergence>,
) -> BTreeMap<MemberId, Divergence> {
    let addresses: BTreeMap<MemberId, String> = group.members.iter().cloned().collect();
    let mut diverged = recorded.clone();
    diverged.retain(|id, _| addresses.contains_key(id));
    let Some((index, members_by_hash)) = choose_index(hashes) else { return diverged };

    let is_majority = |members: &BTreeSet<MemberId>| 2 * (members & &group.voters).len() > group.voters.len();
    let has_majority = members_by_hash.values().any(is_majority);
    let all_agree = members_by_hash.len() == 1;
    for members in members_by_hash.values() {
        for id in members {
            let Some(address) = addresses.get(id) else { continue };
            let divergence = Divergence { address: address.clone(), index, is_minority: has_majority };
            match diverged.get(id) {
                Some(earlier) if earlier.is_minority => {}
                _ if is_majority(members) => drop(diverged.remove(id)),
                Some(_) if !has_majority => {}
                _ if all_agree => {}
                _ => drop(diverged.insert(*id, divergence)),
            }
        }
    }
    diverged
}

type MembersByHash<'a> = BTreeMap<&'a str, BTreeSet<MemberId>>;

/// Returns the index that the most members have reported, and of those the latest.
fn choose_index(hashes: &BTreeMap<MemberId, StateHashes>) -> Option<(u64, MembersByHash<'_>)> {
    let mut by_index: BTreeMap<u64, MembersByHash<'_>> = BTreeMap::new();
    for (id, reported) in hashes {
        for (index, hash) in reported {
            by_index.entry(*index).or_default().entry(hash).or_default().insert(*id);
        }
    }
    by_index.into_iter().max_by_key(|(_, by_hash)| by_hash.values().map(BTreeSet::len).sum::<usize>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::{Group as _, InMemoryGroup};

    /// Compares voters 1 to 3 and the learner 4. `reports` has a member, an index and a hash, and the other lists have
    /// a member and whether it is in the minority.
    fn judge(reports: &[(MemberId, u64, &str)], recorded: &[(MemberId, bool)]) -> Vec<(MemberId, bool)> {
        let members = (1..=4).map(|id| (id, format!("m{id}:1"))).collect();
        let group = Status { members, voters: [1, 2, 3].into(), ..InMemoryGroup::new().status() };
        let mut hashes: BTreeMap<MemberId, StateHashes> = BTreeMap::new();
        for (id, index, hash) in reports {
            hashes.entry(*id).or_default().push((*index, (*hash).to_owned()));
        }
        let record = |&(id, is_minority)| (id, Divergence { address: format!("m{id}:1"), index: 1, is_minority });
        let diverged = compare(&group, &hashes, &recorded.iter().map(record).collect());
        diverged.into_iter().map(|(id, divergence)| (id, divergence.is_minority)).collect()
    }

    #[test]
    fn member_is_in_the_minority_only_against_a_majority_of_the_voters() {
        assert_eq!(judge(&[(1, 9, "a"), (2, 9, "a"), (3, 9, "a"), (4, 9, "a")], &[]), []);
        assert_eq!(judge(&[(1, 9, "b"), (2, 9, "a"), (3, 9, "a")], &[]), [(1, true)]);
        assert_eq!(judge(&[(1, 9, "a"), (2, 9, "a"), (4, 9, "b")], &[]), [(4, true)]);
        assert_eq!(judge(&[(1, 9, "a"), (2, 9, "b"), (4, 9, "a")], &[]), [(1, false), (2, false), (4, false)]);
        assert_eq!(judge(&[(1, 9, "a"), (2, 9, "b"), (3, 9, "c")], &[]), [(1, false), (2, false), (3, false)]);
    }

    #[test]
    fn only_hashes_of_the_same_index_are_compared() {
        assert_eq!(judge(&[(1, 9, "a"), (2, 8, "b"), (3, 7, "c")], &[]), []);
        let busy = [(1, 300, "x"), (1, 256, "a"), (2, 299, "y"), (2, 256, "a"), (3, 299, "z"), (3, 256, "b")];
        assert_eq!(judge(&busy, &[]), [(3, true)]);
    }

    #[test]
    fn record_lasts_until_the_member_is_cleared_or_removed() {
        let undecided = [(1, false), (2, false)];
        assert_eq!(judge(&[(1, 9, "a")], &undecided), undecided);
        assert_eq!(judge(&[(1, 9, "a"), (2, 9, "b"), (3, 9, "b")], &undecided), [(1, true)]);
        assert_eq!(judge(&[(1, 9, "a"), (2, 9, "a"), (3, 9, "a")], &[(3, true)]), [(3, true)]);
        assert_eq!(judge(&[], &[(3, true), (5, true)]), [(3, true)]);
    }
}
