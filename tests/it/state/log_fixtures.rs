//! Compatibility tests for stored data. `tests/fixtures/log` has a directory for each command version, with logs, a
//! store, a backup and the expected state hashes.
//!
//! `make bless` records the directory of the newest version, unless a release has frozen it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use slotkeeper::raft::{self, Config, FatalHook, Raft, RestoreContext, Tuning};
use slotkeeper::state::{
    AuditOnlyOp, COMMAND_VERSION, Change, Command, Credential, MemberChange, Op, Place, Source, State, SteerVerb,
};
use slotkeeper_core::domain::{
    ActionId, Cause, CauseCode, Checkpoint, ClusterScope, DataLossReport, Durability, Fork, Instant, Principal,
    PrincipalName, Role, Slot,
};
use tempfile::TempDir;

use super::script_parser::{Words, command};
use crate::support::harness::eventually;

/// The script from which the store and the backup are recorded.
const STORED: &str = "03-grow-with-manual";

fn fixture_dir(version: u16) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/log/v{version}"))
}

fn is_blessing() -> bool {
    let releases = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/releases")).unwrap();
    let mut checksums = releases.map(|release| fs::read_to_string(release.unwrap().path().join("SHA256SUMS")).unwrap());
    let is_frozen = checksums.any(|files| files.contains(&format!("tests/fixtures/log/v{COMMAND_VERSION}/")));
    std::env::var_os("SLOTKEEPER_BLESS").is_some() && !is_frozen
}

/// Returns the commands that the script runner submits for `script`.
fn commands_of(script: &Path) -> Vec<Command> {
    let (mut state, mut seconds, mut log) = (State::default(), 1000, Vec::new());
    for line in fs::read_to_string(script).unwrap().lines().filter_map(|line| line.strip_prefix("> ")) {
        let words = Words::of(line);
        match words.word(0) {
            "show" => {}
            "wait" => seconds += words.word(1).parse::<u64>().unwrap(),
            _ => {
                seconds += 1;
                let back: u64 = words.get("clock_back").unwrap_or(0);
                let command = command(&state, line, Instant((seconds - back) * 1000));
                state.apply(&command);
                log.push(command);
            }
        }
    }
    log
}

/// Returns the commands that scripts cannot express, such as membership changes and fencing.
#[expect(clippy::too_many_lines, reason = "one entry per operation")]
fn members_and_terms() -> Vec<Command> {
    let admin = Principal { name: PrincipalName::new("root").unwrap(), role: Role::Admin, token: None };
    let add = MemberChange::Add {
        address: "10.0.0.4:7474".into(),
        above: 3,
        token: "join-4".parse().unwrap(),
        secret_sha256: "ab".repeat(32),
        expires_at: Instant(2_000_000),
    };
    let in_term = |term| Op::InTerm { term, what: Box::new(Op::Expire) };
    let member = |change| (admin.clone(), Op::Member { change });
    let note = |what| (admin.clone(), Op::Note { what });
    let executor = |op| (Principal::system("executor"), op);
    let checkpoint = Checkpoint {
        node: "node-a".parse().unwrap(),
        run_id: "run".into(),
        replication_id: "new".into(),
        offset: 900,
        fork: Some(Fork { replication_id: "old".into(), offset: 700 }),
        durability: Durability::EverySecond,
        uptime_ms: 60_000,
    };
    let all = [
        member(add),
        executor(Op::Lead { term: 2 }),
        executor(in_term(2)),
        executor(in_term(1)),
        executor(Op::AdvanceWebhook { seq: 0 }),
        executor(Op::SetTimeBack { to: Instant(1) }),
        member(MemberChange::Promote { member: 4 }),
        member(MemberChange::Remove { member: 4, forced: false }),
        member(MemberChange::Remove { member: 3, forced: true }),
        note(AuditOnlyOp::Transfer { member: 2 }),
        note(AuditOnlyOp::Move { member: 2, address: "10.0.0.12:7474".into() }),
        note(AuditOnlyOp::Backup),
        (
            admin.clone(),
            Op::Authenticate { cluster: "main".parse().unwrap(), address: "10.0.4.9:6379".parse().unwrap() },
        ),
        executor(Op::SetCause {
            cluster: "main".parse().unwrap(),
            plan: "p-1".parse().unwrap(),
            cause: Some(Cause::new(CauseCode::ActionWaiting, "node is unreachable").with_hint("start it")),
        }),
        executor(Op::Warn {
            cluster: "main".parse().unwrap(),
            plan: "p-1".parse().unwrap(),
            warning: Cause::new(CauseCode::ActionWarning, "the source failed over").for_action(ActionId(1)),
        }),
        executor(Op::AddCheckpoints {
            cluster: "main".parse().unwrap(),
            plan: "p-1".parse().unwrap(),
            checkpoints: vec![("a".parse().unwrap(), checkpoint.clone())],
        }),
        executor(Op::SetClaim {
            cluster: "main".parse().unwrap(),
            plan: "p-1".parse().unwrap(),
            action: ActionId(1),
            claim: Some(slotkeeper_core::domain::Arrival {
                shard: "a".parse().unwrap(),
                checkpoint,
                keys: vec![(Slot::at(5), 7)],
            }),
        }),
        executor(Op::SetMigrated {
            cluster: "main".parse().unwrap(),
            plan: "p-1".parse().unwrap(),
            total: slotkeeper_core::domain::Migrated { keys: 7, bytes: 700 },
        }),
        executor(Op::RemoveDrained { cluster: "main".parse().unwrap(), nodes: vec!["a".parse().unwrap()] }),
        executor(Op::ScheduleStart { cluster: "main".parse().unwrap(), plan: "p-1".parse().unwrap(), failure: None }),
        executor(Op::Retry { cluster: "main".parse().unwrap(), plan: "p-1".parse().unwrap() }),
        executor(Op::ReportDataLoss {
            cluster: "main".parse().unwrap(),
            plan: "p-1".parse().unwrap(),
            report: DataLossReport {
                slots: [Slot::at(5)].into_iter().collect(),
                evidence: Cause::new(CauseCode::DataLoss, "7 keys are missing").for_action(ActionId(1)),
            },
        }),
        executor(Op::SignIn {
            id: "session-1".parse().unwrap(),
            credential: Credential::Person {
                issuer: "https://id.example.org".into(),
                subject: "248289761001".into(),
                name: "olga".parse().unwrap(),
                role: Role::Engineer,
                clusters: ClusterScope::only(["main".parse().unwrap()]),
            },
            secret_sha256: "cd".repeat(32),
            expires_at: Instant(2_000_000),
            source: Source { address: Some([10, 0, 0, 9].into()), forwarded_for: Some([192, 0, 2, 7].into()) },
        }),
        executor(Op::SignOut { id: "session-1".parse().unwrap() }),
    ];
    let command = |(number, (by, op)): (u64, (Principal, Op))| Command {
        version: op.version(),
        at: Instant(1_000_000 + number * 1000),
        by,
        reason: None,
        idempotency: None,
        precondition: None,
        op,
    };
    (0_u64..).zip(all).map(command).collect()
}

fn hash_of(log: &[Command]) -> String {
    let mut state = State::default();
    for command in log {
        state.apply(command);
    }
    state.hash()
}

/// Reads each recorded log and its expected state hash, keyed by name.
fn recorded(version: u16) -> BTreeMap<String, (Vec<Command>, String)> {
    let hashes = fs::read_to_string(fixture_dir(version).join("hashes.txt")).unwrap();
    let hashes = hashes.lines().map(|line| line.split_once(' ').unwrap());
    let read = |name: &str| -> Vec<Command> {
        let path = fixture_dir(version).join(format!("{name}.jsonl"));
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    hashes.map(|(hash, name)| (name.to_owned(), (read(name), hash.to_owned()))).collect()
}

fn generate_logs() -> Vec<(String, Vec<Command>)> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut names: Vec<_> = fs::read_dir(scripts).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.sort();
    let mut logs: Vec<(String, Vec<Command>)> = names
        .iter()
        .map(|script| (script.file_stem().unwrap().to_str().unwrap().to_owned(), commands_of(script)))
        .collect();
    logs.push(("members-and-terms".to_owned(), members_and_terms()));
    logs
}

fn record_logs() {
    // Start empty so that logs of renamed or deleted scripts do not remain.
    if fixture_dir(COMMAND_VERSION).exists() {
        fs::remove_dir_all(fixture_dir(COMMAND_VERSION)).unwrap();
    }
    fs::create_dir_all(fixture_dir(COMMAND_VERSION)).unwrap();
    let mut hashes = Vec::new();
    for (name, log) in generate_logs() {
        let lines: Vec<_> = log.iter().map(|command| serde_json::to_string(command).unwrap() + "\n").collect();
        fs::write(fixture_dir(COMMAND_VERSION).join(format!("{name}.jsonl")), lines.concat()).unwrap();
        hashes.push(format!("{} {name}\n", hash_of(&log)));
    }
    fs::write(fixture_dir(COMMAND_VERSION).join("hashes.txt"), hashes.concat()).unwrap();
}

/// Defines the list of an enum's variant names and a function that names a value. An unlisted variant fails to compile.
macro_rules! kinds {
    ($of:ident, $all:ident, $type:ident { $($variant:ident),+ $(,)? }) => {
        const $all: &[&str] = &[$(stringify!($variant)),+];
        fn $of(value: &$type) -> &'static str {
            match value { $($type::$variant { .. } => stringify!($variant)),+ }
        }
    };
}

kinds!(
    op_kind,
    OPS,
    Op {
        CreateCluster,
        ConfigureCluster,
        DeleteCluster,
        Change,
        Settle,
        Authenticate,
        Approve,
        Reject,
        Withdraw,
        Start,
        Steer,
        Throttle,
        Begin,
        BeginMerged,
        Finish,
        Fail,
        Block,
        SetCause,
        Warn,
        ReportDataLoss,
        AddCheckpoints,
        SetClaim,
        ScheduleStart,
        RemoveDrained,
        SetMigrated,
        Retry,
        Complete,
        Maintain,
        Observe,
        ObserveAddresses,
        ReportHealth,
        Eject,
        Readmit,
        Expire,
        SetTimeBack,
        Member,
        Note,
        AdvanceWebhook,
        Lead,
        InTerm,
        SignIn,
        SignOut,
        CreateToken,
        RevokeToken,
    }
);
kinds!(
    change_kind,
    CHANGES,
    Change { Import, AddNode, SetNode, DrainNode, UndrainNode, RemoveNode, SetShard, DrainShard, UndrainShard }
);
kinds!(verb_kind, VERBS, SteerVerb { Pause, Resume, Abort, RollBack });
kinds!(place_kind, PLACES, Place { NewShard, ReplicaOf });
kinds!(audit_only_kind, AUDIT_ONLY_OPS, AuditOnlyOp { Transfer, Move, Backup });
kinds!(member_kind, MEMBER_CHANGES, MemberChange { Add, Promote, Remove });

#[test]
fn recorded_logs_cover_every_command() {
    // During `make bless` the other test rewrites the files concurrently, so check the logs that it writes.
    let commands: Vec<_> = if is_blessing() {
        generate_logs().into_iter().flat_map(|(_, log)| log).collect()
    } else {
        recorded(COMMAND_VERSION).into_values().flat_map(|(log, _)| log).collect()
    };
    let mut covered = BTreeSet::new();
    for command in commands {
        covered.insert(op_kind(&command.op));
        match &command.op {
            Op::Member { change } => drop(covered.insert(member_kind(change))),
            Op::Note { what } => drop(covered.insert(audit_only_kind(what))),
            Op::Steer { verb, .. } => drop(covered.insert(verb_kind(verb))),
            Op::Change { changes, .. } => {
                for change in changes {
                    covered.insert(change_kind(change));
                    if let Change::AddNode { place, .. } = change {
                        covered.insert(place_kind(place));
                    }
                }
            }
            _ => {}
        }
    }
    let all = [OPS, CHANGES, VERBS, PLACES, MEMBER_CHANGES, AUDIT_ONLY_OPS].concat();
    let missing: Vec<_> = all.into_iter().filter(|kind| !covered.contains(kind)).collect();
    assert!(missing.is_empty(), "commands missing from the recorded logs: {missing:?}");
}

/// The previous release could not read a new operation that claims one of its versions.
#[test]
fn each_operation_is_recorded_in_the_version_that_it_claims() {
    let commands: Vec<_> = generate_logs().into_iter().flat_map(|(_, log)| log).collect();
    for version in 1..=COMMAND_VERSION - u16::from(is_blessing()) {
        let logs = recorded(version).into_values().flat_map(|(log, _)| log);
        let known: BTreeSet<_> = logs.map(|command| op_kind(&command.op)).collect();
        for op in commands.iter().map(|command| &command.op).filter(|op| op.version() == version) {
            assert!(known.contains(op_kind(op)), "version {version} has no {}; see `Op::version`", op_kind(op));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_stores_and_backups_of_all_versions_yield_recorded_state() {
    if is_blessing() {
        record_logs();
        record_store().await;
    }
    for version in 1..=COMMAND_VERSION {
        check_version(version).await;
    }
}

async fn check_version(version: u16) {
    let recorded = recorded(version);
    assert!(recorded.len() >= 15);
    for (name, (log, hash)) in &recorded {
        // A script shows that a future version is rejected. No leader appends such a command, and its number is reused.
        let mut log = log.clone();
        log.iter_mut().filter(|command| command.version > version).for_each(|command| command.version = u16::MAX);
        assert_eq!(hash_of(&log), *hash, "replaying {name} produced a different state");
    }

    // Opening the store loads its snapshot, replays the remaining log and reads the audit records.
    let store = copy(&fixture_dir(version).join("store"));
    let raft = open(store.path()).await;
    let (log, hash) = &recorded[STORED];
    assert_eq!(raft.state_hash().1, *hash);
    let audit = raft.audit(0, 10_000).await.unwrap();
    let accepted = |log: &[Command]| {
        let mut state = State::default();
        log.iter().filter_map(|command| state.apply(command).audit).collect::<Vec<_>>()
    };
    assert_eq!(audit, accepted(log));
    raft.shutdown().await;

    // The backup must have matching metadata and be restorable.
    let backup = fixture_dir(version).join("backup.snapshot");
    let summary = raft::inspect(&backup).unwrap();
    assert_eq!(summary.state_hash, *hash);
    assert_eq!(summary.audit, Some((1, audit.len() as u64)));
    let dir = TempDir::new().unwrap();
    let by = Principal { name: PrincipalName::new("alice").unwrap(), role: Role::Admin, token: None };
    let act = RestoreContext { by, at: Instant(1_900_000_000_000), reason: "test".into() };
    let members = BTreeMap::from([(1, "127.0.0.1:0".to_owned())]);
    raft::restore(&backup, &dir.path().join("new"), 1, &members, &act).unwrap();
    let raft = open(&dir.path().join("new")).await;
    assert_eq!(raft.audit(0, 10_000).await.unwrap().len(), audit.len() + 1);
    raft.shutdown().await;
}

async fn open(dir: &Path) -> Raft {
    let on_fatal = FatalHook::new(|reason| panic!("fatal: {reason}"));
    let tuning = Tuning { snapshot_every: 20, entries_kept: 5, ..Tuning::default() };
    let config = Config { tuning, on_fatal, ..Config::new(dir, "127.0.0.1:0") };
    let (raft, _) = Raft::open(config).await.unwrap();
    let mut recovered = raft.recovered();
    tokio::time::timeout(crate::support::harness::TIMEOUT, recovered.wait_for(|&yes| yes)).await.unwrap().unwrap();
    raft
}

/// Records a store and a backup from a real member that takes a snapshot halfway through the log.
async fn record_store() {
    let dir = TempDir::new().unwrap();
    let raft = open(dir.path()).await;
    let (log, _) = &recorded(COMMAND_VERSION)[STORED];
    for (number, command) in log.iter().enumerate() {
        eventually("a leader", || async { raft.submit(command.clone()).await.ok() }).await;
        if number == log.len() / 2 {
            raft.take_snapshot().await.unwrap();
        }
    }
    let backup = raft.backup().await.unwrap().into_stream();
    let chunks: Vec<_> = futures::StreamExt::collect::<Vec<_>>(backup).await;
    let bytes: Vec<u8> = chunks.into_iter().flat_map(|chunk| chunk.unwrap()).collect();
    fs::write(fixture_dir(COMMAND_VERSION).join("backup.snapshot"), bytes).unwrap();
    raft.shutdown().await;
    let store = fixture_dir(COMMAND_VERSION).join("store");
    fs::create_dir_all(&store).unwrap();
    for entry in fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap()) {
        let name = entry.file_name().into_string().unwrap();
        if name == "slotkeeper.db" || Path::new(&name).extension().is_some_and(|kind| kind == "jsonl") {
            fs::copy(entry.path(), store.join(name)).unwrap();
        }
    }
}

fn copy(from: &Path) -> TempDir {
    let to = TempDir::new().unwrap();
    for entry in fs::read_dir(from).unwrap().map(|entry| entry.unwrap()) {
        fs::copy(entry.path(), to.path().join(entry.file_name())).unwrap();
    }
    to
}
