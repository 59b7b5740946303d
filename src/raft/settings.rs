//! Derives from a [`MemberConfig`] what `open` needs: the member's ID, its first peers, the ID of a new group, and the
//! configuration of openraft.
//!
//! A new member finds its group in one of three ways: it is one of `--initial-members`, it joins an existing group, or
//! it forms a group of its own.

use std::collections::BTreeMap;

use openraft::{BasicNode, SnapshotPolicy};
use sha2::{Digest, Sha256};
use slotkeeper_core::domain::{MemberId, hex};

use super::OpenError;
use super::config::MemberConfig;
use super::identity::StoreIdentity;
use super::leader::reconcile::OwnAddress;
use super::lifecycle::Bootstrap;
use super::runtime::random_id;

impl MemberConfig {
    /// Returns the ID from the join response, from `--member-id`, or from the entry of `--initial-members` that has
    /// this member's peer address. A member that forms its own group defaults to 1.
    pub(super) fn member_id(&self) -> Result<MemberId, OpenError> {
        if let Some(join) = &self.join {
            return Ok(join.member_id);
        }
        let listed = self.initial_members.iter().find(|(_, address)| **address == self.peer_address);
        let id = match (self.member_id, listed) {
            (Some(id), Some((&listed, _))) if id != listed => {
                let address = &self.peer_address;
                return Err(OpenError::Config(format!(
                    "--member-id is {id}, but --initial-members assigns this member's peer address {address} to \
                     member {listed}; correct --member-id or the peer address"
                )));
            }
            (Some(id), _) => id,
            (None, Some((&listed, _))) => listed,
            (None, None) if self.initial_members.is_empty() => 1,
            (None, None) => {
                let address = &self.peer_address;
                return Err(OpenError::Config(format!(
                    "the peer address {address} is not among the initial members, and no member id is given"
                )));
            }
        };
        if !self.initial_members.is_empty() && !self.initial_members.contains_key(&id) {
            return Err(OpenError::Config(format!("member {id} is not among the initial members")));
        }
        Ok(id)
    }

    /// Collects the membership information needed at startup. A member that joined an existing group gets no initial
    /// members, so that it never initializes a new group.
    ///
    /// `self.join` is the group's response to a join request at this start. `identity.joined` is stored on disk, so it
    /// still tells after a restart that the member once joined.
    pub(super) fn bootstrap(&self, identity: &StoreIdentity) -> Bootstrap {
        // These addresses let a new member reach its peers before it has received the membership through the log.
        let addresses = self.join.iter().flat_map(|join| &join.members);
        let listed_at_join = addresses.map(|(id, address)| (*id, BasicNode::new(address))).collect();
        if identity.joined {
            return Bootstrap { members: BTreeMap::new(), listed_at_join, own_address: None };
        }
        // As the leader, this member records its configured address in the membership if needed (`reconcile`).
        let own_address = OwnAddress {
            address: self.peer_address.clone(),
            is_from_initial_members: !self.initial_members.is_empty(),
        };
        Bootstrap {
            members: self.bootstrap_members(identity.member_id),
            listed_at_join,
            own_address: Some(own_address),
        }
    }

    /// The members that a new group starts with.
    fn bootstrap_members(&self, id: MemberId) -> BTreeMap<MemberId, BasicNode> {
        if self.initial_members.is_empty() {
            return BTreeMap::from([(id, BasicNode::new(&self.peer_address))]);
        }
        self.initial_members.iter().map(|(&id, address)| (id, BasicNode::new(address))).collect()
    }

    /// Derives the group ID from the member list, so that members agree on it without communicating. Two groups created
    /// from the same list get the same ID. Only the incarnations of their stores tell them apart. A standalone member
    /// uses a random ID.
    pub(super) fn new_group_id(&self) -> String {
        if self.initial_members.is_empty() {
            return random_id();
        }
        let list: Vec<String> = self.initial_members.iter().map(|(id, address)| format!("{id}={address}")).collect();
        hex(&Sha256::digest(list.join("\n"))[..16])
    }

    pub(super) fn openraft_config(&self) -> Result<openraft::Config, OpenError> {
        let tuning = &self.tuning;
        let config = openraft::Config {
            cluster_name: "slotkeeper".to_owned(),
            heartbeat_interval: tuning.heartbeat_ms,
            election_timeout_min: tuning.election_min_ms,
            election_timeout_max: tuning.election_max_ms,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_every),
            // Disable openraft's automatic log purging. The `compaction` module decides when to purge.
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: 2 * tuning.snapshot_every,
            // The most log entries in one `AppendEntries` request.
            max_payload_entries: 512,
            // In milliseconds.
            install_snapshot_timeout: 10_000,
            enable_pre_vote: Some(true),
            // A restarted leader uses a pre-vote like any other member, so that it cannot disrupt its successor.
            enable_leader_restore: Some(false),
            // `None` turns off openraft's way to silence a leader that has lost its quorum, so that its followers can
            // elect another. It holds back log entries as well as heartbeats, which on slow disks ends every term.
            // `HeartbeatPause` replaces it, and holds back only heartbeats.
            quorum_loss_probe_interval: None,
            // The delay between attempts to reach a peer doubles up to 500 ms.
            backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
            ..openraft::Config::default()
        };
        config.validate().map_err(|error| OpenError::Config(error.to_string()))
    }
}
