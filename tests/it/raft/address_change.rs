//! Members that move to another address.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use slotkeeper::raft::{FatalHook, GroupChange, GroupError, MemberConfig, RestoreContext, force_new_group, restore};
use slotkeeper_core::domain::{Actor, Instant, MemberId};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::{GroupConfig, Member, config, create, eventually, fast_tuning, free_addresses, leader_of, must_submit};

/// Starts a server that responds to every request with `status`.
async fn fake_server(status: StatusCode) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let router = Router::new().fallback(move || async move { status });
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_change_requires_the_same_member_at_the_new_address() {
    let group = GroupConfig::new(fast_tuning()).await;
    let members = group.start_all().await;
    must_submit(&members[0].raft, &create("before")).await;
    let leader = leader_of(&members).await;
    let (follower, moved) = (&members[(leader + 1) % 3].raft, (leader + 2) % 3);
    let id = members[moved].raft.status().id;
    let expect_rejected = async |address: &str| {
        let change = GroupChange::Move { id, address: address.to_owned(), dry_run: false };
        match follower.change_group(change).await {
            Err(GroupError::Refused(reason)) => reason,
            other => panic!("{address}: {other:?}"),
        }
    };

    let leader_address = group.configs[leader].peer_address.clone();
    let message = expect_rejected(&leader_address).await;
    assert!(message.contains("already uses"), "{message}");
    let message = expect_rejected(&leader_address.replace("127.0.0.1", "localhost")).await;
    assert!(message.contains("belongs to another member"), "{message}");
    let message = expect_rejected(&free_addresses(1).await[0].to_string()).await;
    assert!(message.contains("cannot connect"), "{message}");
    // From a verified peer, 409 and 410 would shut the leader down.
    for status in [StatusCode::CONFLICT, StatusCode::GONE, StatusCode::OK] {
        let message = expect_rejected(&fake_server(status).await).await;
        assert!(message.contains("cannot verify member"), "{message}");
    }

    // Run a copy of the store while the original is still running.
    let (dir, address) = (TempDir::new().unwrap(), free_addresses(1).await[0]);
    for file in std::fs::read_dir(&group.configs[moved].data_dir).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    let copied = MemberConfig {
        data_dir: dir.path().to_owned(),
        member_id: Some(id),
        peer_address: address.to_string(),
        on_fatal: FatalHook::new(|_| ()),
        ..group.configs[moved].clone()
    };
    let copy = Member::start(copied).await;
    let message = expect_rejected(&address.to_string()).await;
    assert!(message.contains("is still running at"), "{message}");
    copy.stop().await;

    must_submit(&members[moved].raft, &create("after")).await;
    let known = members[leader].raft.status().members;
    assert!(known.contains(&(id, group.configs[moved].peer_address.clone())), "{known:?}");
    for member in members {
        member.stop().await;
    }
}

/// The startup address must not override a later update.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_keeps_an_updated_address() {
    let (dir, address) = (TempDir::new().unwrap(), free_addresses(1).await[0]);
    let member = Member::start(config(dir.path(), address)).await;
    member.recovered().await;
    // Membership is reconciled every 500 ms.
    sleep(Duration::from_secs(1)).await;
    let name = format!("localhost:{}", address.port());
    member.raft.change_group(GroupChange::Move { id: 1, address: name.clone(), dry_run: false }).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(member.raft.status().members, [(1, name)]);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_member_uses_listed_address_only_if_it_has_none() {
    let (old, new, addresses) = (TempDir::new().unwrap(), TempDir::new().unwrap(), free_addresses(3).await);
    let member = Member::start(config(old.path(), addresses[0])).await;
    must_submit(&member.raft, &create("a")).await;
    member.raft.take_snapshot().await.unwrap();
    member.stop().await;
    let context = RestoreContext {
        by: Actor::system("test"),
        at: Instant(1_700_000_000_000),
        reason: "fire".to_owned(),
        keeps_cache_values: false,
    };
    // `snapshot restore` uses this placeholder without `--initial-members`.
    let alone = BTreeMap::from([(1, "127.0.0.1:0".to_owned())]);
    restore(&old.path().join("snapshot-0000000000000001.jsonl"), new.path(), 1, &alone, &context).unwrap();

    let initial_members: BTreeMap<MemberId, String> = (1..).zip(addresses.iter().map(ToString::to_string)).collect();
    let listed = MemberConfig { initial_members, ..config(new.path(), addresses[0]) };
    let known = async || {
        let member = Member::start(listed.clone()).await;
        member.recovered().await;
        eventually("the placeholder is replaced", || async { member.raft.status().members[0].1 != alone[&1] }).await;
        // Membership is reconciled every 500 ms.
        sleep(Duration::from_secs(1)).await;
        let known = member.raft.status().members;
        member.stop().await;
        known
    };
    assert_eq!(known().await, [(1, addresses[0].to_string())]);
    let name = format!("localhost:{}", addresses[0].port());
    force_new_group(new.path(), Some(&name), &context).unwrap();
    assert_eq!(known().await, [(1, name)]);
}
