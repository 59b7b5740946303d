//! The only person on call, who approves each plan that the webhook announces.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::Result;
use serde_json::json;

use super::webhook::Inbox;
use crate::operator::rest::{CLUSTER, Call, Caller};
use crate::process::log;

/// After these refusals, the webhook announces the plan's successor if there is one.
const OUTDATED_PLAN_CODES: [&str; 2] = ["plan-stale", "invalid-plan-state"];
const STATUS_UNAVAILABLE: u16 = 503;

pub struct Approver {
    caller: Caller,
    inbox: Inbox,
    next_message: usize,
    /// The time of the approval of each plan.
    pub approvals: BTreeMap<String, Instant>,
    /// The refusals that an outdated plan does not explain.
    pub refusals: Vec<String>,
}

impl Approver {
    pub fn new(caller: Caller, inbox: Inbox) -> Self {
        Self { caller, inbox, next_message: 0, approvals: BTreeMap::new(), refusals: Vec::new() }
    }

    /// Handles the new messages. If the group does not answer, the next call tries again.
    pub fn read_messages(&mut self) -> Result<()> {
        while let Some(message) = self.inbox.get(self.next_message) {
            if message.kind() == "plan.awaiting_review"
                && let Err(error) = self.approve(&message.read("plan")?)
            {
                log(format_args!("The approval has to wait: {error:#}"));
                break;
            }
            self.next_message += 1;
        }
        Ok(())
    }

    fn approve(&mut self, id: &str) -> Result<()> {
        let path = format!("{CLUSTER}/plans/{id}");
        let plan = self.caller.get(&path)?;
        if plan["state"] != "proposed" {
            return Ok(());
        }
        // An approval also counts if its response is lost with the leader.
        self.approvals.insert(id.to_owned(), Instant::now());
        let body = json!({"digest": plan["digest"], "acks": plan["required_acks"]});
        let response = self.caller.send(&Call { method: "POST", path: path + "/approvals", body: Some(body) })?;
        if response.status == 200 || response.status == STATUS_UNAVAILABLE {
            return response.into_success().map(drop);
        }
        log(format_args!("The approval of {id} was refused: {response}"));
        self.approvals.remove(id);
        if !OUTDATED_PLAN_CODES.iter().any(|code| response.body["code"] == *code) {
            self.refusals.push(format!("the approval of the announced plan {id} returned {response}"));
        }
        Ok(())
    }
}
