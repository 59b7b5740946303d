//! Atomic migration against two scripted nodes, for behavior that cannot be triggered reliably on real servers.
//!
//! The replies follow those observed from Valkey 9.1 and Redis 8.8. See `atomic_real` for tests on real servers.

mod termination;
mod existing_state;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use slotkeeper_core::domain::{Action, ActionId, ActionKind, ClusterName, DriverKind, PlanId, ShardId, SlotRange};
use slotkeeper_test_support::eventually_every;

use super::fixture::{TIMEOUT, assert_unmoved, atomic_driver, driver, key_in, topology_from};
use crate::redis::RedisSettings;
use crate::redis::protocol::atomic::Dialect;
use crate::{Direction, Driver as _, DriverError, Job, Lease, StopMode, StopSignal};

const SOURCE: &str = "00000000000000000000000000000000000000aa";
const TARGET: &str = "00000000000000000000000000000000000000bb";

/// One entry of a node's migration task list.
#[derive(Clone, Debug)]
struct Task {
    id: u64,
    slots: String,
    to: &'static str,
    state: &'static str,
    message: &'static str,
    retries: u64,
}

fn task(id: u64, slots: &str, state: &'static str) -> Task {
    Task { id, slots: slots.to_owned(), to: TARGET, state, message: "", retries: 0 }
}

/// State shared by the source (node 0) and the target (node 1).
struct FakeCluster {
    dialect: Option<Dialect>,
    ports: [u16; 2],
    /// The subset of slots 0-9 that the target owns.
    moved: BTreeSet<u16>,
    tasks: Vec<Task>,
    /// The tasks that a Redis source lists.
    exports: Vec<Task>,
    /// Keys per slot on the target. Redis counts them only while it is importing the slot.
    leftover_keys: u64,
    /// Whether the source has a child process.
    has_child: bool,
    /// Whether that child process belongs to a slot migration.
    is_migration_child: bool,
    /// Whether `CANCEL` reports that the task had already finished.
    cancel_too_late: bool,
    /// Every mutating `CLUSTER` command received, prefixed with `source: ` or `target: `.
    commands: Vec<String>,
    /// Runs on every poll of the task list. Its last argument is the number of earlier polls.
    script: Box<Script>,
    polls: usize,
    error_reply: Option<&'static str>,
}

type Script = dyn FnMut(&mut Vec<Task>, &mut BTreeSet<u16>, usize) + Send;

type Shared = Arc<Mutex<FakeCluster>>;

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn array(parts: &[String]) -> String {
    format!("*{}\r\n{}", parts.len(), parts.concat())
}

/// Returns the `CLUSTER NODES` output of node `me`.
fn nodes(fake: &FakeCluster, me: usize) -> String {
    let mut text = String::new();
    for (index, id) in [SOURCE, TARGET].into_iter().enumerate() {
        let myself = if index == me { "myself," } else { "" };
        write!(text, "{id} 127.0.0.1:{}@1 {myself}master - 0 0 {} connected", fake.ports[index], index + 1).unwrap();
        if index == 0 {
            text.push_str(" 10-16383");
        }
        for slot in (0..10).filter(|slot| fake.moved.contains(slot) == (index == 1)) {
            write!(text, " {slot}").unwrap();
        }
        text.push('\n');
    }
    text
}

fn poll_tasks(fake: &mut FakeCluster, valkey: bool) -> String {
    let polls = fake.polls;
    fake.polls += 1;
    let mut tasks = std::mem::take(&mut fake.tasks);
    (fake.script)(&mut tasks, &mut fake.moved, polls);
    fake.tasks = tasks;
    encode_tasks(&fake.tasks, if valkey { "EXPORT" } else { "import" })
}

/// Encodes a task list in the format of Valkey (`EXPORT`) or Redis (`import`, `migrate`).
fn encode_tasks(tasks: &[Task], operation: &str) -> String {
    let entry = |task: &Task| {
        let number = |value: u64| format!(":{value}\r\n");
        let (id, times) = (format!("{:040x}", task.id), number(1_700_000_000 + task.id));
        let fields: Vec<(&str, String)> = if operation == "EXPORT" {
            vec![
                ("name", bulk(&id)),
                ("operation", bulk(operation)),
                ("slot_ranges", bulk(&task.slots)),
                ("target_node", bulk(task.to)),
                ("source_node", bulk(SOURCE)),
                ("create_time", times.clone()),
                ("last_update_time", times),
                ("state", bulk(task.state)),
                ("message", bulk(task.message)),
            ]
        } else {
            vec![
                ("id", bulk(&id)),
                ("slots", bulk(&task.slots)),
                ("source", bulk(SOURCE)),
                ("dest", bulk(task.to)),
                ("operation", bulk(operation)),
                ("state", bulk(task.state)),
                ("last_error", bulk(task.message)),
                ("retries", number(task.retries)),
                ("create_time", times),
            ]
        };
        array(&fields.into_iter().flat_map(|(name, value)| [bulk(name), value]).collect::<Vec<_>>())
    };
    // Newest first.
    array(&tasks.iter().rev().map(entry).collect::<Vec<_>>())
}

fn handle_command(fake: &mut FakeCluster, me: usize, args: &[String]) -> String {
    let upper: Vec<String> = args.iter().map(|word| word.to_uppercase()).collect();
    let upper: Vec<&str> = upper.iter().map(String::as_str).collect();
    match upper.as_slice() {
        ["CLUSTER", "NODES"] => bulk(&nodes(fake, me)),
        ["ROLE"] => array(&[bulk("master"), ":0\r\n".to_owned(), array(&[])]),
        ["INFO"] => bulk("run_id:0123456789\r\nredis_version:8.8.0\r\nconnected_slaves:0\r\n"),
        ["COMMAND", "LIST", ..] | ["CONFIG", "GET", "MASTERAUTH"] => array(&[]),
        ["COMMAND", "INFO", names @ ..] => array(&names.iter().map(|name| array(&[bulk(name)])).collect::<Vec<_>>()),
        ["INFO", "PERSISTENCE"] => {
            let [child, migration] = [fake.has_child, fake.is_migration_child].map(u8::from);
            bulk(&format!("current_save_keys_total:{child}\r\nslot_migration_fork_in_progress:{migration}\r\n"))
        }
        ["INFO", ..] => bulk("run_id:0123456789\r\nmaster_replid:abc\r\nmaster_repl_offset:0\r\n"),
        ["CLUSTER", "COUNTKEYSINSLOT", slot] => {
            let opened = format!("target: CLUSTER SETSLOT {slot} IMPORTING {SOURCE}");
            let counts = me == 1 && fake.error_reply.is_none() && fake.commands.contains(&opened);
            format!(":{}\r\n", if counts { fake.leftover_keys } else { 0 })
        }
        // Each slot has one key of 1 MB.
        ["CLUSTER", "GETKEYSINSLOT", slot, _] => {
            array(&[bulk(std::str::from_utf8(&key_in(slot.parse().unwrap(), 0)).unwrap())])
        }
        ["MEMORY", "USAGE", ..] => ":1000000\r\n".to_owned(),
        ["CLUSTER", "HELP"] => {
            let line = match fake.dialect {
                Some(Dialect::Valkey) => "MIGRATESLOTS SLOTSRANGE <start> <end> NODE <id>",
                Some(Dialect::Redis) => "MIGRATION <IMPORT <start> <end>>",
                None => "MEET <ip> <port>",
            };
            array(&["+CLUSTER <subcommand>\r\n".to_owned(), format!("+{line}\r\n")])
        }
        // Scripts take a deadline followed by the wrapped command. Valkey's cancel script takes only the deadline.
        ["EVAL", _, "0", _] => handle_command(fake, me, &["CLUSTER", "CANCELSLOTMIGRATIONS"].map(str::to_owned)),
        ["EVAL", _, "0", _, ..] => handle_command(fake, me, &args[4..]),
        ["CLUSTER", "GETSLOTMIGRATIONS"] => poll_tasks(fake, true),
        // The source returns a fixed list of exports. Only polls of the target run the test's `script` callback.
        ["CLUSTER", "MIGRATION", "STATUS", "ALL"] if me == 0 => encode_tasks(&fake.exports, "migrate"),
        ["CLUSTER", "MIGRATION", "STATUS", "ALL"] => poll_tasks(fake, false),
        ["CLUSTER", "MIGRATESLOTS" | "MIGRATION" | "SETSLOT" | "CANCELSLOTMIGRATIONS", ..] => {
            fake.commands.push(format!("{}: {}", ["source", "target"][me], args.join(" ")));
            if upper[1] == "CANCELSLOTMIGRATIONS" || upper[2] == "CANCEL" {
                let redis = upper[1] == "MIGRATION";
                let tasks = if redis && me == 0 { &mut fake.exports } else { &mut fake.tasks };
                for task in tasks.iter_mut() {
                    task.state = if redis { "canceled" } else { "cancelled" };
                }
                return if fake.cancel_too_late { ":0\r\n" } else { ":1\r\n" }.to_owned();
            }
            if let Some(error) = fake.error_reply {
                return format!("-{error}\r\n");
            }
            if upper[1] == "SETSLOT" {
                return "+OK\r\n".to_owned();
            }
            let id = u64::try_from(fake.commands.len()).unwrap();
            let numbers: Vec<&String> = args.iter().filter(|word| word.parse::<u16>().is_ok()).collect();
            let ranges: Vec<String> = numbers.chunks_exact(2).map(|pair| format!("{}-{}", pair[0], pair[1])).collect();
            fake.tasks.push(task(id, &ranges.join(" "), "connecting"));
            if me == 0 { "+OK\r\n".to_owned() } else { bulk(&format!("{id:040x}")) }
        }
        _ => "+OK\r\n".to_owned(),
    }
}

/// Serves commands until the connection closes.
fn serve(stream: TcpStream, fake: &Shared, me: usize) -> std::io::Result<()> {
    let mut writer = stream.try_clone()?;
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    loop {
        let mut length = |reader: &mut BufReader<TcpStream>| -> std::io::Result<Option<usize>> {
            line.clear();
            reader.read_line(&mut line)?;
            Ok(line.get(1..).and_then(|digits| digits.trim_end().parse().ok()))
        };
        let Some(count) = length(&mut reader)? else { return Ok(()) };
        let mut args = Vec::new();
        for _ in 0..count {
            let Some(bytes) = length(&mut reader)? else { return Ok(()) };
            let mut argument = vec![0; bytes + 2];
            reader.read_exact(&mut argument)?;
            args.push(String::from_utf8_lossy(&argument[..bytes]).into_owned());
        }
        let reply = handle_command(&mut fake.lock().unwrap(), me, &args);
        writer.write_all(reply.as_bytes())?;
    }
}

fn start(
    dialect: Option<Dialect>,
    script: impl FnMut(&mut Vec<Task>, &mut BTreeSet<u16>, usize) + Send + 'static,
) -> Shared {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let ports = [0, 1].map(|index: usize| listeners[index].local_addr().unwrap().port());
    let fake = FakeCluster {
        dialect,
        ports,
        moved: BTreeSet::new(),
        tasks: Vec::new(),
        exports: Vec::new(),
        leftover_keys: 0,
        has_child: false,
        is_migration_child: false,
        cancel_too_late: false,
        commands: Vec::new(),
        script: Box::new(script),
        polls: 0,
        error_reply: None,
    };
    let fake = Arc::new(Mutex::new(fake));
    for (me, listener) in listeners.into_iter().enumerate() {
        let fake = Arc::clone(&fake);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let fake = Arc::clone(&fake);
                thread::spawn(move || drop(serve(stream, &fake, me)));
            }
        });
    }
    fake
}

/// Like [`migrate`], without the fallback to classic migration.
async fn migrate_atomically(fake: &Shared) -> Result<(), DriverError> {
    atomic_driver().execute(&job(fake)).await
}

/// Migrates slots 0-3 and 5-9 with a new driver.
async fn migrate(fake: &Shared) -> Result<(), DriverError> {
    driver(RedisSettings::default()).execute(&job(fake)).await
}

fn job(fake: &Shared) -> Job {
    let topology = topology_from(&nodes(&fake.lock().unwrap(), 0));
    let range = |text: &str| text.parse::<SlotRange>().unwrap();
    let kind = ActionKind::MoveSlots {
        from: ShardId::new(SOURCE).unwrap(),
        to: ShardId::new(TARGET).unwrap(),
        ranges: vec![range("0-3"), range("5-9")],
    };
    Job {
        cluster: ClusterName::new("main").unwrap(),
        plan: PlanId::new("p-1").unwrap(),
        action: Action { id: ActionId(1), kind },
        direction: Direction::Forward,
        planned: Arc::new(topology.clone()),
        topology: Arc::new(topology),
        limits: DriverKind::Redis.default_limits(),
        acks: Arc::default(),
        checks: Arc::default(),
        came_from: None,
        shutdown: false,
        resumed: false,
        checkpoint: None,
        memory: crate::memory::MoveMemory::default(),
        failed_over: BTreeSet::new(),
        primary_replaced_ago: None,
        ending: false,
        stop: StopSignal::default(),
        lease: Lease::new(1, || true),
        progress: crate::ProgressReporter::default(),
    }
}

fn job_slots() -> BTreeSet<u16> {
    (0..10).filter(|slot| *slot != 4).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn valkey_migration_is_requested_once_on_the_source() {
    let fake = start(Some(Dialect::Valkey), |tasks, moved, polls| match (tasks.last_mut(), polls) {
        (Some(task), 2) => task.state = "replicating",
        (Some(task), 3) => task.state = "failover-granted",
        // The source reports success once it has learned of the new owner.
        (Some(task), 5) => {
            task.state = "success";
            moved.extend(job_slots());
        }
        _ => {}
    });
    migrate(&fake).await.unwrap();
    let commands = fake.lock().unwrap().commands.clone();
    assert_eq!(commands, [format!("source: CLUSTER MIGRATESLOTS SLOTSRANGE 0 3 5 9 NODE {TARGET}")]);
    assert_eq!(fake.lock().unwrap().moved, job_slots());
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_migration_is_requested_once_on_the_target() {
    let fake = start(Some(Dialect::Redis), |tasks, moved, polls| match (tasks.last_mut(), polls) {
        // Redis retries a failed import automatically.
        (Some(task), 2) => (task.state, task.message, task.retries) = ("failed", "Unable to connect", 1),
        (Some(task), 3) => (task.state, task.message) = ("streaming-buffer", ""),
        (Some(task), 4) => {
            task.state = "completed";
            moved.extend(job_slots());
        }
        _ => {}
    });
    migrate(&fake).await.unwrap();
    assert_eq!(fake.lock().unwrap().commands, ["target: CLUSTER MIGRATION IMPORT 0 3 5 9"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_does_not_repeat_the_request() {
    let fake = start(Some(Dialect::Valkey), |tasks, moved, polls| {
        if polls == 2 {
            tasks[0].state = "success";
            moved.extend(job_slots());
        }
    });
    fake.lock().unwrap().tasks.push(task(7, "0-3 5-9", "snapshotting"));
    migrate(&fake).await.unwrap();
    assert_eq!(fake.lock().unwrap().commands, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_failure_reports_the_server_message() {
    let fake = start(Some(Dialect::Valkey), |tasks, _, _| {
        for task in tasks {
            (task.state, task.message) = ("failed", "Target node refused");
        }
    });
    let error = migrate_atomically(&fake).await.unwrap_err();
    let reason = "atomic migration failed 5 times: failed: Target node refused";
    assert_eq!(error, DriverError::Failed(reason.into()));
    assert_eq!(fake.lock().unwrap().commands.len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn endlessly_retried_redis_import_is_cancelled() {
    let fake = start(Some(Dialect::Redis), |tasks, _, _| {
        for task in tasks.iter_mut().filter(|task| task.state != "canceled") {
            (task.state, task.message, task.retries) = ("failed", "Target out of memory", task.retries + 1);
        }
    });
    let error = migrate_atomically(&fake).await.unwrap_err();
    assert_eq!(error, DriverError::Failed("the import failed 5 times: failed: Target out of memory".into()));
    let commands = fake.lock().unwrap().commands.clone();
    assert_eq!(
        commands,
        ["target: CLUSTER MIGRATION IMPORT 0 3 5 9", &format!("target: CLUSTER MIGRATION CANCEL ID {:040x}", 1)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_request_reports_the_error_reply() {
    let fake = start(Some(Dialect::Valkey), |_, _, _| {});
    fake.lock().unwrap().error_reply = Some("ERR Slots are not served by this node.");
    let DriverError::Failed(reason) = migrate_atomically(&fake).await.unwrap_err() else { panic!("expected Failed") };
    assert!(reason.message.ends_with("rejected the migration: ERR Slots are not served by this node."), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_after_partial_migration_is_incomplete() {
    let fake = start(Some(Dialect::Valkey), |tasks, moved, _| {
        moved.insert(0);
        for task in tasks {
            (task.state, task.message) = ("failed", "gone");
        }
    });
    assert!(matches!(migrate_atomically(&fake).await.unwrap_err(), DriverError::Incomplete(_)));
    let commands = fake.lock().unwrap().commands.clone();
    assert_eq!(commands.last().unwrap(), &format!("source: CLUSTER MIGRATESLOTS SLOTSRANGE 1 3 5 9 NODE {TARGET}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_wait_is_reported_and_ends_on_abort() {
    let fake = start(Some(Dialect::Valkey), |tasks, moved, polls| {
        if let (Some(task), 2..) = (tasks.last_mut(), polls)
            && task.state != "success"
        {
            task.state = "success";
            moved.extend(job_slots());
        }
    });
    let driver = driver(RedisSettings::default());
    let mut job = job(&fake);
    job.limits.bytes_per_second = Some(10_000);
    driver.execute(&job).await.unwrap();
    // Return the slots to the source. The rate limit delays the second migration, because the first one sent 9 MB.
    fake.lock().unwrap().moved.clear();
    let abort = async {
        job.progress.changed().await;
        let (_, message) = job.progress.first_waiting().unwrap();
        job.stop.request(StopMode::CancelTransfer);
        message.to_string()
    };
    let both = async { tokio::join!(driver.execute(&job), abort) };
    let (result, message) = tokio::time::timeout(TIMEOUT, both).await.unwrap();
    let words: Vec<&str> = message.split_whitespace().collect();
    assert!(words[5].parse::<u64>().is_ok_and(|seconds| (800..=900).contains(&seconds)), "{message}");
    assert!(message.ends_with("s: the plan allows 10000 bytes per second"), "{message}");
    result.unwrap();
    assert_unmoved(&job, "0-3,5-9");
    assert_eq!(fake.lock().unwrap().commands.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stall_is_reported_before_the_action_fails() {
    let fake = start(Some(Dialect::Valkey), |_, _, _| {});
    let (job, driver) = (job(&fake), driver(RedisSettings::default()));
    let message = async {
        tokio::select! {
            result = driver.execute(&job) => panic!("{result:?}"),
            () = job.progress.changed() => job.progress.first_waiting().unwrap().1,
        }
    };
    let message = tokio::time::timeout(TIMEOUT, message).await.unwrap();
    assert!(message.contains("the task is not progressing: connecting; hint: "), "{message}");
}

/// Runs the job until classic migration opens the first slot, and returns the commands received so far.
async fn commands_until_slot_opens(fake: &Shared) -> Vec<String> {
    let moving = tokio::spawn({
        let fake = Arc::clone(fake);
        async move { migrate(&fake).await }
    });
    let import = format!("target: CLUSTER SETSLOT 0 IMPORTING {SOURCE}");
    let commands = eventually_every(10, "the first slot opens", || async {
        let commands = fake.lock().unwrap().commands.clone();
        if commands.contains(&import) { Ok(commands) } else { Err(format!("{commands:?}")) }
    })
    .await;
    moving.abort();
    commands
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_without_atomic_support_use_classic_migration() {
    let commands = commands_until_slot_opens(&start(None, |_, _, _| {})).await;
    assert!(commands.iter().all(|line| line.contains(" SETSLOT ")), "{commands:?}");
}
