//! The input of a run: how the cluster is set up, and what happens to it when.
//!
//! A timeline has a text form, which the test prints and reads. The run begins on a Monday at midnight in UTC, and the
//! hours count on from there. Server N has the address `10.0.0.N:6379` until it moves.
//!
//! ```text
//! driver=redis shards=3 replicas=1 approvals=1 healing=automatic review_s=20
//! 00:00:10 request by=ann name=r1 body={"add":["10.0.0.7:6379"],"start":true}
//! 26:15:00 stop server=4 power=silent for_s=40 returns=empty
//! ```

use std::fmt::{self, Write as _};
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use strum::VariantArray;

use crate::clock::{DAY_S, HOUR_S, list_open_hours};
use crate::model::{CopySpeed, Power, Return, SERVER_COUNT, ServerNumber};

#[derive(Clone, Debug, PartialEq)]
pub struct Timeline {
    pub setup: Setup,
    /// In the order of their times.
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub at_s: u64,
    pub event: Event,
}

/// The cluster at the start. Servers 1 to `shards` are the primaries, and the next ones their replicas in turn.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    pub driver: DriverName,
    pub shards: usize,
    /// Per shard.
    pub replicas: usize,
    pub approvals: u8,
    pub healing: Healing,
    /// How long the reviewer takes.
    pub review_s: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_approve_max_slots: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriverName {
    Redis,
    Cache,
    Manual,
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Healing {
    Report,
    Propose,
    Automatic,
}

/// The holder of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum Person {
    Admin,
    Ann,
    Bob,
    Autoscaler,
    OnCall,
    Reviewer,
    FirstMover,
    SecondMover,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Event {
    /// Posts `body` to the cluster's plans. Later events refer to the request as `name`, and so do the fields
    /// `replaces` and `revert` of a body.
    Request { by: Person, name: String, body: Value },
    /// Acts on the newest plan of a request. The name `leader` stands for the leader's newest plan, and `NAME-again`
    /// for the repetition of a request.
    Steer { verb: Verb, request: String },
    /// Begins a maintenance, restarts the server and ends the maintenance, unless the caller leaves earlier.
    Maintenance { server: ServerNumber, leaves: Departure },
    /// Changes the cluster's policy.
    Policy { patch: Value },
    /// The reviewer approves nothing for some time.
    ReviewerLeaves { for_s: u64 },
    /// Stops a server. It starts again after `for_s`, or when the faults end.
    Stop { server: ServerNumber, power: Power, for_s: u64, returns: Return },
    /// A worker says that it is stopping, and exits ten seconds later. It starts again after `for_s`.
    Terminate { server: ServerNumber, for_s: u64 },
    /// Sets how the full copies to replicas go from now on.
    Copies { speed: CopySpeed },
    /// Clients fill a primary nearly to its memory limit.
    Fill { server: ServerNumber },
    /// A server loses the ACL user of the application.
    DropUser { server: ServerNumber },
    /// Another tool leaves a slot of `server` open.
    OpenSlot { server: ServerNumber, to: ServerNumber },
    /// Another tool moves a slot of `server`, with its keys.
    MoveSlot { server: ServerNumber, to: ServerNumber },
    /// A person removes a replica as `redis-cli --cluster del-node` does.
    RemoveReplica { server: ServerNumber },
    /// The group elects a leader, whose tasks start with empty memory.
    Election,
    /// The connection of the next write breaks after `after_ms`. If the write has ended by then, its retry follows
    /// after `retry_s`. The reply to the next notification is lost too.
    LoseReply { after_ms: u64, retry_s: u64 },
    /// The wall clocks of all members jump forward or back.
    StepClock { by_s: i64 },
    /// The process of the controller is paused in its next query of that kind, which then times out.
    Suspend { during: Query, for_s: u64 },
    /// A mover of the driver `manual` has a fault. `for_s` applies to `fails` and `dies`.
    Mover { fault: MoverFault, for_s: u64 },
    /// Nothing happens. The faults last until the last event.
    Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verb {
    Start,
    Refresh,
    /// Sends the same request again, with its lists in reverse order.
    Repeat,
    Withdraw,
    Reject,
    Pause,
    Resume,
    Throttle,
    Abort,
    Rollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Query {
    Any,
    /// One that begins while the leader verifies a rollout.
    Verification,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoverFault {
    /// Every attempt fails, and the movers try again.
    Fails,
    /// The next attempt fails, and its mover leaves the action to an operator.
    GivesUp,
    /// The next action outlasts the timeout of its lease, which the mover renews.
    Lingers,
    /// The mover of the next action falls silent. Afterwards, it reports the action as done.
    Dies,
}

/// When the caller of a maintenance goes away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Departure {
    AfterFirstCall,
    AfterRestart,
    Never,
}

impl Event {
    /// Returns whether the event harms the servers.
    pub const fn is_fault(&self) -> bool {
        matches!(
            self,
            Self::Stop { .. }
                | Self::Terminate { .. }
                | Self::Copies { .. }
                | Self::Fill { .. }
                | Self::OpenSlot { .. }
                | Self::MoveSlot { .. }
                | Self::RemoveReplica { .. }
        )
    }
}

/// Returns the word that stands for a variant in a timeline, and in the API.
pub fn name_of(variant: impl Serialize) -> String {
    let value = serde_json::to_value(variant).expect("a variant can be serialized");
    let name = value.get("event").unwrap_or(&value);
    name.as_str().expect("a variant has a name").to_owned()
}

/// Formats the seconds since the start as `HOURS:MM:SS`.
pub fn format_time(at_s: u64) -> String {
    format!("{:02}:{:02}:{:02}", at_s / 3600, at_s / 60 % 60, at_s % 60)
}

fn parse_time(text: &str) -> anyhow::Result<u64> {
    let mut seconds = 0;
    for part in text.split(':') {
        seconds = 60 * seconds + part.parse::<u64>().with_context(|| format!("`{text}` is not a time"))?;
    }
    ensure!(format_time(seconds) == text, "`{text}` is not a time in the form HH:MM:SS");
    Ok(seconds)
}

/// Formats the fields as `name=value`. Objects come last, because they are long.
fn format_fields(value: &impl Serialize) -> String {
    let Ok(Value::Object(mut fields)) = serde_json::to_value(value) else { panic!("the value has no fields") };
    fields.remove("event");
    let mut short = String::new();
    let mut long = String::new();
    for (name, value) in fields {
        let written = match value {
            Value::String(word) => write!(short, " {name}={word}"),
            Value::Object(_) => write!(long, " {name}={value}"),
            _ => write!(short, " {name}={value}"),
        };
        written.expect("a string can grow");
    }
    short + &long
}

fn parse_fields<T: DeserializeOwned>(mut text: &str, mut fields: Map<String, Value>) -> anyhow::Result<T> {
    while !text.is_empty() {
        let Some((name, rest)) = text.split_once('=') else { bail!("`{text}` has no `=`") };
        // An object can contain spaces, and is always the last field.
        let (word, rest) = if rest.starts_with('{') { (rest, "") } else { rest.split_once(' ').unwrap_or((rest, "")) };
        let value = serde_json::from_str(word).unwrap_or_else(|_| Value::from(word));
        fields.insert(name.trim().to_owned(), value);
        text = rest;
    }
    Ok(serde_json::from_value(Value::Object(fields))?)
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", name_of(self), format_fields(self))
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", format_fields(&self.setup).trim_start())?;
        for step in &self.steps {
            writeln!(f, "{} {}", format_time(step.at_s), step.event)?;
        }
        Ok(())
    }
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let (time, rest) = line.split_once(' ').context("the event is missing")?;
        let (name, fields) = rest.split_once(' ').unwrap_or((rest, ""));
        let tag = Map::from_iter([("event".to_owned(), Value::from(name))]);
        let event = parse_fields(fields, tag)?;
        ensure!(fields.is_empty() || !matches!(event, Event::Election | Event::Wait), "{name} has no fields");
        Ok(Self { at_s: parse_time(time)?, event })
    }
}

impl FromStr for Timeline {
    type Err = anyhow::Error;

    /// Ignores empty lines, and comments that begin with `#`.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let first = lines.next().context("the timeline is empty")?;
        let setup = parse_fields(first, Map::new()).with_context(|| format!("cannot read the setup `{first}`"))?;
        check_setup(&setup).with_context(|| format!("cannot use the setup `{first}`"))?;
        let mut steps = Vec::new();
        for line in lines {
            let step = line.parse().with_context(|| format!("cannot read the step `{line}`"))?;
            check_step(&step, &steps).with_context(|| format!("cannot use the step `{line}`"))?;
            steps.push(step);
        }
        Ok(Self { setup, steps })
    }
}

fn check_setup(setup: &Setup) -> anyhow::Result<()> {
    let servers = setup.shards.saturating_mul(setup.replicas.saturating_add(1));
    ensure!((1..=SERVER_COUNT).contains(&servers), "the shards must have from 1 to {SERVER_COUNT} servers in all");
    ensure!(setup.driver != DriverName::Manual || setup.healing == Healing::Report, "`manual` can only report");
    ensure!(setup.approvals <= 1, "there is only one reviewer");
    Ok(())
}

/// Refuses a step that the model or the rules would misread, and so report as a fault of the controller.
fn check_step(step: &Step, earlier: &[Step]) -> anyhow::Result<()> {
    ensure!(earlier.last().is_none_or(|last| last.at_s <= step.at_s), "it is earlier than the step before it");
    let fields = serde_json::to_value(&step.event)?;
    for number in [&fields["server"], &fields["to"]].into_iter().filter_map(Value::as_u64) {
        ensure!((1..=SERVER_COUNT as u64).contains(&number), "the servers have the numbers 1 to {SERVER_COUNT}");
    }
    let windows = [&fields["body"], &fields["patch"]].map(|object| object["limits"]["windows"].as_array());
    for window in windows.into_iter().flatten().flatten() {
        ensure!(window.as_str().and_then(list_open_hours).is_some(), "{window} is not a window of whole hours");
    }
    match &step.event {
        Event::Stop { power: Power::Running, .. } => bail!("a stopped server is `refusing` or `silent`"),
        Event::LoseReply { retry_s, .. } => ensure!(*retry_s <= HOUR_S, "a retry must follow within an hour"),
        Event::StepClock { by_s } => ensure!(by_s.unsigned_abs() <= 7 * DAY_S, "a step can be at most a week"),
        Event::Policy { patch } => {
            for setting in ["approvals", "auto_approve_max_slots", "lease_timeout"] {
                ensure!(patch.get(setting).is_none(), "only the setup can set `{setting}`");
            }
        }
        Event::Steer { request, .. } if request != "leader" => {
            let first = request.trim_end_matches("-again");
            let is_sent =
                earlier.iter().any(|step| matches!(&step.event, Event::Request { name, .. } if name == first));
            ensure!(is_sent, "no earlier request has the name {request}");
        }
        _ => {}
    }
    Ok(())
}
