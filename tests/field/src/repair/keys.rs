//! The keys of a seed: who holds them, and what a client can read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::{fs, mem};

use anyhow::{Result, ensure};
use slotkeeper_test_support::TIMEOUT;
use slotkeeper_test_support::redis::client::slot_of;
use slotkeeper_test_support::redis::resp::Reply;

use super::servers::Servers;
use crate::layout::Layout;
use crate::network::Host;
use crate::process::retry;

const PREFIX: &str = "key:{";
const TAGS: usize = 3000;
/// The first key of each tag is deleted again.
const KEYS_PER_TAG: usize = 5;
const MAX_REDIRECTS: usize = 4;

/// Values by key.
pub type Contents = BTreeMap<String, String>;

#[derive(Default)]
pub struct Keys {
    /// The live keys of the slots that no fault has used yet.
    pub untouched: BTreeMap<u16, Vec<String>>,
    pub deleted: BTreeSet<String>,
    /// The values that running servers had after the break, for each key that was not deleted.
    pub survivors: BTreeMap<String, BTreeSet<String>>,
    /// The survivors that only disconnected replicas of running primaries had.
    pub cut_off: BTreeSet<String>,
    /// The survivors that only replicas had, outside the slots of their primaries.
    pub stranded: BTreeSet<String>,
}

pub fn first_value(key: &str) -> String {
    key.replace("key", "one")
}

impl Keys {
    /// Writes the keys and deletes some.
    pub fn load(servers: &Servers, layout: &Layout) -> Result<Self> {
        let mut keys = Self::default();
        for shard in &layout.shards {
            let mut commands = Vec::new();
            for tag in 0..TAGS {
                let slot = slot_of(tag.to_string().as_bytes());
                if shard.slots.contains(&slot) {
                    let mut names: Vec<_> = (0..KEYS_PER_TAG).map(|index| format!("{PREFIX}{tag}}}:{index}")).collect();
                    commands.extend(names.iter().map(|key| format!("SET {key} {}", first_value(key))));
                    commands.push(format!("DEL {}", names[0]));
                    keys.deleted.insert(names.remove(0));
                    keys.untouched.entry(slot).or_default().extend(names);
                }
            }
            commands.push(format!("WAIT {} 0", shard.replicas().len()));
            let replies = servers.pipeline(shard.primary(), &commands)?;
            let error = replies.iter().find(|reply| matches!(reply, Reply::Error(_)));
            ensure!(error.is_none(), "{} refused a write: {error:?}", shard.primary());
        }
        Ok(keys)
    }

    pub fn record_survivors(&mut self, servers: &Servers) -> Result<()> {
        let mut not_cut_off = BTreeSet::new();
        let mut not_stranded = BTreeSet::new();
        for host in servers.hosts() {
            let is_cut_off = is_cut_off(servers, host)?;
            let view = servers.read_view(host)?;
            let primary = view.own.primary.as_ref().and_then(|id| view.find(id));
            for (key, value) in read_held(servers, host)? {
                if !is_cut_off {
                    not_cut_off.insert(key.clone());
                }
                if primary.as_ref().is_none_or(|primary| primary.slots.contains(&slot_of(key.as_bytes()))) {
                    not_stranded.insert(key.clone());
                }
                if !self.deleted.contains(&key) {
                    self.survivors.entry(key).or_default().insert(value);
                }
            }
        }
        ensure!(!self.survivors.is_empty(), "no key has survived");
        let all: BTreeSet<String> = self.survivors.keys().cloned().collect();
        self.cut_off = &all - &not_cut_off;
        self.stranded = &all - &not_stranded;
        Ok(())
    }
}

/// Returns whether a server is a replica that has no link to its primary, although that is running.
fn is_cut_off(servers: &Servers, host: Host) -> Result<bool> {
    let Some(primary) = servers.read_view(host)?.own.primary else { return Ok(false) };
    let views = servers.hosts().into_iter().map(|other| servers.read_view(other)).collect::<Result<Vec<_>>>()?;
    let is_linked = servers.deployment.call(host, "INFO replication")?.text().contains("master_link_status:up");
    Ok(!is_linked && views.iter().any(|view| view.own.id == primary))
}

/// Returns all that a server holds. This reads a snapshot, because commands refuse or hide keys in foreign slots.
pub fn read_held(servers: &Servers, host: Host) -> Result<Contents> {
    retry(TIMEOUT, || servers.deployment.call(host, "SAVE"))?;
    let bytes = fs::read(format!("{host}/dump.rdb"))?;
    // An RDB file has a string of at most 20 bytes as one byte of length and the plain text.
    let read = |at: usize| String::from_utf8_lossy(&bytes[at + 1..=at + usize::from(bytes[at])]).into_owned();
    let starts = (1..bytes.len()).filter(|&at| bytes[at..].starts_with(PREFIX.as_bytes()));
    Ok(starts.map(|at| (read(at - 1), read(at + usize::from(bytes[at - 1])))).collect())
}

/// Returns the keys that a client finds when it starts at `entry` and follows redirects.
pub fn read_as_client<'a>(servers: &Servers, entry: Host, keys: impl Iterator<Item = &'a String>) -> Result<Contents> {
    let mut found = Contents::new();
    let mut pending = HashMap::from([((servers.deployment.address(entry), false), keys.collect::<Vec<_>>())]);
    for _ in 0..=MAX_REDIRECTS {
        for ((address, is_asking), keys) in mem::take(&mut pending) {
            let Some(&host) = servers.running.keys().find(|&&host| servers.has_address(host, &address)) else {
                continue;
            };
            let get = |key| is_asking.then(|| "ASKING".to_owned()).into_iter().chain([format!("GET {key}")]);
            let replies = servers.pipeline(host, &keys.iter().flat_map(get).collect::<Vec<_>>())?;
            for (&key, replies) in keys.iter().zip(replies.chunks(1 + usize::from(is_asking))) {
                match replies.last() {
                    Some(value @ Reply::Bulk(_)) => _ = found.insert(key.clone(), value.clone().text()),
                    Some(Reply::Error(error)) => {
                        if let [kind @ ("MOVED" | "ASK"), _, next] = error.split(' ').collect::<Vec<_>>()[..] {
                            pending.entry((next.to_owned(), kind == "ASK")).or_default().push(key);
                        }
                    }
                    _ => {}
                }
            }
        }
    }
    Ok(found)
}
