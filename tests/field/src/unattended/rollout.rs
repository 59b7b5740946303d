//! The slow rollout of a seed. The test proposes it, and then only watches it.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use slotkeeper_test_support::TIMEOUT;

use super::{HEALING_TIMEOUT, wait};
use crate::deployment::Deployment;
use crate::draw::RestStyle;
use crate::operator::rest::{Caller, build_call, has_ended, is_stuck, read_text};
use crate::process::{log, retry_every};
use crate::request::Request;

/// A rollout that is blocked for this long in a whole cluster waits for a person.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(120);
/// Each poll starts a process.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

pub struct Rollout {
    author: Caller,
    /// The ID of the request's first plan.
    pub request: String,
    href: String,
    /// How long the rollout takes without faults.
    duration: Duration,
    /// Whether the rollout may stop because it cannot exclude a loss of keys. A person then resumes it.
    pub may_suspect_loss: bool,
}

impl Rollout {
    /// Proposes `request` with a limit at which its `slots` take about `duration`. It starts on approval.
    pub fn propose(
        author: Caller,
        deployment: &Deployment,
        request: &Request,
        slots: usize,
        duration: Duration,
    ) -> Result<Self> {
        let slots_per_second = slots.div_ceil(usize::try_from(duration.as_secs())?);
        let mut call = build_call(deployment, request, RestStyle::default());
        call.body.get_or_insert_default()["limits"] = json!({"slots_per_second": slots_per_second});
        let plan = &author.send(&call)?.into_success()?["plan"];
        let request = read_text(plan, "id")?;
        Ok(Self { request, href: read_text(plan, "href")?, author, duration, may_suspect_loss: false })
    }

    /// Waits until slots have moved. Redis would not fail over a new primary that has none.
    pub fn wait_for_progress(&self) -> Result<()> {
        retry_every(POLL_INTERVAL, HEALING_TIMEOUT, || {
            let outcome = self.read_outcome()?;
            let rollout = self.author.get(&(read_text(&outcome["plan"], "href")? + "/rollout"));
            let rollout = rollout.with_context(|| format!("the rollout has not started: {outcome}"))?;
            let slots_done = rollout["progress"]["slots_done"].as_u64().unwrap_or_default();
            ensure!(slots_done > 0, "the rollout has moved no slot: {outcome}");
            Ok(())
        })
    }

    /// Returns the outcome once the request is not blocked. Call this only while the cluster is whole.
    pub fn wait_until_unblocked(&self) -> Result<Value> {
        retry_every(POLL_INTERVAL, BLOCK_TIMEOUT, || {
            let outcome = self.read_outcome()?;
            if self.may_suspect_loss && is_stuck(&outcome) {
                self.accept_possible_loss()?;
            }
            let cause = &outcome["waiting_for"];
            ensure!(!is_stuck(&outcome), "the rollout stays blocked for a person: {cause}");
            Ok(outcome)
        })
    }

    /// Resumes the rollout if it is blocked because a loss of keys cannot be excluded.
    fn accept_possible_loss(&self) -> Result<()> {
        let path = read_text(&self.read_outcome()?["plan"], "href")? + "/rollout";
        let rollout = wait(TIMEOUT, || self.author.get(&path))?;
        if rollout["state_reason"] == "blocked" && rollout["cause"]["code"] == "possible-data-loss" {
            log("A person accepts the possible loss");
            self.author.post(&format!("{path}/resume"), &json!({"acks": [rollout["required_ack"]]}))?;
        }
        Ok(())
    }

    /// Waits until the outcome of the request is final.
    pub fn wait_for_end(&self) -> Result<()> {
        let started = Instant::now();
        loop {
            let outcome = self.wait_until_unblocked()?;
            if has_ended(&outcome) {
                log(format_args!("The rollout has ended: {outcome}"));
                return Ok(());
            }
            ensure!(started.elapsed() < self.duration + HEALING_TIMEOUT, "the rollout does not end: {outcome}");
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn read_outcome(&self) -> Result<Value> {
        wait(TIMEOUT, || self.author.get(&format!("{}/outcome", self.href)))
    }
}
