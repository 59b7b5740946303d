//! `slotkeeper audit`: who did what, when and why.

use std::collections::VecDeque;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::api::Api;
use super::fault::Fault;
use super::output::{Format, WIDTH, counted, escape, wrap};
use super::plan::Names;
use super::settings::Settings;
use crate::domain::Role;
use crate::wire::AuditView;

/// Records of one page.
const PAGE: u16 = 200;
/// Columns before what stands under a record: the width of its number.
const INDENT: usize = 8;
/// Time between two looks of `audit tail`.
const EVERY: Duration = Duration::from_secs(1);

/// Who did what, when and why.
#[derive(Subcommand, Clone, Debug)]
pub enum AuditCommand {
    /// List the latest records, oldest first
    List(ListArgs),
    /// Print the latest records and every new one, until Ctrl-C
    Tail(ListArgs),
}

/// Which records.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Most records
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub limit: usize,
    /// Only this kind of operation, such as plan.approve
    #[arg(long, value_name = "ACTION")]
    pub action: Option<String>,
    /// Also what the controller did by itself, such as each step of a rollout; JSON always has it
    #[arg(long)]
    pub all: bool,
}

impl ListArgs {
    /// Whether a record is to be shown. Programs get the whole chain.
    fn asks_for(&self, record: &AuditView, is_for_people: bool) -> bool {
        match &self.action {
            Some(action) => *action == record.action,
            None => self.all || !is_for_people || record.by.role != Role::System,
        }
    }
}

/// Carries out one command.
///
/// # Errors
/// [`Fault`] with the exit code.
pub fn run(command: &AuditCommand, settings: &Settings) -> Result<(), Fault> {
    let api = Api::open(settings)?;
    let (AuditCommand::List(args) | AuditCommand::Tail(args)) = command;
    let mut reader = Reader { seen: 0, first: None, left_out: 0, is_for_people: settings.output.is_for_people() };
    let mut latest = VecDeque::new();
    reader.read(&api, args, |record| {
        latest.push_back(record);
        if latest.len() > args.limit {
            latest.pop_front();
        }
    })?;
    let latest: Vec<AuditView> = latest.into();
    if matches!(command, AuditCommand::List(_)) && !settings.output.is_for_people() {
        return settings.output.json_list(&latest);
    }
    if settings.output.is_for_people()
        && let Some(first @ 2..) = reader.first
    {
        settings
            .output
            .note(&format!("records 1 to {} are not kept any more; the chain goes on from {first}", first - 1));
    }
    if args.action.is_none() && reader.left_out > 0 {
        let records = counted(reader.left_out, "record");
        settings.output.note(&format!("not shown: {records} of what the controller did by itself (--all)"));
    }
    print(&latest, settings)?;
    if matches!(command, AuditCommand::List(_)) {
        return Ok(());
    }
    loop {
        api.pause(EVERY);
        let mut new = Vec::new();
        reader.read(&api, args, |record| new.push(record))?;
        print(&new, settings)?;
    }
}

/// Where reading the audit is: the number of the last record seen.
struct Reader {
    seen: u64,
    /// Number of the first record that there was.
    first: Option<u64>,
    /// How many records were not asked for.
    left_out: u64,
    is_for_people: bool,
}

impl Reader {
    /// Reads every record there is after those seen.
    fn read(&mut self, api: &Api, args: &ListArgs, mut take: impl FnMut(AuditView)) -> Result<(), Fault> {
        loop {
            let page = api.call(api.client.audit(self.seen, PAGE))?;
            let (before, is_last) = (self.seen, page.next.is_none());
            for record in page.items {
                self.first.get_or_insert(record.seq);
                self.seen = self.seen.max(record.seq);
                if args.asks_for(&record, self.is_for_people) {
                    take(record);
                } else {
                    self.left_out += 1;
                }
            }
            if is_last || self.seen == before {
                return Ok(());
            }
        }
    }
}

fn print(records: &[AuditView], settings: &Settings) -> Result<(), Fault> {
    if !settings.output.is_for_people() {
        return records.iter().try_for_each(|record| settings.output.json(record));
    }
    let lines: Vec<String> = records.iter().map(line).collect();
    let names = match settings.output.format {
        Format::Wide => Names::whole(),
        _ => Names::within(lines.iter().map(String::as_str)),
    };
    let is_wide = settings.output.format == Format::Wide;
    lines.iter().map(|line| names.shorten(line)).try_for_each(|line| {
        let line = if is_wide { line } else { folded(&line) };
        settings.output.text(&line)
    })
}

/// One record within the columns: what does not fit stands under it, beside the numbers.
fn folded(line: &str) -> String {
    if line.chars().count() <= WIDTH {
        return line.to_owned();
    }
    let text = line.trim_start();
    let before = &line[..line.len() - text.len()];
    before.to_owned() + &wrap(text, WIDTH - INDENT).join(&format!("\n{:INDENT$}", ""))
}

fn line(record: &AuditView) -> String {
    let place = [record.cluster.as_ref().map(ToString::to_string), record.subject.clone()];
    let place: Vec<String> = place.into_iter().flatten().collect();
    let reason = record.reason.as_ref().map(|reason| format!(" | {reason}")).unwrap_or_default();
    escape(&format!(
        "{:>6}  {}  {} ({})  {}  {}  {}{reason}",
        record.seq,
        record.at,
        record.by.name,
        record.by.role,
        record.action,
        place.join("/"),
        record.summary
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{Instant, Principal};
    use crate::wire::{PrincipalBody, Timestamp};

    #[test]
    fn what_the_controller_does_by_itself_is_shown_to_who_asks_for_it_and_to_programs() {
        let record = |by: &Principal, action: &str| AuditView {
            seq: 1,
            at: Timestamp(Instant(0)),
            by: PrincipalBody::from(by),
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
        let person = Principal { name: "ops-1".parse().unwrap(), role: Role::Operator, token: None };
        let records = [record(&person, "rollout.start"), record(&Principal::system("executor"), "action.begin")];
        for (action, all, is_for_people, shown) in [
            (None, false, true, [true, false]),
            (None, true, true, [true, true]),
            (None, false, false, [true, true]),
            (Some("action.begin"), false, true, [false, true]),
            (Some("rollout.start"), true, false, [true, false]),
        ] {
            let args = ListArgs { limit: 50, action: action.map(str::to_owned), all };
            let found = records.each_ref().map(|record| args.asks_for(record, is_for_people));
            assert_eq!(found, shown, "{args:?} {is_for_people}");
        }
    }

    #[test]
    fn a_record_stays_within_the_columns_and_loses_nothing() {
        let head = "     7  2026-03-02T14:05:00Z  ops-1 (operator)  cluster.change  prod-eu/p-7q2m4xkz  ";
        let long = format!("{head}{} | {}", "shard 01234567 of 8192 slots is draining; ".repeat(9), "x".repeat(300));
        let shown = folded(&long);
        assert!(shown.lines().count() > 5 && shown.lines().all(|line| line.chars().count() <= 94), "{shown}");
        assert!(shown.starts_with(head.trim_end()), "{shown}");
        assert!(shown.lines().skip(1).all(|line| line.starts_with("        ")), "{shown}");
        let bare = |text: &str| text.split_whitespace().collect::<String>();
        assert_eq!(bare(&shown), bare(&long));
        let short = format!("{head}ok");
        assert_eq!(folded(&short), short);
    }
}
