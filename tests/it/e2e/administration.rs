//! Auditing of group administration, and recovery from a lost admin token.

use serde_json::json;
use slotkeeper::raft::{Backup, RestoreContext};
use slotkeeper::state::{AuditHead, AuditOnlyOp, AuditRecord, COMMAND_VERSION, Command, Op, State};
use slotkeeper_core::domain::{Actor, Instant, Principal, PrincipalName, Role};

use super::*;
use crate::support::harness::Group;

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_and_backup_are_audited() {
    let temp_dir = tempfile::tempdir().unwrap();
    let group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let next = (leader + 1) % 3;
    let to = (next + 1).to_string();
    group.members[leader].cli_ok(&["member", "transfer", &to, "--reason", "a new kernel"]);
    assert_eq!(group.leader().await, next);
    group.members[leader].cli_ok(&["member", "transfer", &to]);
    assert_eq!(group.members[next].cli(&["member", "transfer", "9"]).status.code(), Some(5));
    let file = temp_dir.path().join("backup");
    group.members[leader].cli_ok(&["snapshot", "save", file.to_str().unwrap()]);

    let audit = verify_audit_log(&group.members[leader]).await;
    let records_for = |action: &str| audit.iter().filter(|record| record["action"] == action).collect::<Vec<_>>();
    let transfers = records_for("member.transfer");
    assert_eq!(transfers.len(), 1, "a no-op transfer must not be audited: {transfers:?}");
    let record = transfers[0];
    assert_eq!((&record["subject"], &record["reason"]), (&json!(to), &json!("a new kernel")));
    assert_eq!((&record["by"]["name"], &record["role"]), (&json!("admin"), &json!("admin")));
    let backups = records_for("snapshot.save");
    assert_eq!((backups.len(), &backups[0]["by"]["name"]), (1, &json!("admin")));
    // The backup contains its own audit record.
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(text.contains(backups[0]["hash"].as_str().unwrap()), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn local_snapshot_export_needs_no_quorum() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    group.members[1].kill_9();
    group.members[2].kill_9();
    let member = &group.members[0];
    assert_eq!(member.get("/v1/snapshots/latest").await.status, 503);
    let response = member.get("/v1/snapshots/latest?consistency=local").await;
    assert_eq!(response.status, 200, "{}", response.body);
    assert!(
        member.log_text().contains("exporting a snapshot for admin without an audit record"),
        "{}",
        member.log_text()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn last_admin_token_is_protected_and_can_be_replaced_locally() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("admin.token");
    let args = ["--admin-token-file", file.to_str().unwrap()];
    let mut member = Member::serve_with(temp_dir.path(), "m", &args);
    let token = eventually("the first admin token", || async {
        std::fs::read_to_string(&file).ok().filter(|token| token.ends_with('\n'))
    })
    .await;
    token.trim().clone_into(&mut member.token);
    member.ready().await;
    let created = member.cli(&["token", "create", "heir", "--role", "admin", "--expires-in", "1h"]);
    assert!(created.status.success());
    let rejected = member.cli(&["token", "revoke", "first", "--yes"]);
    let stderr = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(rejected.status.code() == Some(3) && stderr.contains("without an expiry"), "{stderr}");
    assert_eq!(member.get("/v1/tokens").await.status, 200);

    // An operator who lost the secret restarts with `--insecure-dev` and creates a new token.
    "sk_first_lost".clone_into(&mut member.token);
    assert_eq!(member.get("/v1/tokens").await.status, 401);
    assert!(member.terminate().success());
    let mut insecure = Member::serve(&member.data_dir(), &[], Vec::new());
    insecure.ready().await;
    let secret = insecure.cli_ok(&["token", "create", "found", "--role", "admin"]);
    assert!(insecure.terminate().success());
    member.start();
    secret.trim().clone_into(&mut member.token);
    member.ready().await;
    member.cli_ok(&["token", "revoke", "first", "--yes"]);
    let audit = verify_audit_log(&member).await;
    let record = audit.iter().rev().find(|record| record["action"] == "token.create").unwrap();
    assert_eq!(record["by"]["name"], "dev", "unauthenticated access must be visible in the audit log");
}

/// Writes a backup whose first 12 audit records have been pruned. Returns the retained records.
async fn write_pruned_backup(path: &std::path::Path) -> Vec<AuditRecord> {
    let mut state = State::default();
    let mut records = Vec::new();
    let by =
        Actor { principal: Principal::program(PrincipalName::new("root").unwrap()), role: Role::Admin, token: None };
    for number in 0..20 {
        let op = Op::Note { what: AuditOnlyOp::Transfer { member: number } };
        let at = Instant(1_700_000_000_000 + number);
        let command = Command {
            version: COMMAND_VERSION,
            at,
            by: by.clone(),
            reason: None,
            idempotency: None,
            precondition: None,
            op,
        };
        records.extend(state.apply(&command).audit);
    }
    let retained = records.split_off(12);
    let backup = Backup::of_state(20, &state, &retained).unwrap().into_stream();
    let chunks: Vec<_> = futures::StreamExt::collect(backup).await;
    let bytes: Vec<u8> = chunks.into_iter().flat_map(|chunk| chunk.unwrap()).collect();
    std::fs::write(path, bytes).unwrap();
    retained
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_audit_chain_survives_backup_and_restore() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (file, dir) = (temp_dir.path().join("aged"), temp_dir.path().join("m"));
    let mut retained = write_pruned_backup(&file).await;
    let by =
        Actor { principal: Principal::program(PrincipalName::new("alice").unwrap()), role: Role::Admin, token: None };
    let context =
        RestoreContext { by, at: Instant(1_800_000_000_000), reason: "moved".into(), keeps_cache_values: false };
    let members = BTreeMap::from([(1, "127.0.0.1:0".to_owned())]);
    slotkeeper::raft::restore(&file, &dir, 1, &members, &context).unwrap();
    let member = Member::serve(&dir, &[], Vec::new());
    member.ready().await;

    let output = member.cli(&["audit", "list"]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(stderr.contains("records 1 to 12 are no longer retained; the log starts at 13"), "{stderr}");
    let records = member.get("/v1/audit?limit=1000").await.expect(200);
    let numbers: Vec<u64> = records["items"].as_array().unwrap().iter().map(|r| r["seq"].as_u64().unwrap()).collect();
    assert!(numbers.len() > 9 && numbers.iter().copied().eq(13..13 + numbers.len() as u64), "{numbers:?}");

    // The next backup contains the retained records unchanged and continues their chain.
    let second_backup = temp_dir.path().join("again");
    member.cli_ok(&["snapshot", "save", second_backup.to_str().unwrap()]);
    let text = std::fs::read_to_string(&second_backup).unwrap();
    let lines = text.lines().skip(2).filter_map(|line| serde_json::from_str::<AuditRecord>(line).ok());
    let exported: Vec<AuditRecord> = lines.collect();
    assert_eq!(exported[..retained.len()], retained);
    let before = AuditHead { seq: 12, hash: retained.remove(0).previous };
    let end = before.verify(&exported).unwrap();
    assert_eq!(end.seq, 12 + exported.len() as u64);
    let summary = slotkeeper::raft::inspect(&second_backup).unwrap();
    assert_eq!(summary.audit, Some((13, end.seq)));
    // A complete audit log produces no retention notice.
    let fresh = Member::dev(temp_dir.path());
    fresh.ready().await;
    let output = fresh.cli(&["audit", "list"]);
    assert!(!String::from_utf8_lossy(&output.stderr).contains("no longer retained"), "{output:?}");
}
