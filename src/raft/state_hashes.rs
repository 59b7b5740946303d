//! Collects the hashes of the members' states, so that the leader can notice a member that differs.
//!
//! Two hashes can be compared only if they are from the same log index. A member therefore reports two: that of its
//! present state, which matches in a quiet group, and that of its last *milestone*, which matches in a busy one. A
//! milestone is the state at an index that is a multiple of `MILESTONE_ENTRIES`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::MemberId;

use super::Raft;
use super::runtime::off_thread;
use super::state_machine::AppliedState;
use super::status::{MemberStatus, list};

/// Time limit for a member's reply, which includes the time to hash a large state.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Log indexes, each with the hash of one member's state at that index.
pub type StateHashes = Vec<(u64, String)>;

impl Raft {
    /// Returns the hashes of each member that replies within 5 s. A group of one has nothing to compare, so the result
    /// is then empty.
    pub async fn collect_state_hashes(&self) -> BTreeMap<MemberId, StateHashes> {
        let members = list(&self.metrics());
        let mut hashes = BTreeMap::new();
        if members.len() < 2 {
            return hashes;
        }
        let replies = join_all(members.iter().map(|member| self.read_state_hashes(member))).await;
        for (member, reply) in members.iter().zip(replies) {
            if let Some(reply) = reply {
                hashes.insert(member.id, reply);
            }
        }
        hashes
    }

    async fn read_state_hashes(&self, member: &MemberStatus) -> Option<StateHashes> {
        if member.id == self.id() {
            return Some(hash_own_states(&self.inner.applied_state).await);
        }
        self.inner.peers.forward((member.id, &member.address), "state-hashes", &(), READ_TIMEOUT).await.ok()
    }
}

/// Hashes this member's present state and its last milestone, without delaying Raft's heartbeats.
pub(super) async fn hash_own_states(applied_state: &Arc<AppliedState>) -> StateHashes {
    let applied_state = Arc::clone(applied_state);
    let hashes = off_thread(move || {
        // The milestone is taken first, because a busy member can pass the next one while it hashes.
        let milestone = applied_state.milestone();
        let mut hashes = vec![applied_state.state_hash()];
        hashes.extend(milestone.map(|milestone| milestone.hash()));
        hashes
    });
    hashes.await.unwrap_or_default()
}
