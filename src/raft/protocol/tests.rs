//! Pins the JSON of each message. An openraft upgrade may change the values in these tests, but not the JSON.

use std::fmt::Debug;

use openraft::raft::{self, AppendError, TransferLeaderError};
use openraft::testing::log_id;
use openraft::{BasicNode, EntryPayload};
use serde::de::DeserializeOwned;

use super::*;
use crate::raft::types::{self, Types};
use crate::state::Op;
use crate::state::fixture::command;

const LEADER: &str = r#"{"term":3,"member":1,"committed":true}"#;
const CANDIDATE: &str = r#"{"term":4,"member":2,"committed":false}"#;
const MEMBERSHIP: &str = r#"{"configs":[[1],[1,2]],"addresses":{"1":"m1:1","2":"m2:1","3":"m3:1"}}"#;

fn leader() -> types::Vote {
    types::Vote::new_committed(3, 1)
}

fn candidate() -> types::Vote {
    types::Vote::new(4, 2)
}

fn id(index: u64) -> types::LogId {
    log_id::<Types>(3, 1, index)
}

/// A joint configuration with one learner.
fn membership() -> openraft::Membership<MemberId, BasicNode> {
    let nodes: BTreeMap<MemberId, _> = (1..=3).map(|id| (id, BasicNode::new(format!("m{id}:1")))).collect();
    openraft::Membership::new(vec![[1].into(), [1, 2].into()], nodes).unwrap()
}

/// Asserts that `value` is sent as `json`, and that `json` is received as `value`.
#[track_caller]
fn assert_json<Message, Value>(value: &Value, json: &str)
where
    Message: From<Value> + Serialize + DeserializeOwned,
    Value: From<Message> + Clone + Debug + PartialEq,
{
    assert_eq!(serde_json::to_string(&Message::from(value.clone())).unwrap(), json);
    assert_eq!(&Value::from(serde_json::from_str::<Message>(json).unwrap()), value);
}

#[test]
fn vote_messages() {
    let transfer = raft::VoteRequest::<Types> {
        vote: candidate(),
        last_log_id: Some(id(7)),
        leadership_transfer_from: Some(leader()),
    };
    for (request, json) in [
        (
            transfer,
            format!(r#"{{"vote":{CANDIDATE},"last_log_id":{{"term":3,"index":7}},"leadership_transfer":true}}"#),
        ),
        (
            raft::VoteRequest::new(candidate(), None),
            format!(r#"{{"vote":{CANDIDATE},"last_log_id":null,"leadership_transfer":false}}"#),
        ),
    ] {
        assert_eq!(serde_json::to_string(&VoteRequest::from(request.clone())).unwrap(), json);
        assert_eq!(serde_json::from_str::<VoteRequest>(&json).unwrap().into_raft(leader()), request);
    }
    for vote_granted in [false, true] {
        assert_json::<VoteResponse, _>(
            &raft::VoteResponse::<Types> { vote: candidate(), vote_granted, last_log_id: Some(id(7)) },
            &format!(r#"{{"vote":{CANDIDATE},"granted":{vote_granted},"last_log_id":{{"term":3,"index":7}}}}"#),
        );
    }
}

#[test]
fn transfer_overrides_only_the_lease_of_the_previous_term() {
    for own in [types::Vote::new_committed(2, 1), types::Vote::new(3, 1), types::Vote::new_committed(4, 3)] {
        let request = VoteRequest { vote: candidate().into(), last_log_id: None, leadership_transfer: true };
        assert_eq!(request.into_raft(own).leadership_transfer_from, None, "{own}");
    }
}

#[test]
fn append_request() {
    let command = command(1, Op::Expire);
    let command_json = serde_json::to_string(&command).unwrap();
    let entries = vec![
        types::Entry { log_id: id(7), payload: EntryPayload::Blank },
        types::Entry { log_id: id(8), payload: EntryPayload::Normal(SharedCommand::new(command)) },
        types::Entry { log_id: id(9), payload: EntryPayload::Membership(membership()) },
    ];
    let sent = raft::AppendEntriesRequest::<Types> {
        vote: leader(),
        prev_log_id: Some(id(6)),
        entries,
        leader_commit: Some(id(5)),
    };
    let json = [
        format!(r#"{{"vote":{LEADER},"prev_log_id":{{"term":3,"index":6}},"entries":["#),
        r#"{"log_id":{"term":3,"index":7},"payload":"blank"},"#.to_owned(),
        format!(r#"{{"log_id":{{"term":3,"index":8}},"payload":{{"command":{command_json}}}}},"#),
        format!(r#"{{"log_id":{{"term":3,"index":9}},"payload":{{"membership":{MEMBERSHIP}}}}}"#),
        r#"],"leader_commit":{"term":3,"index":5}}"#.to_owned(),
    ]
    .concat();
    assert_eq!(serde_json::to_string(&AppendRequest::from(&sent)).unwrap(), json);

    let received: AppendRequest = serde_json::from_str(&json).unwrap();
    let received = raft::AppendEntriesRequest::<Types>::try_from(received).unwrap();
    assert_eq!((received.vote, received.prev_log_id, received.leader_commit), (leader(), Some(id(6)), Some(id(5))));
    assert_eq!(received.entries, sent.entries);
}

#[test]
fn append_responses() {
    let (previous, last) = (Some(id(6)), Some(id(9)));
    for (result, json) in [
        (Ok(last), r#"{"result":"success"}"#),
        (Ok(Some(id(7))), r#"{"result":"partial_success","matched":{"term":3,"index":7}}"#),
        (Err(AppendError::Conflict { log_id: id(6), hint: None }), r#"{"result":"conflict"}"#),
        (Err(AppendError::HigherVote(candidate())), &format!(r#"{{"result":"higher_vote","vote":{CANDIDATE}}}"#)),
    ] {
        assert_eq!(serde_json::to_string(&AppendResponse::from_raft(&result, last)).unwrap(), json);
        assert_eq!(serde_json::from_str::<AppendResponse>(json).unwrap().into_raft(previous, last).unwrap(), result);
    }
    assert!(AppendResponse::Conflict.into_raft(None, last).is_err());
}

#[test]
fn transfer_messages() {
    assert_json::<TransferRequest, _>(
        &raft::TransferLeaderRequest::<Types>::new(leader(), 2, Some(id(7))),
        &format!(r#"{{"vote":{LEADER},"to":2,"last_log_id":{{"term":3,"index":7}}}}"#),
    );
    for (response, json) in [
        (Ok(()), r#"{"result":"accepted"}"#),
        (
            Err(TransferLeaderError::<Types>::VoteChanged { expected: leader(), actual: candidate() }),
            &format!(r#"{{"result":"vote_changed","expected":{LEADER},"actual":{CANDIDATE}}}"#),
        ),
        (
            Err(TransferLeaderError::LogNotFlushed { expected: Some(id(7)), actual: None }),
            r#"{"result":"log_not_flushed","expected":{"term":3,"index":7},"actual":null}"#,
        ),
    ] {
        assert_json::<TransferResponse, _>(&response, json);
    }
}

#[test]
fn snapshot_messages() {
    let header = ChunkHeader { vote: leader().into(), sha256: "ab".to_owned(), bytes: 9, offset: 4, install: false };
    let json = format!(r#"{{"vote":{LEADER},"sha256":"ab","bytes":9,"offset":4,"install":false}}"#);
    assert_eq!(serde_json::to_string(&header).unwrap(), json);
    assert_eq!(serde_json::to_string(&ChunkResponse::Bytes(4)).unwrap(), r#"{"bytes":4}"#);
    let installed = ChunkResponse::Installed { vote: leader().into() };
    assert_eq!(serde_json::to_string(&installed).unwrap(), format!(r#"{{"installed":{{"vote":{LEADER}}}}}"#));
}

#[test]
fn snapshot_metadata() {
    let last_membership = types::StoredMembership::new(Some(id(2)), membership());
    let meta = types::SnapshotMeta { last_log_id: Some(id(7)), last_membership };
    let positions = r#""last_log_id":{"term":3,"index":7},"membership_log_id":{"term":3,"index":2}"#;
    let json = format!(r#"{{{positions},"membership":{MEMBERSHIP}}}"#);
    let mut written = Vec::new();
    snapshot_meta::serialize(&meta, &mut serde_json::Serializer::new(&mut written)).unwrap();
    assert_eq!(String::from_utf8(written).unwrap(), json);
    assert_eq!(snapshot_meta::deserialize(&mut serde_json::Deserializer::from_str(&json)).unwrap(), meta);
}

#[test]
fn voter_without_an_address_is_rejected() {
    let json = r#"{"log_id":{"term":3,"index":7},"payload":{"membership":{"configs":[[1]],"addresses":{}}}}"#;
    let error = serde_json::from_str::<Entry>(json).unwrap().into_raft().unwrap_err();
    assert!(error.starts_with("invalid membership: "), "{error}");
}

#[test]
fn path_carries_the_version() {
    assert_eq!(path(2, "vote"), format!("/raft/v{BASE_VERSION}/2/vote"));
    assert_eq!(version_mismatch(&path(2, "unknown")), None);
    assert_eq!(version_mismatch("/livez"), None);
    assert!(version_mismatch("/raft/v300/2/vote").unwrap().contains("peer protocol v300"));
}
