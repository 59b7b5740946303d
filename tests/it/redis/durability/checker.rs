//! Verifies a cluster against the journal: every acknowledged write is present with its value and expiry time, each key
//! is on exactly one primary, and no slot is open.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use slotkeeper_test_support::until;

use super::keys::{Key, Kind, millis};
use super::load::{Journal, pipeline};
use crate::redis::client::{Client, slot_of};
use crate::redis::cluster::Cluster;
use crate::redis::resp::Reply;

/// Allowed change in a key's expiry time. `MIGRATE` transfers the remaining TTL rather than the absolute time.
const EXPIRY_TOLERANCE_MS: u64 = 10_000;

const MAX_REPORTED: usize = 10;

/// Waits until the cluster is healthy, reads all keys, and panics on any violation.
pub fn verify_cluster(cluster: &Cluster, journal: &Journal) {
    cluster.wait_for_agreement();
    cluster.assert_clean();
    wait_for_expiry(cluster, journal);
    let violations = find_violations(cluster, journal);
    let examples: Vec<&String> = violations.iter().take(MAX_REPORTED).collect();
    assert!(violations.is_empty(), "{} violations, including {examples:#?}", violations.len());
}

/// Waits until the short-lived keys have expired.
pub fn wait_for_expiry(cluster: &Cluster, journal: &Journal) {
    until("the short-lived keys expire", || {
        let request =
            journal.short_lived.iter().map(|name| (name.clone(), vec![b"EXISTS".to_vec(), name.clone()])).collect();
        let present = pipeline(cluster, request).into_iter().find(|(_, reply)| *reply != Reply::Number(0));
        present.map_or(Ok(()), |(name, reply)| Err(format!("\"{}\": {reply:?}", name.escape_ascii())))
    });
}

/// Describes every difference between the cluster and the journal.
pub fn find_violations(cluster: &Cluster, journal: &Journal) -> Vec<String> {
    let mut violations = check_values(cluster, journal);
    violations.extend(check_expiry(cluster, journal));
    violations.extend(check_locations(cluster, journal));
    violations.extend(check_large_hash(cluster, journal));
    violations
}

fn check_values(cluster: &Cluster, journal: &Journal) -> Vec<String> {
    let keys: HashMap<Vec<u8>, Key> = journal.keys().map(|key| (key.name(), key)).collect();
    let commands = journal.keys().map(|key| (key.name(), key.read())).collect();
    let mut violations = Vec::new();
    for (name, reply) in pipeline(cluster, commands) {
        let key = keys[&name];
        if let Err(reason) = check_value(key, &journal.entry(key), reply) {
            violations.push(format!("{key:?} \"{}\" in slot {}: {reason}", name.escape_ascii(), slot_of(&name)));
        }
    }
    violations
}

fn check_value(key: Key, entry: &super::load::Entry, reply: Reply) -> Result<(), String> {
    let found = key.versions(reply)?;
    let (acked, unknown): (BTreeSet<_>, BTreeSet<_>) =
        (entry.acked.iter().copied().collect(), entry.unknown.iter().copied().collect());
    if key.kind() == Kind::String {
        // `None` if the key was deleted.
        let last = acked.last().copied();
        let present = found.first().copied();
        let is_valid = present == last || present.is_some_and(|version| unknown.contains(&version));
        let present = present.map_or_else(|| "no value".to_owned(), |version| format!("version {version}"));
        let last = last.map_or_else(|| "it was removed".to_owned(), |last| format!("{last} was acknowledged"));
        return if is_valid { Ok(()) } else { Err(format!("{present} after {last}")) };
    }
    let present: BTreeSet<u32> = found.iter().copied().collect();
    let lost: Vec<_> = acked.difference(&present).collect();
    let unexpected: Vec<_> =
        present.iter().filter(|version| !acked.contains(version) && !unknown.contains(version)).collect();
    if !lost.is_empty() || !unexpected.is_empty() {
        return Err(format!("{:?}: lost {lost:?}, present but never written {unexpected:?}", key.kind()));
    }
    if found.len() != present.len() {
        return Err(format!("{:?}: duplicate version: {found:?}", key.kind()));
    }
    Ok(())
}

/// Returns the keys with no acknowledged version left, which are allowed to be absent.
fn removed(journal: &Journal) -> BTreeSet<Vec<u8>> {
    journal.keys().filter(|key| journal.entry(*key).acked.is_empty()).map(Key::name).collect()
}

fn check_expiry(cluster: &Cluster, journal: &Journal) -> Vec<String> {
    let expected: HashMap<Vec<u8>, bool> = journal.keys().map(|key| (key.name(), key.has_ttl())).collect();
    let request = expected.keys().map(|name| (name.clone(), vec![b"PEXPIRETIME".to_vec(), name.clone()])).collect();
    let expiry = millis(journal.expiry);
    let removed = removed(journal);
    let mut violations = Vec::new();
    for (name, reply) in pipeline(cluster, request) {
        let is_valid = match (expected[&name], &reply) {
            (false, Reply::Number(at)) => *at == -1 || *at == -2 && removed.contains(&name),
            (true, Reply::Number(at)) => u64::try_from(*at).is_ok_and(|at| at.abs_diff(expiry) <= EXPIRY_TOLERANCE_MS),
            _ => false,
        };
        if !is_valid {
            violations.push(format!("\"{}\" has expiry {reply:?}, expected {expiry} or none", name.escape_ascii()));
        }
    }
    violations
}

/// Checks that each key is only on its slot's owner. `SCAN` also finds keys in slots that a server does not own.
fn check_locations(cluster: &Cluster, journal: &Journal) -> Vec<String> {
    let mut expected: BTreeSet<Vec<u8>> = journal.keys().map(Key::name).collect();
    expected.extend(journal.large_hash.iter().map(|large_hash| large_hash.name.clone()));
    let removed = removed(journal);
    let mut locations: BTreeMap<Vec<u8>, Vec<usize>> = BTreeMap::new();
    let mut violations = Vec::new();
    for (index, line) in cluster.primaries() {
        for name in all_keys(cluster, index) {
            if !line.slots.contains(&slot_of(&name)) {
                violations.push(format!("server {index} has \"{}\" but does not own its slot", name.escape_ascii()));
            }
            locations.entry(name).or_default().push(index);
        }
    }
    let short_lived: BTreeSet<_> = journal.short_lived.iter().cloned().collect();
    for (name, at) in &locations {
        if at.len() > 1 {
            violations.push(format!("\"{}\" is on the servers {at:?}", name.escape_ascii()));
        }
        if !expected.contains(name) {
            let reason = if short_lived.contains(name) { "should have expired" } else { "was never written" };
            violations.push(format!("\"{}\" {reason} but is present", name.escape_ascii()));
        }
    }
    violations.extend(
        expected
            .iter()
            .filter(|name| !locations.contains_key(*name) && !removed.contains(*name))
            .map(|name| format!("\"{}\" is missing", name.escape_ascii())),
    );
    violations
}

fn all_keys(cluster: &Cluster, index: usize) -> BTreeSet<Vec<u8>> {
    let mut connection = cluster.servers[index].connect().unwrap();
    let (mut cursor, mut names) = (b"0".to_vec(), BTreeSet::new());
    loop {
        let reply = connection.call(&[b"SCAN".as_slice(), &cursor[..], b"COUNT", b"5000"]).unwrap().array();
        let [next, page] = <[Reply; 2]>::try_from(reply).expect("a cursor and a page");
        names.extend(page.array().into_iter().map(Reply::bytes));
        cursor = next.bytes();
        if cursor == b"0" {
            return names;
        }
    }
}

fn check_large_hash(cluster: &Cluster, journal: &Journal) -> Vec<String> {
    let Some(large_hash) = &journal.large_hash else { return Vec::new() };
    let mut client = Client::new(cluster.addresses(), &cluster.options.access);
    let wrong = (0..large_hash.fields).filter(|field| {
        let request = [b"HGET".to_vec(), large_hash.name.clone(), field.to_string().into_bytes()];
        client.read(&large_hash.name, &request) != Reply::Bulk(large_hash.value(*field))
    });
    wrong.map(|field| format!("field {field} of the large hash is missing or wrong")).collect()
}
