//! Keys whose `MIGRATE` ended without an answer of the target: nobody knows whether it has them, or will have them as soon as it
//! reads what was sent. As long as the source has such a key that is nobody's business. Once a client deletes it there, the next
//! one is sent on to the target, and the old value is back.
//!
//! The same where the target refused the password, or `SELECT`: `MIGRATE` keeps its connections, and what came behind that on one that had
//! been let in before was carried out; the source keeps its keys all the same. But the target has answered by then: nothing comes later, and
//! the slot is held for no longer than it takes to delete those copies.
//!
//! So the source sends nobody to the target from the same instant on: a script gives `MIGRATE`, and where that ends in such a way
//! it points the slot to a third master, which sends clients back, and says which keys are left (`migrateCommand` of Redis 7.0
//! deletes those that the target acknowledged, and keeps the others). The slot is pointed to the target again when the target
//! answers, reads nothing more of what was sent before, and has none of those keys. Why each step: `docs/redis-protocol.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use redis::{Arg, Cmd};
use tracing::info;

use super::advice::named;
use super::link::{Link, LinkError, Refusal};
use super::links::Links;
use super::sight::{Fault, Sight, member_ids, members};
use super::soon::{ask_of_keys, in_time, until_ms};
use super::steps::{Set, set_slot};
use super::value::{command, number, text};
use crate::cluster_nodes::{Flag, Health, Role};
use crate::domain::{ClusterName, NodeId, Slot, SlotSet};
use crate::driver::Job;

/// `ARGV`: the slot, who clients are sent to meanwhile, where the first key is, where the command begins, until when it may begin
/// (in milliseconds of the server's clock); then the command.
const SCRIPT: &str = concat!(
    in_time!("5"),
    "\
local sent = redis.pcall(unpack(ARGV, tonumber(ARGV[4])))
if type(sent) ~= 'table' or not sent.err then return sent end
local says = function(word) return string.find(sent.err, word, 1, true) end
if not (says('IOERR') or says('password') or says('select')) then return sent end
local held = redis.pcall('CLUSTER', 'SETSLOT', ARGV[1], 'MIGRATING', ARGV[2])
local left = ''
for at = tonumber(ARGV[3]), #ARGV do
  left = left .. (type(redis.pcall('MEMORY', 'USAGE', ARGV[at], 'SAMPLES', '1')) == 'number' and '1' or '0')
end
return redis.error_reply(sent.err .. ' held=' .. (held.ok and '1' or '0') .. ' left=' .. left)"
);
/// Where what the script adds to an error begins.
const ADDED: &str = " held=";
/// The slow log keeps so many words of a command; a password comes after them. (`MIGRATE` by itself hides it.)
const LOGGED: usize = 31;
/// Words before the command: `EVAL`, the script, no keys, and the five that it needs.
const BEFORE: usize = 8;
/// How often the target's connections are looked through. What was accepted before the first look has been read once at the
/// second.
const LOOKS: usize = 2;

/// A slot that is held: by whom, who clients are sent to, and the keys that the source had left.
#[derive(Clone, Debug)]
struct Held {
    at: NodeId,
    elsewhere: NodeId,
    keys: BTreeSet<Vec<u8>>,
    /// Whether the target may still read what was sent.
    unread: bool,
    /// Whether `keys` lists every key of which the target may have a stale copy.
    complete: bool,
}

/// What is held, of all clusters. The next leader sees that a slot is held, but not for which keys.
#[derive(Debug, Default)]
pub(super) struct Holds {
    slots: Mutex<BTreeMap<(ClusterName, Slot), Held>>,
    /// Servers that run no scripts for this user.
    plain: Mutex<BTreeSet<NodeId>>,
}

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Holds {
    /// Forgets everything: another one leads.
    pub(super) fn clear(&self) {
        locked(&self.slots).clear();
    }

    fn of(&self, job: &Job, slot: Slot) -> Option<Held> {
        locked(&self.slots).get(&(job.cluster.clone(), slot)).cloned()
    }
}

/// What a refusal of a guarded `MIGRATE` says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// The slot is held until the target answers.
    Held,
    /// The slot is held, and the target has answered: to be ended with [`resume`].
    Refused,
    /// The server runs no scripts: to be sent once more, plainly.
    Unguarded,
    /// Nothing of this.
    Other,
}

/// How keys are sent from one server to another.
pub(super) struct Guard<'a> {
    links: &'a Links,
    cluster: &'a ClusterName,
    at: &'a NodeId,
    elsewhere: Option<&'a NodeId>,
    begins_until_ms: u64,
    /// The history of the source's data, and the one that each slot is known to be whole in.
    history: &'a str,
    trusted: &'a BTreeMap<Slot, Option<String>>,
}

impl<'a> Guard<'a> {
    /// None is possible where keys are taken back: they go to where clients are served, and nothing tells a key that never came there from
    /// one that came and was deleted. Valkey waits for its replicas in `SETSLOT`, which no script can. Where there is no third master
    /// nobody can send clients back.
    ///
    /// `trusted`: the history of the source's data when the target was seen without keys of a slot. One that was started anew, or took
    /// over, may have keys that had been given away, older than the target's: what it has left is then nobody's reason to remove anything.
    pub(super) fn new(
        (links, job): (&'a Links, &'a Job),
        source: &'a Sight,
        target: &'a Sight,
        homeward: bool,
        trusted: &'a BTreeMap<Slot, Option<String>>,
    ) -> Self {
        let guards = !homeward && !source.is_valkey && !locked(&links.holds.plain).contains(&source.id);
        let third = source.view.nodes.iter().find(|node| {
            node.role == Role::Master
                && node.health == Health::Good
                && ![&source.id, &target.id].contains(&&node.id)
                && node.connected
        });
        let elsewhere = third.filter(|_| guards).map(|node| &node.id);
        // Those that wait behind one whose target does not answer would keep the source from its clients for as long again each, until
        // the others take it for dead.
        let begins_until_ms = until_ms(source);
        let (cluster, at, history) = (&job.cluster, &source.id, &source.history);
        Self { links, cluster, at, elsewhere, begins_until_ms, history, trusted }
    }

    /// The command as it is to be sent. Its last words are the keys.
    pub(super) fn around(&self, migrate: Cmd, slot: Slot, keys: usize) -> Cmd {
        let Some(elsewhere) = self.elsewhere else { return migrate };
        let words: Vec<&[u8]> = migrate
            .args_iter()
            .filter_map(|word| if let Arg::Simple(word) = word { Some(word) } else { None })
            .collect();
        let secret = words.iter().any(|word| [&b"AUTH"[..], b"AUTH2"].contains(word));
        let padding = if secret { LOGGED - BEFORE } else { 0 };
        let begins = 6 + padding;
        let mut eval = command(&["EVAL", SCRIPT, "0"]);
        eval.arg(slot.get())
            .arg(elsewhere.as_str())
            .arg(begins + words.len() - keys)
            .arg(begins)
            .arg(self.begins_until_ms);
        for _ in 0..padding {
            eval.arg("");
        }
        eval.arg(words);
        eval
    }

    /// What a server's refusal means; notes what is held.
    pub(super) fn hears<'k>(&self, slot: Slot, keys: impl Iterator<Item = &'k [u8]>, refusal: &Refusal) -> Heard {
        let Some(elsewhere) = self.elsewhere else { return Heard::Other };
        if refusal.is_of_scripts() {
            locked(&self.links.holds.plain).insert(self.at.clone());
            return Heard::Unguarded;
        }
        let Some(left) = left_of(refusal.text()) else { return Heard::Other };
        let is_newer = self.trusted.get(&slot).is_some_and(|history| history.as_deref() == Some(self.history));
        let left = keys.zip(left.bytes()).filter(|(_, is_left)| is_newer && *is_left == b'1');
        let left = left.map(|(key, _)| key.to_vec());
        let new = || Held {
            at: self.at.clone(),
            elsewhere: elsewhere.clone(),
            keys: BTreeSet::new(),
            unread: false,
            complete: true,
        };
        let mut slots = locked(&self.links.holds.slots);
        let held = slots.entry((self.cluster.clone(), slot)).or_insert_with(new);
        if held.at != *self.at || held.elsewhere != *elsewhere {
            *held = new();
        }
        held.keys.extend(left);
        held.complete &= is_newer;
        let unread = refusal.text().contains("IOERR");
        held.unread |= unread;
        if unread { Heard::Held } else { Heard::Refused }
    }
}

/// What the server itself said, without what the script added.
pub(super) fn said(refusal: &Refusal) -> String {
    let said = refusal.to_string();
    said.split(ADDED).next().unwrap_or_default().to_owned()
}

/// Which keys were left, one digit each, when the slot is held.
fn left_of(said: &str) -> Option<&str> {
    said.split_once(ADDED)?.1.strip_prefix("1 left=")
}

/// The slots that their owner holds: it has them open to a node that is neither end of the move, has not opened them itself and has no key of
/// them. Another tool that moves a slot opens it at its target first, which may have failed over since. Where that node cannot be asked, the other end tells: this driver
/// opens a slot there first.
pub(super) async fn held(
    links: &Links,
    job: &Job,
    (owner, other): (&Sight, &Sight),
    ends: [&[NodeId]; 2],
    slots: &[Slot],
) -> BTreeSet<Slot> {
    let mut open: BTreeMap<&NodeId, Vec<Slot>> = BTreeMap::new();
    for slot in slots {
        if let Some(Flag::Migrating(to)) = owner.view.flag(*slot)
            && !ends.iter().any(|end| end.contains(to))
        {
            open.entry(to).or_default().push(*slot);
        }
    }
    let mut held = BTreeSet::new();
    for (to, slots) in open {
        let is_known = |held: Held| held.at == owner.id && held.elsewhere == *to;
        let known = |slot: &Slot| links.holds.of(job, *slot).is_some_and(is_known);
        let (ours, others): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(known);
        held.extend(ours);
        let node = job.topology.shards.iter().flat_map(members).find(|node| node.id == *to);
        if others.is_empty() {
            continue;
        }
        let look = async {
            let link = links.shared(&job.cluster, node?).await.ok()?;
            Sight::take(&link, node?, &others).await.ok()
        };
        let third = look.await;
        let of_owner = |from: &NodeId| ends.iter().any(|end| end.contains(&owner.id) && end.contains(from));
        held.extend(others.into_iter().filter(|slot| match &third {
            Some(third) => third.view.flag(*slot).is_none() && third.end(*slot).keys == 0,
            None => matches!(other.view.flag(*slot), Some(Flag::Importing(from)) if of_owner(from)),
        }));
    }
    held
}

/// Sees to it that the target has, and will have, none of the keys whose outcome is not known. For slots that the source has open to
/// somebody else, before clients are sent to the target (again), or keys are taken back.
pub(super) async fn settle(
    links: &Links,
    job: &Job,
    source: &Sight,
    target: &Sight,
    slots: &[Slot],
) -> Result<(), Fault> {
    let elsewhere = |slot: &Slot| match source.view.flag(*slot) {
        Some(Flag::Migrating(to)) if *to != target.id => Some(to.clone()),
        _ => None,
    };
    let held: Vec<(Slot, NodeId)> = slots.iter().filter_map(|slot| Some((*slot, elsewhere(slot)?))).collect();
    // A hold that ended otherwise says nothing of the keys that come after it.
    for slot in slots.iter().filter(|slot| !held.iter().any(|(held, _)| held == *slot)) {
        locked(&links.holds.slots).remove(&(job.cluster.clone(), *slot));
    }
    clear(links, job, (source, target), &held).await
}

/// Ends the holds of slots whose keys the target refused, and has clients sent to it again. At once: the move may end here, with keys that
/// have arrived there before.
pub(super) async fn resume(
    links: &Links,
    job: &Job,
    (source, target): (&Sight, &Sight),
    slots: &BTreeSet<Slot>,
) -> Result<(), Fault> {
    let elsewhere = |slot: &Slot| Some((*slot, links.holds.of(job, *slot)?.elsewhere));
    let held: Vec<(Slot, NodeId)> = slots.iter().filter_map(elsewhere).collect();
    if held.is_empty() {
        return Ok(());
    }
    clear(links, job, (source, target), &held).await?;
    let link = links.shared(&job.cluster, &source.node).await?;
    let open = held.iter().map(|(slot, _)| set_slot(*slot, Set::Migrating(&target.id))).collect();
    for reply in link.pipeline(open, link.timeout()).await? {
        reply.map_err(|refusal| link.answered(refusal))?;
    }
    Ok(())
}

/// Deletes what the target has of keys that were left, once it reads nothing more of them. Where it does not let this controller do that,
/// it is told: held for ever, the keys that have moved would be out of reach, which is the greater harm.
async fn clear(
    links: &Links,
    job: &Job,
    (source, target): (&Sight, &Sight),
    held: &[(Slot, NodeId)],
) -> Result<(), Fault> {
    if held.is_empty() {
        return Ok(());
    }
    job.lease.held().await;
    let (slots, at) = (named(&held.iter().map(|(slot, _)| *slot).collect::<Vec<_>>()), &target.node);
    let left = |(slot, elsewhere): &(Slot, NodeId)| {
        // Of another hold that ended otherwise: what is there now may be what clients wrote.
        let is_this = |held: &Held| held.at == source.id && held.elsewhere == *elsewhere;
        (*slot, links.holds.of(job, *slot).filter(is_this))
    };
    let left: Vec<(Slot, Option<Held>)> = held.iter().map(left).collect();
    if left.iter().any(|(_, held)| held.as_ref().is_none_or(|held| held.unread)) {
        match end_unread(links, job, source, target).await {
            Err(Fault::Lasting(why)) => job.warn(&format!(
                "{slots}: keys that were sent to {at} before may still arrive, also those that clients delete by then: {why}"
            )),
            ended => ended?,
        }
    }
    // A flag that names a former primary of the target stems from a failover, not from an interrupted `MIGRATE`.
    let target_shard = job.topology.shards.iter().map(member_ids).find(|ids| ids.contains(&target.id));
    let unknown = held.iter().zip(&left).filter(|((_, redirect), (_, record))| match record {
        Some(record) => !record.complete,
        None => target_shard.as_ref().is_none_or(|ids| !ids.contains(redirect)),
    });
    warn_of_stale_copies(job, target, &unknown.map(|((slot, _), _)| *slot).collect());
    for (slot, held) in left {
        let keys = held.map(|held| held.keys).unwrap_or_default();
        match remove_left(links, job, (source, target), slot, &keys).await {
            Err(error @ LinkError::Denied { .. }) => job.warn(&format!(
                "{slots}: {at} may keep copies of keys that are still to move, and one that clients delete may come back from there: {error}"
            )),
            removed => removed?,
        }
        locked(&links.holds.slots).remove(&(job.cluster.clone(), slot));
    }
    Ok(())
}

/// Warns that the target may keep copies from an interrupted `MIGRATE` that the driver cannot identify and remove.
pub(super) fn warn_of_stale_copies(job: &Job, target: &Sight, slots: &SlotSet) {
    if !slots.is_empty() {
        job.warn(&format!(
            "slots {slots}: a MIGRATE to {} was interrupted and its outcome is unknown; keys that clients deleted \
             during the interruption may reappear",
            target.node
        ));
    }
}

/// Sees to it that the target reads nothing more of what the source has sent to it.
async fn end_unread(links: &Links, job: &Job, source: &Sight, target: &Sight) -> Result<(), Fault> {
    // A server accepts connections in the order in which they came: it has accepted the source's before this one.
    let link = links.anew(&job.cluster, &target.node).await?;
    let from = links.shared(&job.cluster, &source.node).await.ok().map(|link| link.ip().to_string());
    for _ in 0..LOOKS {
        end_restores(&link, from.as_deref()).await?;
    }
    Ok(())
}

/// Over the connection that there is: a new one may be refused as the source's was.
async fn remove_left(
    links: &Links,
    job: &Job,
    (source, target): (&Sight, &Sight),
    slot: Slot,
    keys: &BTreeSet<Vec<u8>>,
) -> Result<(), LinkError> {
    let end = target.end(slot);
    // What the owner has is what clients wrote there.
    if keys.is_empty() || end.owner.as_ref() == Some(&end.me) {
        return Ok(());
    }
    let link = links.shared(&job.cluster, &target.node).await?;
    if end.flag.is_none() {
        // A replica that took over has the keys, and not what was set.
        link.call(&set_slot(slot, Set::Importing(&source.id))).await?;
    }
    remove(&link, target, keys).await?;
    info!(cluster = %job.cluster, %slot, keys = keys.len(), target = %target.node,
        "the target did not take these keys, or did not say so: what it has of them is deleted");
    Ok(())
}

/// Ends the connections over which keys come in from an address, with what was not read of them: those that are older than this one.
/// Sources connect anew by themselves. Where none is from that address, a source may go by another one: then all of them.
async fn end_restores(link: &Link, from: Option<&str>) -> Result<(), Fault> {
    // Servers before Redis 5 do not tell.
    let newest = link.ask(&command(&["CLIENT", "ID"]), link.timeout()).await?.ok().and_then(|id| number(&id));
    let clients = link.call(&command(&["CLIENT", "LIST"])).await?;
    let clients = text(&clients).ok_or_else(|| link.unexpected("list of clients"))?;
    let is_older = |line: &&str| {
        let id = field_of(line, "id").and_then(|id| id.parse::<u64>().ok());
        newest.is_none_or(|newest| id.is_some_and(|id| id < newest))
    };
    let is_from = |line: &&str| field_of(line, "addr").and_then(|at| at.rsplit_once(':')).map(|(ip, _)| ip) == from;
    let bringing: Vec<&str> = clients.lines().filter(|line| brings_keys(line)).filter(is_older).collect();
    let is_known = bringing.iter().any(is_from);
    let kills: Vec<Cmd> = bringing
        .into_iter()
        .filter(|line| !is_known || is_from(line))
        .filter_map(|line| field_of(line, "id"))
        .map(|id| command(&["CLIENT", "KILL", "ID", id]))
        .collect();
    for reply in link.pipeline(kills, link.timeout()).await? {
        // One that is gone already is gone.
        if let Err(refusal) = reply
            && refusal.denies()
        {
            return Err(link.answered(refusal).into());
        }
    }
    Ok(())
}

/// Whether a line of `CLIENT LIST` is of a connection that keys come in over: its last command was one, or it is in the middle of its
/// first after those with which `MIGRATE` begins.
fn brings_keys(line: &str) -> bool {
    let last = field_of(line, "cmd").unwrap_or_default().to_lowercase();
    let begins = ["null", "auth", "select"].contains(&last.as_str());
    last == "restore-asking" || begins && field_of(line, "qbuf").is_some_and(|bytes| bytes != "0")
}

fn field_of<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

/// Deletes keys at a server that imports their slot: soon or not at all, for clients may write them anew there later on.
pub(super) async fn remove(link: &Link, at: &Sight, keys: &BTreeSet<Vec<u8>>) -> Result<(), LinkError> {
    let unlink = |key: &Vec<u8>| {
        let mut unlink = command(&["UNLINK"]);
        unlink.arg(key.as_slice());
        unlink
    };
    for reply in ask_of_keys(link, until_ms(at), keys.iter().map(unlink).collect()).await? {
        reply.map_err(|refusal| link.answered(refusal))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_script_adds_is_read_and_not_told() {
        let error = "IOERR error or timeout reading to target instance";
        assert_eq!(left_of(&format!("{error} held=1 left=0110")), Some("0110"));
        assert_eq!(left_of(&format!("{error} held=0 left=0110")), None, "clients may have been there");
        assert_eq!(left_of(error), None);
    }

    #[test]
    fn connections_that_bring_keys_are_told_from_those_of_clients() {
        let line = |last: &str, unread: u32| {
            format!("id=9 addr=10.0.0.1:5 name=cmd=get idle=0 qbuf={unread} cmd={last} user=default")
        };
        for (last, unread, brings) in [
            ("restore-asking", 0, true),
            ("RESTORE-ASKING", 9, true),
            ("NULL", 70_000, true),
            ("auth", 70_000, true),
            ("NULL", 0, false),
            ("select", 0, false),
            ("get", 70_000, false),
            ("client|list", 26, false),
        ] {
            assert_eq!(brings_keys(&line(last, unread)), brings, "{last} {unread}");
        }
    }
}
