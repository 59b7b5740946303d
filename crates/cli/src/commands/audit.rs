//! `slotkeeper audit list`: prints the audit log, in which the group records who has changed what.
//!
//! Records have consecutive sequence numbers, and each includes the hash of the previous one. The API pages forward
//! only, so the command reads the whole log and keeps the latest matching records. *System records* are those that the
//! controller writes by itself, such as one for each action of a rollout. Only their failovers are shown by default.

use std::collections::VecDeque;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::Value;
use slotkeeper_core::domain::{ClusterName, Permission};
use slotkeeper_core::wire::AuditView;
use slotkeeper_render::short_ids::ShortIds;

use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::{OutputFormat, WIDTH, escape, plural, wrap};

const PAGE_SIZE: u16 = 200;
/// Indentation of continuation lines: the width of the sequence number column.
const INDENT: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Subcommand, Clone, Debug)]
pub enum AuditCommand {
    /// List the latest records, oldest first
    List(AuditListArgs),
}

#[derive(Args, Clone, Debug)]
pub struct AuditListArgs {
    /// Maximum number of records
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub limit: usize,
    /// Show only this action, such as plan.approve
    #[arg(long, value_name = "ACTION")]
    pub action: Option<String>,
    /// Include routine records, such as sign-ins and steps of rollouts (always in JSON output)
    #[arg(long)]
    pub all: bool,
    /// Also print new records until Ctrl-C
    #[arg(long)]
    pub watch: bool,
}

impl AuditListArgs {
    /// Returns whether to print `record`. JSON output includes system records so that scripts can verify the hash
    /// chain.
    fn matches(&self, record: &AuditView, is_human_readable: bool) -> bool {
        match &self.action {
            Some(action) => *action == record.action,
            None if self.all || !is_human_readable => true,
            None => !record.is_rollout_step() && (!record.by.is_system() || is_failover(record)),
        }
    }
}

/// Returns whether a node has lost its slots or got them back without a person's request.
fn is_failover(record: &AuditView) -> bool {
    let has_failover = |event: &Value| {
        let mut routes = event["routes"].as_array().into_iter().flatten();
        event["event"] == "failover_observed" || routes.any(|route| route["cause"] == "failover")
    };
    matches!(record.action.as_str(), "node.eject" | "node.readmit")
        || record.events.as_array().is_some_and(|events| events.iter().any(has_failover))
}

pub fn run(command: &AuditCommand, settings: &Settings) -> Result<(), CliError> {
    let api = Api::open(settings)?;
    let AuditCommand::List(args) = command;
    // Only the flag or the variable selects a cluster here. If the configuration file did too, its users could never
    // list the records that belong to no cluster, such as those about tokens.
    let cluster = settings.cluster_flag.clone().or_else(|| std::env::var("SLOTKEEPER_CLUSTER").ok());
    let cluster = cluster.as_deref().map(str::parse::<ClusterName>).transpose()?;
    let mut reader =
        Reader { cluster, last_seq: 0, first: None, hidden: 0, is_human_readable: settings.output.is_human_readable() };
    let mut latest = VecDeque::new();
    reader.read(&api, args, |record| {
        latest.push_back(record);
        if latest.len() > args.limit {
            latest.pop_front();
        }
    })?;
    let latest: Vec<AuditView> = latest.into();
    if !args.watch && !settings.output.is_human_readable() {
        return settings.output.json_list(&latest);
    }
    if settings.output.is_human_readable() {
        note_expired_records(&reader, &api, settings)?;
    }
    if args.action.is_none() && reader.hidden > 0 {
        let records = plural(reader.hidden, "routine record");
        settings.output.note(&format!("{records} hidden; pass --all to include them"));
    }
    print(&latest, settings)?;
    if !args.watch {
        return Ok(());
    }
    loop {
        api.pause(POLL_INTERVAL);
        let mut new = Vec::new();
        reader.read(&api, args, |record| new.push(record))?;
        print(&new, settings)?;
    }
}

/// Says so if the oldest records are no longer retained. A log that starts after record 1 shows that only to a user who
/// sees every record.
fn note_expired_records(reader: &Reader, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let Some(first @ 2..) = reader.first else { return Ok(()) };
    let sees_every_record =
        reader.cluster.is_none() && api.call(api.client.whoami())?.grants.scope(Permission::Read).is_all();
    if sees_every_record {
        settings.output.note(&format!("records 1 to {} are no longer retained; the log starts at {first}", first - 1));
    }
    Ok(())
}

/// A cursor into the audit log.
struct Reader {
    cluster: Option<ClusterName>,
    last_seq: u64,
    /// Sequence number of the oldest retained record.
    first: Option<u64>,
    /// The number of records that the filter has left out.
    hidden: u64,
    is_human_readable: bool,
}

impl Reader {
    /// Reads all new records and passes those that match the filter to `take`.
    fn read(&mut self, api: &Api, args: &AuditListArgs, mut take: impl FnMut(AuditView)) -> Result<(), CliError> {
        loop {
            let page = api.call(api.client.audit(self.cluster.as_ref(), self.last_seq, PAGE_SIZE))?;
            let before = self.last_seq;
            let is_last = page.next.is_none();
            for record in page.items {
                self.first.get_or_insert(record.seq);
                self.last_seq = self.last_seq.max(record.seq);
                if args.matches(&record, self.is_human_readable) {
                    take(record);
                } else {
                    self.hidden += 1;
                }
            }
            if is_last || self.last_seq == before {
                return Ok(());
            }
        }
    }
}

fn print(records: &[AuditView], settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return records.iter().try_for_each(|record| settings.output.json(record));
    }
    let is_wide = settings.output.format == OutputFormat::Wide;
    let lines: Vec<String> = records.iter().map(|record| format_record(record, is_wide)).collect();
    let names = if is_wide { ShortIds::full() } else { ShortIds::within(lines.iter().map(String::as_str)) };
    for (record, line) in records.iter().zip(&lines) {
        // A reason is a user's text, in which 40 hex digits need not be the ID of a node.
        let reason = record.reason.as_ref().map(|reason| format!(" | {}", escape(reason))).unwrap_or_default();
        let line = format!("{}{reason}", names.shorten(line));
        settings.output.text(&if is_wide { line } else { wrap_record(&line) })?;
    }
    Ok(())
}

/// Wraps a record with a hanging indent.
fn wrap_record(line: &str) -> String {
    if line.chars().count() <= WIDTH {
        return line.to_owned();
    }
    let text = line.trim_start();
    let before = &line[..line.len() - text.len()];
    before.to_owned() + &wrap(text, WIDTH - INDENT).join(&format!("\n{:INDENT$}", ""))
}

/// Formats a record without its reason.
fn format_record(record: &AuditView, is_wide: bool) -> String {
    let subject = if is_wide { record.subject.as_deref() } else { record.shown_subject() };
    let target = [record.cluster.as_ref().map(ToString::to_string), subject.map(str::to_owned)];
    let target: Vec<String> = target.into_iter().flatten().collect();
    let creator = record.by.creator().map(|creator| format!(", token created by {creator}")).unwrap_or_default();
    escape(&format!(
        "{:>6}  {}  {} ({}{creator})  {}  {}  {}",
        record.seq,
        record.at,
        record.by,
        record.role,
        record.action,
        target.join("/"),
        record.summary
    ))
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Instant, Principal, Role};
    use slotkeeper_core::wire::Timestamp;

    use super::*;

    #[test]
    fn system_records_are_hidden_by_default_in_tables() {
        let record = |by: &Principal, action: &str| AuditView {
            seq: 1,
            at: Timestamp(Instant(0)),
            by: by.clone(),
            role: Role::Operator,
            token: None,
            action: action.to_owned(),
            cluster: None,
            subject: None,
            events: serde_json::Value::Null,
            summary: String::new(),
            reason: None,
            generation: None,
            epoch: None,
            previous: String::new(),
            hash: String::new(),
        };
        let operator = Principal::program("ops-1".parse().unwrap());
        let records = [record(&operator, "rollout.start"), record(&Principal::system("executor"), "action.begin")];
        for (action, all, is_human_readable, shown) in [
            (None, false, true, [true, false]),
            (None, true, true, [true, true]),
            (None, false, false, [true, true]),
            (Some("action.begin"), false, true, [false, true]),
            (Some("rollout.start"), true, false, [true, false]),
        ] {
            let args = AuditListArgs { limit: 50, action: action.map(str::to_owned), all, watch: false };
            let found = records.each_ref().map(|record| args.matches(record, is_human_readable));
            assert_eq!(found, shown, "{args:?} {is_human_readable}");
        }
    }

    #[test]
    fn long_record_wraps_without_losing_text() {
        let head = "     7  2026-03-02T14:05:00Z  ops-1 (operator)  cluster.change  prod-eu/p-7q2m4xkz  ";
        let long = format!("{head}{} | {}", "shard 01234567 of 8192 slots is draining; ".repeat(9), "x".repeat(300));
        let shown = wrap_record(&long);
        assert!(shown.lines().count() > 5 && shown.lines().all(|line| line.chars().count() <= 94), "{shown}");
        assert!(shown.starts_with(head.trim_end()), "{shown}");
        assert!(shown.lines().skip(1).all(|line| line.starts_with("        ")), "{shown}");
        let bare = |text: &str| text.split_whitespace().collect::<String>();
        assert_eq!(bare(&shown), bare(&long));
        let short = format!("{head}ok");
        assert_eq!(wrap_record(&short), short);
    }
}
