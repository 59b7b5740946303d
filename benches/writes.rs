//! Measures durable writes per second on one member with a real disk. Target: group commit gives 64 clients at least
//! four times the throughput of one.
//!
//! `cargo bench --bench writes`

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use slotkeeper::raft::{Config, Raft};
use slotkeeper::state::{COMMAND_VERSION, Command, Op};
use slotkeeper_core::domain::{ClusterScope, Instant as At, Principal, PrincipalName, Role, TokenId};

const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(2);
const MANY: usize = 64;

/// Alternately creates and revokes a client's token, so that every command is accepted and audited.
fn command(client: usize, turn: u64) -> Command {
    let id = TokenId::new(&format!("t-{client}")).expect("a valid name");
    let op = if turn.is_multiple_of(2) {
        let name = PrincipalName::new(&format!("client-{client}")).expect("a valid name");
        Op::CreateToken {
            id,
            name,
            role: Role::Viewer,
            clusters: ClusterScope::ALL,
            secret_sha256: "0".repeat(64),
            expires_at: None,
        }
    } else {
        Op::RevokeToken { id, may_be_last: true }
    };
    let by = Principal::system("bench");
    Command { version: COMMAND_VERSION, at: At(1), by, reason: None, idempotency: None, precondition: None, op }
}

async fn writes_per_second(raft: &Raft, clients: usize) -> f64 {
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let tasks: Vec<_> = (0..clients)
        .map(|client| {
            let (raft, stop, written) = (raft.clone(), Arc::clone(&stop), Arc::clone(&written));
            tokio::spawn(async move {
                let mut turn = 0;
                // Stop only after a revocation, because the next round creates the token again.
                while !stop.load(Ordering::Relaxed) || turn % 2 == 1 {
                    let committed = raft.submit(command(client, turn)).await.expect("commit succeeds");
                    committed.applied.outcome.expect("accepted");
                    written.fetch_add(1, Ordering::Relaxed);
                    turn += 1;
                }
            })
        })
        .collect();
    tokio::time::sleep(ROUND).await;
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.expect("no client panics");
    }
    written.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[tokio::main]
async fn main() {
    // `cargo test --benches` also runs this binary; skip the measurements then.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let dir = tempfile::tempdir_in(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory on a real disk");
    let (raft, _) = Raft::open(Config::new(dir.path(), "127.0.0.1:1")).await.expect("a new store");
    raft.leading().wait_for(Option::is_some).await.expect("a leader");
    let (mut one, mut many) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        one.push(writes_per_second(&raft, 1).await);
        many.push(writes_per_second(&raft, MANY).await);
        println!("round {}: 1 client {:.0}/s, {MANY} clients {:.0}/s", round + 1, one[round], many[round]);
    }
    let (one, many) = (median(one), median(many));
    let ratio = many / one;
    println!(
        "durable writes, median of {ROUNDS}: 1 client {one:.0}/s, {MANY} clients {many:.0}/s, ratio {ratio:.1} (at least 4)"
    );
    raft.shutdown().await;
}
