//! Writes and deletes keys throughout a seed, and judges the history of each key at its end.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, bail, ensure};
use rand::RngExt as _;
use slotkeeper_test_support::redis::client::slot_of;
use slotkeeper_test_support::redis::resp::Reply;

use super::client::{Attempt, Client};
use super::wait;
use crate::data::pipeline;
use crate::deployment::Deployment;
use crate::draw::Random;
use crate::history::{Allowance, Effect, Observation, Operation, Period, Value, find_anomaly, overlap};
use crate::judge::SETTLE_TIMEOUT;
use crate::layout::{Layout, list_hosts};
use crate::losses::{ANOMALIES_FILE, Claim, Report};
use crate::security::APPLICATION_USER;

pub const WRITE_INTERVAL: Duration = Duration::from_millis(50);

const KEYS: usize = 6000;
/// Nobody writes the other keys after they are loaded.
const WRITTEN_KEYS: usize = 3000;

/// A period in which Redis can lose the writes that one server has answered.
#[derive(Clone)]
pub struct Exposure {
    pub server: IpAddr,
    pub period: Period,
}

/// What can explain an anomaly.
pub struct Excuses {
    pub exposures: Vec<Exposure>,
    /// The data loss reports and the warnings of all rollouts.
    pub reports: Vec<Report>,
    /// The slots that have moved to a shard whose primary has crashed.
    pub slots_of_crashed_targets: BTreeSet<u16>,
}

struct Key {
    name: String,
    slot: u16,
    initial: i64,
    writes: Vec<Write>,
}

struct Write {
    /// `None` deletes the key.
    value: Value,
    period: Period,
    /// The server that has answered, and the value that it has replaced.
    answer: Option<(IpAddr, Value)>,
}

pub struct Keys {
    all: Vec<Key>,
    client: Client,
    random: Random,
    /// Each value is written once, so that no reply can be mistaken for another.
    last_value: i64,
    loaded_at: Instant,
}

impl Keys {
    /// Writes all keys, and waits until the replicas have them.
    pub fn load(deployment: &Deployment, layout: &Layout, random: Random) -> Result<Self> {
        let mut keys = Vec::new();
        let mut last_value = 0;
        for index in 0..KEYS {
            let name = format!("key:{index}");
            last_value += 1;
            keys.push(Key { slot: slot_of(name.as_bytes()), name, initial: last_value, writes: Vec::new() });
        }
        for shard in &layout.shards {
            let own = keys.iter().filter(|key| shard.slots.contains(&key.slot));
            let mut commands: Vec<_> = own.map(|key| format!("SET {} {}", key.name, key.initial)).collect();
            commands.push(format!("WAIT {} 0", shard.replicas().len()));
            pipeline(deployment, shard.primary(), &commands)?;
        }
        let mut addresses = Vec::new();
        for host in list_hosts(&layout.shards) {
            addresses.push(deployment.address(host).parse()?);
        }
        let client = Client::new(addresses, deployment.site.protection.access(APPLICATION_USER));
        Ok(Self { all: keys, client, random, last_value, loaded_at: Instant::now() })
    }

    /// Sets or deletes a random key, with a command that returns its former value.
    pub fn write(&mut self) -> Result<()> {
        let key = &mut self.all[self.random.random_range(0..WRITTEN_KEYS)];
        // A stalled server can run an unanswered write at any time, so no other write may follow it.
        if key.writes.last().is_some_and(|write| write.answer.is_none()) {
            return Ok(());
        }
        self.last_value += 1;
        let value = self.random.random_ratio(3, 4).then_some(self.last_value);
        let started = Instant::now();
        let attempt = match value {
            Some(value) => self.client.call(key.slot, &["SET", &key.name, &value.to_string(), "GET"]),
            None => self.client.call(key.slot, &["GETDEL", &key.name]),
        };
        let answer = match attempt {
            Attempt::Refused => return Ok(()),
            Attempt::Unanswered => None,
            Attempt::Answered { server, reply: Reply::Nil } => Some((server, None)),
            Attempt::Answered { server, reply: reply @ Reply::Bulk(_) } => Some((server, Some(reply.text().parse()?))),
            Attempt::Answered { server, reply } => {
                bail!("{server} has answered a write of {} with {reply:?}", key.name)
            }
        };
        key.writes.push(Write { value, period: started..Instant::now(), answer });
        Ok(())
    }

    /// Reads every key on every server, and fails if a history is forbidden. Returns a summary.
    pub fn judge(&self, deployment: &Deployment, layout: &Layout, excuses: &Excuses) -> Result<String> {
        let writing = self.loaded_at..Instant::now();
        let mut evidence = String::new();
        let mut allowed = 0;
        let mut forbidden = Vec::new();
        for (key, value) in self.read_all(deployment, layout)? {
            if !key.has_anomaly(value, &[], &Allowance::default()) {
                continue;
            }
            if key.is_excused(value, excuses, &writing) {
                allowed += 1;
                writeln!(evidence, "Allowed: {}", key.format_history(value))?;
            } else {
                forbidden.push(&key.name);
                writeln!(evidence, "FORBIDDEN: {}", key.format_history(value))?;
            }
        }
        fs::write(ANOMALIES_FILE, evidence)?;
        let count = forbidden.len();
        ensure!(count == 0, "{count} keys have a forbidden history in {ANOMALIES_FILE}, such as {}", forbidden[0]);

        let answered = self.all.iter().flat_map(|key| &key.writes).filter(|write| write.answer.is_some()).count();
        let seconds = self.loaded_at.elapsed().as_secs();
        ensure!(answered as u64 >= seconds, "the servers have answered only {answered} writes in {seconds} s");
        Ok(format!("{answered} writes, {allowed} allowed anomalies"))
    }

    /// Returns the value of each key on its primary. Fails if a replica has another one.
    fn read_all(&self, deployment: &Deployment, layout: &Layout) -> Result<Vec<(&Key, Value)>> {
        let mut values = Vec::new();
        for shard in &layout.shards {
            let own: Vec<_> = self.all.iter().filter(|key| shard.slots.contains(&key.slot)).collect();
            let commands: Vec<_> = own.iter().map(|key| format!("GET {}", key.name)).collect();
            let replies = pipeline(deployment, shard.primary(), &commands)?;
            for &replica in shard.replicas() {
                wait(SETTLE_TIMEOUT, || {
                    let copies = pipeline(deployment, replica, &commands)?;
                    for ((key, reply), copy) in own.iter().zip(&replies).zip(&copies) {
                        ensure!(copy == reply, "{} is {copy} on {replica}, but {reply} on its primary", key.name);
                    }
                    Ok(())
                })?;
            }
            for (key, reply) in own.into_iter().zip(replies) {
                values.push((key, reply.as_str().map(str::parse).transpose()?));
            }
        }
        ensure!(values.len() == KEYS, "the shards serve the slots of only {} of {KEYS} keys", values.len());
        Ok(values)
    }
}

impl Key {
    /// Returns whether `docs/guarantees.md` allows this history, if it ends with `last_value`.
    fn is_excused(&self, last_value: Value, excuses: &Excuses, writing: &Period) -> bool {
        let mut allowance = Allowance::default();
        for report in excuses.reports.iter().filter(|report| report.slots.contains(&self.slot)) {
            match report.claim {
                Claim::Loss | Claim::PossibleLoss if excuses.slots_of_crashed_targets.contains(&self.slot) => {
                    return true;
                }
                Claim::Loss | Claim::PossibleLoss => allowance.may_lose_writes = true,
                Claim::HiddenKeys => allowance.hidden = Some(writing.clone()),
                Claim::ReappearingKeys => allowance.may_reappear = true,
            }
        }
        !self.has_anomaly(last_value, &excuses.exposures, &allowance)
    }

    fn has_anomaly(&self, last_value: Value, exposures: &[Exposure], allowance: &Allowance) -> bool {
        let mut operations: Vec<_> = self.writes.iter().map(|write| write.to_operation(exposures)).collect();
        let now = Instant::now();
        let observation = Some(Observation::Before(last_value));
        operations.push(Operation { effect: Effect::Read, observation, unanswered_attempts: 0, period: now..now });
        find_anomaly(Some(self.initial), &operations, allowance).is_some()
    }

    fn format_history(&self, last_value: Value) -> String {
        let mut lines = vec![format!("{} in slot {} was loaded with {}", self.name, self.slot, self.initial)];
        for Write { value, period, answer } in &self.writes {
            let time = humantime::format_rfc3339_millis(SystemTime::now() - period.start.elapsed());
            lines.push(match answer {
                Some((server, former)) => format!("[{time}] {server} replaced {former:?} with {value:?}"),
                None => format!("[{time}] a write of {value:?} had no answer"),
            });
        }
        lines.push(format!("At the end, it is {last_value:?}"));
        lines.join("\n    ")
    }
}

impl Write {
    /// An exposed write counts as unanswered: it may or may not have lasted, and its reply can be outdated.
    fn to_operation(&self, exposures: &[Exposure]) -> Operation {
        let mut observation = None;
        if let Some((server, former)) = self.answer {
            let is_exposed =
                exposures.iter().any(|exposure| exposure.server == server && overlap(&exposure.period, &self.period));
            if !is_exposed {
                observation = Some(Observation::Before(former));
            }
        }
        let unanswered_attempts = usize::from(observation.is_none());
        Operation { effect: Effect::Store(self.value), observation, unanswered_attempts, period: self.period.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::tests::span;
    use crate::network::Host;

    const SLOT: u16 = 7;

    /// Returns a key that was loaded with 1, and that host 1 has then deleted at the time 5 if `is_deleted`.
    fn make_key(is_deleted: bool) -> Key {
        let deletion = Write { value: None, period: span(5, 5), answer: Some((Host(1).ip().into(), Some(1))) };
        Key { name: "key".to_owned(), slot: SLOT, initial: 1, writes: Vec::from_iter(is_deleted.then_some(deletion)) }
    }

    fn expose(host: Host, period: Period) -> Excuses {
        let exposures = vec![Exposure { server: host.ip().into(), period }];
        Excuses { exposures, reports: Vec::new(), slots_of_crashed_targets: BTreeSet::new() }
    }

    #[test]
    fn a_write_is_lost_only_in_an_outage_of_its_own_server() {
        let key = make_key(true);
        assert!(key.is_excused(Some(1), &expose(Host(1), span(4, 6)), &span(0, 9)));
        assert!(!key.is_excused(Some(1), &expose(Host(2), span(4, 6)), &span(0, 9)));
        assert!(!key.is_excused(Some(1), &expose(Host(1), span(6, 7)), &span(0, 9)));
    }

    #[test]
    fn a_loaded_key_is_lost_only_in_a_reported_crash_of_its_target() {
        let key = make_key(false);
        for (is_reported, has_crashed) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut excuses = expose(Host(1), span(0, 9));
            if is_reported {
                excuses.reports.push(Report { claim: Claim::PossibleLoss, slots: [SLOT].into(), text: String::new() });
            }
            if has_crashed {
                excuses.slots_of_crashed_targets.insert(SLOT);
            }
            assert_eq!(key.is_excused(None, &excuses, &span(0, 9)), is_reported && has_crashed);
        }
    }
}
