//! Tests of the checker and fixtures: they must accept a correct migration and detect deliberate damage.

use std::path::Path;
use std::time::Duration;

use slotkeeper_test_support::{TIMEOUT, until};

use super::checker::{find_violations, verify_cluster, wait_for_expiry};
use super::keys::{Key, Kind};
use super::load::{DataSize, Load, fill};
use crate::redis::cluster::Cluster;
use crate::redis::resp::{Access, Reply};
use crate::redis::server::{Options, Server};

const SMALL: DataSize = DataSize { keys: 2000, big_mb: 1 };

fn start(dir: &Path, primaries: usize, replicas: usize, options: &Options) -> Cluster {
    let cluster = Cluster::start(dir, primaries, replicas, options);
    cluster.assert_clean();
    cluster
}

#[test]
fn cluster_drop_waits_for_open_slots_to_close() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
    let (mut connection, other) = (cluster.servers[0].connect().unwrap(), cluster.servers[1].id());
    cluster.servers[0].query(&["CLUSTER", "SETSLOT", "5", "MIGRATING", &other]);
    let dropping = std::thread::spawn(move || drop(cluster));
    std::thread::sleep(Duration::from_secs(1));
    assert!(!dropping.is_finished(), "drop must wait for the open slot");
    connection.call(&["CLUSTER", "SETSLOT", "5", "STABLE"]).unwrap();
    dropping.join().unwrap();
}

#[test]
fn checker_accepts_redis_cli_reshard_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start(dir.path(), 3, 0, &Options::default());
    let journal = fill(&cluster, SMALL);
    let load = Load::start(&cluster.addresses(), &cluster.options.access, &journal);
    cluster.add_server();
    cluster.meet_last();
    let seed = cluster.servers[0].address().to_string();
    let (from, to) = (cluster.servers[0].id(), cluster.servers[3].id());
    let args = ["--cluster-from", &from, "--cluster-to", &to, "--cluster-slots", "400", "--cluster-yes"];
    let output = cluster.redis_cli(&[&["--cluster", "reshard", &seed], &args[..]].concat());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    cluster.servers[1].kill_9();
    cluster.servers[1].restart();
    until("1000 writes are acknowledged", || if load.acked() > 1000 { Ok(()) } else { Err(load.acked().to_string()) });
    let counts = load.stop();
    verify_cluster(&cluster, &journal);
    let owned: Vec<usize> = cluster.primaries().iter().map(|(_, line)| line.slots.len()).collect();
    assert_eq!(owned, [5462 - 400, 5461, 5461, 400], "{counts:?}");
}

#[test]
fn checker_detects_lost_changed_and_duplicated_keys() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start(dir.path(), 3, 0, &Options::default());
    let journal = fill(&cluster, SMALL);
    wait_for_expiry(&cluster, &journal);
    assert_eq!(find_violations(&cluster, &journal), Vec::<String>::new());
    let owner_of = |key: Key| {
        let slot = crate::redis::client::slot_of(&key.name());
        cluster.primaries().into_iter().find(|(_, line)| line.slots.contains(&slot)).unwrap().0
    };
    let find_key = |kind: Kind, has_ttl: bool, skip: usize| {
        journal.keys().filter(|key| key.kind() == kind && key.has_ttl() == has_ttl).nth(skip).unwrap()
    };
    let send = |key: Key, words: &[&[u8]]| {
        let reply = cluster.servers[owner_of(key)].connect().unwrap().call(words).unwrap();
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    };
    let text = find_key(Kind::String, false, 0);
    send(text, &[b"DEL", &text.name()]);
    let set = find_key(Kind::Set, false, 1);
    send(set, &[b"SADD", &set.name(), b"77"]);
    let list = find_key(Kind::List, false, 2);
    send(list, &[b"RPUSH", &list.name(), b"1"]);
    // Simulate deleted keys that reappeared.
    let (resurrected, popped) = (find_key(Kind::String, false, 6), find_key(Kind::List, false, 7));
    for key in [resurrected, popped] {
        journal.entry(key).acked.clear();
    }
    let hash = find_key(Kind::Hash, true, 3);
    send(hash, &[b"PERSIST", &hash.name()]);
    let sorted = find_key(Kind::SortedSet, false, 4);
    send(sorted, &[b"ZREM", &sorted.name(), b"1"]);
    // Leave a copy on a server that does not own the slot, as a retried migration can.
    let stray = find_key(Kind::Stream, false, 5);
    let elsewhere = (owner_of(stray) + 1) % 3;
    let slot = crate::redis::client::slot_of(&stray.name()).to_string();
    let from = cluster.servers[owner_of(stray)].id();
    cluster.servers[elsewhere].query(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &from]);
    let mut connection = cluster.servers[elsewhere].connect().unwrap();
    connection.call(&["ASKING"]).unwrap();
    connection.call(&stray.write(1)).unwrap();
    assert!(cluster.check().unwrap_err().contains("importing"));
    assert_eq!(cluster.open_slots().len(), 1);
    cluster.servers[elsewhere].query(&["CLUSTER", "SETSLOT", &slot, "STABLE"]);

    let mut found = find_violations(&cluster, &journal).join("\n");
    for (key, word) in [
        (text, "no value"),
        (text, "is missing"),
        (set, "never written [77]"),
        (list, "duplicate version"),
        (resurrected, "version 1 after it was removed"),
        (popped, "never written [1]"),
        (hash, "Number(-1)"),
        (sorted, "lost [1]"),
        (stray, "but does not own its slot"),
        (stray, "is on the servers"),
    ] {
        let name = key.name().escape_ascii().to_string();
        assert!(found.lines().any(|line| line.contains(&name) && line.contains(word)), "{key:?} {word}: {found}");
        found =
            found.lines().filter(|line| !(line.contains(&name) && line.contains(word))).collect::<Vec<_>>().join("\n");
    }
    // The deleted and emptied keys also fail other checks.
    assert!(found.lines().count() <= 4, "{found}");
}

#[test]
fn fixture_supports_replicas_passwords_and_tls() {
    let dir = tempfile::tempdir().unwrap();
    let access = Access { user: None, password: Some("a secret".to_owned()), tls: true };
    let cluster = start(dir.path(), 3, 1, &Options { access, ..Options::default() });
    assert_eq!(cluster.primaries().len(), 3);
    let journal = fill(&cluster, DataSize { keys: 600, big_mb: 0 });
    let no_password = Access { tls: true, ..Access::default() };
    let mut anonymous =
        crate::redis::resp::Connection::open(cluster.servers[0].address(), &no_password, TIMEOUT).unwrap();
    assert!(matches!(anonymous.call(&["GET", "x"]).unwrap(), Reply::Error(reason) if reason.starts_with("NOAUTH")));
    let replica = cluster.view(0).into_iter().find(|line| line.primary.is_some()).unwrap();
    let replica: &Server = &cluster.servers[cluster.index_of(&replica.id)];
    until("the replica has keys", || match replica.query(&["DBSIZE"]).number() {
        0 => Err("nothing".to_owned()),
        count => Ok(count),
    });
    wait_for_expiry(&cluster, &journal);
    assert_eq!(find_violations(&cluster, &journal), Vec::<String>::new());
}
