//! Checks the commands of a classic migration against the protocol's safety rules.
//!
//! Proxies record every command sent to the source and target. Further tests pass hand-written command sequences to the
//! rule checker, to show that it detects violations.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use redis::cmd;
use slotkeeper_core::domain::Slot;

use super::fixture::{Cluster, abort_hiding_keys, driver, key_in, topology_from};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, DriverError};

type Command = Vec<Vec<u8>>;
/// Commands in order, each with its recipient: `S` (source) or `T` (target).
type Trace = Vec<(char, Command)>;

/// Starts a proxy to port `to` that records client commands. Returns the proxy's port.
fn start_recording_proxy(to: u16, side: char, trace: &Arc<Mutex<Trace>>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let trace = Arc::clone(trace);
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", to)) else { continue };
            let (mut replies, mut to_client) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            std::thread::spawn(move || {
                drop(std::io::copy(&mut replies, &mut to_client));
                drop(to_client.shutdown(std::net::Shutdown::Both));
            });
            let trace = Arc::clone(&trace);
            std::thread::spawn(move || record_commands(client, server, side, &trace));
        }
    });
    port
}

fn record_commands(mut client: TcpStream, mut server: TcpStream, side: char, trace: &Mutex<Trace>) {
    let (mut bytes, mut chunk) = (Vec::new(), [0; 16 * 1024]);
    while let Ok(count @ 1..) = client.read(&mut chunk) {
        bytes.extend_from_slice(&chunk[..count]);
        while let Some((command, used)) = parse(&bytes) {
            trace.lock().unwrap().extend(unwrap_script(command).into_iter().map(|command| (side, command)));
            bytes.drain(..used);
        }
        if server.write_all(&chunk[..count]).is_err() {
            break;
        }
    }
    drop(server.shutdown(std::net::Shutdown::Both));
}

/// Parses the first RESP command and returns it with its length in bytes, or `None` if it is incomplete.
pub(super) fn parse(bytes: &[u8]) -> Option<(Command, usize)> {
    let line = |from: usize| {
        let end = from + bytes.get(from..)?.windows(2).position(|two| two == b"\r\n")?;
        let number = std::str::from_utf8(&bytes[from + 1..end]).ok()?.parse::<usize>().ok()?;
        Some((number, end + 2))
    };
    let (count, mut index) = line(0)?;
    let mut command = Vec::new();
    for _ in 0..count {
        let (length, start) = line(index)?;
        command.push(bytes.get(start..start + length)?.to_vec());
        index = start + length + 2;
    }
    (index <= bytes.len()).then_some((command, index))
}

/// Returns the commands that one of the driver's scripts runs. Other commands are returned unchanged.
fn unwrap_script(mut command: Command) -> Vec<Command> {
    if command[0] != b"EVAL" {
        return vec![command];
    }
    if let Some(migrate) = command.iter().position(|word| word == b"MIGRATE") {
        return vec![command.split_off(migrate)];
    }
    let script = String::from_utf8_lossy(&command[1]);
    if script.contains("pcall(unpack(ARGV, 2))") {
        return vec![command.split_off(4)];
    }
    assert!(script.contains("redis.call('CLUSTER', 'BUMPEPOCH')"), "unknown script");
    let (me, slots) = (&command[3], &command[5..]);
    let own = |slot: &Vec<u8>| [&b"CLUSTER"[..], b"SETSLOT", slot, b"NODE", me].map(<[u8]>::to_vec).to_vec();
    slots.iter().map(own).collect()
}

/// The steps recorded for each slot: `importing`, `migrating`, `sent`, `owned` (by the target) and `released`.
type SlotHistory = BTreeMap<u16, BTreeSet<&'static str>>;

/// Returns the rule violations of one `MIGRATE`.
fn migrate_violations(side: char, command: &Command, args: &[String], history: &mut SlotHistory) -> Vec<String> {
    let mut found = Vec::new();
    let keys = args.iter().position(|word| word == "KEYS").expect("MIGRATE has a KEYS argument") + 1;
    if args[..keys].iter().any(|word| word == "COPY") {
        found.push("COPY".to_owned());
    }
    if args[5].parse::<u64>().unwrap() > 500 {
        found.push(format!("a timeout of {} ms", args[5]));
    }
    if command.len() - keys > 100 {
        found.push(format!("{} keys at once", command.len() - keys));
    }
    let slots: BTreeSet<u16> = command[keys..].iter().map(|key| Slot::of_key(key).get()).collect();
    if slots.len() != 1 {
        found.push(format!("keys of slots {slots:?} in one MIGRATE"));
    }
    for slot in slots {
        let state = history.entry(slot).or_default();
        state.insert("sent");
        if !state.contains("importing") && side == 'S' {
            found.push(format!("slot {slot}: keys sent to a target that does not import it"));
        }
        if state.contains("owned") {
            found.push(format!("slot {slot}: keys sent after the target owns it"));
        }
    }
    found
}

/// Returns the rule violations in the trace of a completed or rolled back migration of `slots`.
fn violations(trace: &Trace, ids: (&str, &str), slots: &[u16], rolled_back: bool) -> Vec<String> {
    let (source, target) = ids;
    let mut found = Vec::new();
    let mut history = SlotHistory::new();
    for (side, command) in trace {
        let args: Vec<String> = command.iter().map(|word| String::from_utf8_lossy(word).to_uppercase()).collect();
        if args[0] == "MIGRATE" {
            found.extend(migrate_violations(*side, command, &args, &mut history));
        }
        if args.len() < 4 || args[..2] != ["CLUSTER", "SETSLOT"] {
            continue;
        }
        let slot: u16 = args[2].parse().unwrap();
        let state = history.entry(slot).or_default();
        let node = args.get(4).map(|id| id.to_lowercase());
        match (*side, args[3].as_str(), node.as_deref()) {
            ('T', "IMPORTING", _) => _ = state.insert("importing"),
            ('S', "MIGRATING", _) => _ = state.insert("migrating"),
            ('T', "NODE", Some(id)) if id == target => {
                if !state.remove("importing") {
                    found.push(format!("slot {slot}: the target owns it without importing it"));
                }
                if !state.contains("migrating") {
                    found.push(format!("slot {slot}: the target owns it while the source accepts keys"));
                }
                state.insert("owned");
            }
            ('S', "NODE", Some(id)) if id == target => {
                if !state.contains("owned") {
                    found.push(format!("slot {slot}: released before the target owns it"));
                }
                state.insert("released");
            }
            ('T', "NODE", Some(id)) if state.contains("importing") => {
                let owner = if id == source { "the source" } else { id };
                found.push(format!("slot {slot}: NODE of {owner} to clear an importing flag"));
            }
            ('T', "STABLE", _) if state.remove("importing") && !rolled_back => {
                found.push(format!("slot {slot}: closed while importing"));
            }
            ('S', "STABLE", _) => _ = state.remove("migrating"),
            _ => {}
        }
    }
    for slot in slots {
        let state = history.entry(*slot).or_default();
        if !rolled_back && !state.contains("released") {
            found.push(format!("slot {slot}: never released by the source"));
        }
        if rolled_back && (state.contains("importing") || state.contains("migrating")) {
            found.push(format!("slot {slot}: left open"));
        }
        if !state.contains("sent") {
            found.push(format!("slot {slot}: no key was sent"));
        }
    }
    found
}

const SLOTS: [u16; 4] = [700, 701, 702, 900];

/// Migrates [`SLOTS`] with `keys` keys each and records the commands. If `ending` is set, forces a rollback.
async fn trace_migration(keys: usize, ending: bool) -> (Trace, (String, String), Result<(), DriverError>, Cluster) {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    for slot in SLOTS {
        for number in 0..keys {
            cmd("SET").arg(key_in(slot, number)).arg(number).exec(&mut connection).unwrap();
        }
    }
    let trace = Arc::new(Mutex::new(Trace::new()));
    let mut text = cluster.servers[1].text(&["CLUSTER", "NODES"]);
    for (side, server) in [('S', &cluster.servers[0]), ('T', &cluster.servers[2])] {
        let port = start_recording_proxy(server.port, side, &trace);
        text = text.replace(&format!("127.0.0.1:{}@", server.port), &format!("127.0.0.1:{port}@"));
    }
    let job = cluster.job(&Arc::new(topology_from(&text)), 0, 2, &[(700, 702), (900, 900)]);
    let job = if ending { abort_hiding_keys(job) } else { job };
    let mut settings = RedisSettings::default();
    if ending {
        // Add oversized keys after the first listing, so that the migration blocks after sending some keys.
        settings.big_key_bytes = 1 << 20;
        let port = cluster.servers[0].port;
        let once = std::sync::Once::new();
        settings.failpoints = Failpoints::new(move |failpoint| {
            if failpoint == "before-migrate" {
                once.call_once(|| {
                    let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
                    let mut connection = client.get_connection().unwrap();
                    for slot in SLOTS {
                        cmd("SET").arg(key_in(slot, 999)).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
                    }
                });
            }
            Box::pin(std::future::ready(()))
        });
    }
    let result = driver(settings).execute(&job).await;
    let ids = (cluster.servers[0].id().to_string(), cluster.servers[2].id().to_string());
    let trace = trace.lock().unwrap().clone();
    (trace, ids, result, cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_sends_no_forbidden_command() {
    let (trace, (source, target), result, cluster) = trace_migration(150, false).await;
    result.unwrap();
    assert_eq!(violations(&trace, (&source, &target), &SLOTS, false), Vec::<String>::new());
    for slot in SLOTS {
        cluster.assert_owned(slot, 2);
        assert_eq!(cluster.servers[2].keys_in(slot), 150);
    }
}

#[test]
fn checker_detects_each_violation() {
    let (s, t, other) = ("a".repeat(40), "b".repeat(40), "c".repeat(40));
    let key = |slot: u16, number: usize| String::from_utf8(key_in(slot, number)).unwrap();
    let migrate = |extra_args: &str, keys: &[String]| {
        format!("S MIGRATE 127.0.0.1 7 E 0 500 {extra_args} KEYS {}", keys.join(" "))
    };
    let (importing, migrating) =
        (format!("T CLUSTER SETSLOT 700 IMPORTING {s}"), format!("S CLUSTER SETSLOT 700 MIGRATING {t}"));
    let (own, release) = (format!("T CLUSTER SETSLOT 700 NODE {t}"), format!("S CLUSTER SETSLOT 700 NODE {t}"));
    let send = migrate("", &[key(700, 1), key(700, 2)]);
    let read = |lines: &[&str]| -> Trace {
        let command = |line: &&str| {
            let (side, rest) = line.split_once(' ').unwrap();
            (side.chars().next().unwrap(), rest.split_whitespace().map(|word| word.as_bytes().to_vec()).collect())
        };
        lines.iter().map(command).collect()
    };
    let found = |lines: &[&str], rolled_back: bool| violations(&read(lines), (&s, &t), &[700], rolled_back);
    let good = [&*importing, &migrating, &send, &own, &release];
    assert_eq!(found(&good, false), Vec::<String>::new());
    let many: Vec<String> = (0..101).map(|number| key(700, number)).collect();
    let (copy, mixed) = (migrate("COPY", &[key(700, 1)]), migrate("", &[key(700, 1), key(701, 1)]));
    let (oversized, slow) = (migrate("", &many), send.replace(" 500 ", " 3000 "));
    let (stable, stray) = ("T CLUSTER SETSLOT 700 STABLE".to_owned(), format!("T CLUSTER SETSLOT 700 NODE {other}"));
    for (lines, expected) in [
        (vec![&importing, &migrating, &copy, &own, &release], "COPY"),
        (vec![&importing, &migrating, &mixed, &own, &release], "keys of slots {700, 701} in one MIGRATE"),
        (vec![&importing, &migrating, &oversized, &own, &release], "101 keys at once"),
        (vec![&importing, &migrating, &slow, &own, &release], "a timeout of 3000 ms"),
        (vec![&importing, &migrating, &own, &send, &release], "slot 700: keys sent after the target owns it"),
        (vec![&importing, &migrating, &send, &release, &own], "slot 700: released before the target owns it"),
        (vec![&migrating, &send, &own, &release], "slot 700: the target owns it without importing it"),
        (vec![&importing, &send, &own, &release], "slot 700: the target owns it while the source accepts keys"),
        (vec![&importing, &migrating, &send, &stray, &own, &release], "to clear an importing flag"),
        (vec![&importing, &migrating, &send, &stable, &importing, &own, &release], "closed while importing"),
        (vec![&importing, &migrating, &send, &own], "slot 700: never released by the source"),
    ] {
        let lines: Vec<&str> = lines.iter().map(|line| line.as_str()).collect();
        let found = found(&lines, false);
        assert!(found.iter().any(|violation| violation.contains(expected)), "{expected}: {found:?}");
    }
    assert!(found(&[&importing, &migrating, &send], true).contains(&"slot 700: left open".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_closes_target_only_after_returning_its_keys() {
    // The slots share one turn, so that all of them are partly moved.
    let (trace, (source, target), result, cluster) = trace_migration(40, true).await;
    assert!(matches!(&result, Err(DriverError::Failed(_))), "{result:?}");
    for slot in SLOTS {
        cluster.assert_owned(slot, 0);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[2].keys_in(slot)), (41, 0), "slot {slot}");
    }
    assert_eq!(violations(&trace, (&source, &target), &SLOTS, true), Vec::<String>::new());
    // The target's last `MIGRATE` must precede its first `SETSLOT STABLE`.
    for slot in SLOTS {
        let of_slot = |command: &Command| command.last().is_some_and(|key| Slot::of_key(key).get() == slot);
        let returns_keys =
            |(side, command): &(char, Command)| *side == 'T' && command[0] == b"MIGRATE" && of_slot(command);
        let number = slot.to_string().into_bytes();
        let closes_target = |(side, command): &(char, Command)| {
            *side == 'T' && command.get(2) == Some(&number) && command.get(3).is_some_and(|word| word == b"STABLE")
        };
        let (last, first) = (trace.iter().rposition(returns_keys), trace.iter().position(closes_target));
        assert!(last.is_some() && last < first, "slot {slot}: {last:?} {first:?}");
    }
}
