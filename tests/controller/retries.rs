//! Loses the reply to a write, and sends the write again with its idempotency key. Rule 5: it is applied once.
//!
//! If the connection breaks while the controller works, the person retries at once. If it breaks later, the rules learn
//! what the lost reply said, and the retry follows whatever has happened meanwhile.

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::api::{Message, Outcome, Page, Reply};
use crate::people::Task;
use crate::rules::{Breach, Exemption};
use crate::timeline::{Person, name_of};
use crate::world::World;

/// What happens to the next write of a person.
#[derive(Clone, Copy)]
pub struct Loss {
    pub after_ms: u64,
    pub retry_s: u64,
}

#[derive(Deserialize)]
pub struct AuditRecord {
    pub seq: u64,
    by: Value,
    pub action: String,
    pub events: Vec<Value>,
    subject: Option<String>,
}

impl World {
    pub async fn deliver(&self, mut message: Message) -> Reply {
        // The caller of a maintenance repeats its calls anyway, and each may take another step.
        let loss = self.journal.borrow_mut().loss.take_if(|_| !message.path.contains("/maintenance/"));
        let Some(Loss { after_ms, retry_s }) = loss else { return self.member.api.deliver(message).await };
        message.key = Some(format!("key-{}", self.journal.borrow().calls));
        let Ok(first) = timeout(Duration::from_millis(after_ms), self.member.api.deliver(message.clone())).await else {
            self.log(&format!("  the connection of {} breaks", name_of(message.by)));
            self.cover("retry", "at-once");
            return self.member.api.deliver(message).await;
        };
        if first.is_success() {
            self.schedule(retry_s, Task::Retry { message, first: first.clone() });
        }
        first
    }

    pub async fn retry(&self, message: Message, first: Reply) {
        let is_request = ["/plans", "/refresh", "/drain"].iter().any(|ending| message.path.ends_with(ending));
        let has_changes = first.body["changes"].as_array().is_some_and(|changes| !changes.is_empty());
        let wrote_nothing = is_request && first.status.as_u16() != 201 && !has_changes;
        if self.exempts(Exemption::FirstAttemptWroteNothing, wrote_nothing) {
            return;
        }
        let before = self.read_audit(0).await;
        let calls = self.journal.borrow().calls;
        let second = self.member.api.deliver(message.clone()).await;
        let detail = format!("{} {} -> {} {}", message.method, message.path, second.status.as_u16(), second.code());
        self.log(&format!("  {} retries {detail}", name_of(message.by)));
        if second.status.is_server_error() {
            return self.schedule(1, Task::Retry { message, first });
        }
        self.cover("retry", "later");
        if !second.is_success() {
            self.report(Breach::RetryGetsOtherResult, "refusal", &detail);
        } else if is_request && !self.is_same_request(&first, &second).await {
            self.report(Breach::RetryGetsOtherResult, "plan", &detail);
        }
        let name = name_of(message.by);
        let added = self.read_audit(before.last().map_or(0, |record| record.seq)).await;
        let is_repetition = |new: &AuditRecord| {
            before.iter().any(|old| (&old.by, &old.action, &old.subject) == (&new.by, &new.action, &new.subject))
        };
        let mut own = added.iter().filter(|record| record.by.to_string().contains(&name));
        // The audit log does not say which of two simultaneous calls has added a record.
        let is_alone = self.journal.borrow().calls == calls && self.journal.borrow().open_calls == 0;
        if is_alone && own.any(is_repetition) {
            self.report(Breach::RetryIsAppliedAgain, "", &detail);
        }
    }

    /// `http-api.md`: if the plan has been refreshed meanwhile, the retry returns the new one.
    async fn is_same_request(&self, first: &Reply, second: &Reply) -> bool {
        let mut newest = Vec::new();
        for plan in [first, second].map(|reply| reply.body["plan"]["id"].as_str()) {
            let Some(plan) = plan else { return first.body["plan"] == second.body["plan"] };
            let outcome: Option<Outcome> = self.member.api.get(&format!("/plans/{plan}/outcome")).await;
            newest.extend(outcome.map(|outcome| outcome.plan.id));
        }
        newest.first() == newest.last()
    }

    pub async fn read_audit(&self, after: u64) -> Vec<AuditRecord> {
        let mut records: Vec<AuditRecord> = Vec::new();
        loop {
            let path = format!("/v1/audit?limit=1000&after={}", records.last().map_or(after, |record| record.seq));
            let reply = self.member.api.send(Person::Admin, "GET", &path, &Value::Null).await;
            match serde_json::from_value::<Page<AuditRecord>>(reply.body) {
                Ok(page) if !page.items.is_empty() => records.extend(page.items),
                Ok(_) => return records,
                Err(_) if reply.status.is_server_error() => self.member.wait_for_leader().await,
                Err(error) => panic!("cannot read the audit log: {error}"),
            }
        }
    }
}
