//! Golden tests of the state machine.
//!
//! In `tests/scripts/*.txt`, a line that starts with `> ` is a command (see `script_parser`). The lines below it are
//! the expected response, events and audit record. `> show CLUSTER` prints the state. `make bless` updates the expected
//! output.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use slotkeeper::state::{Applied, AuditHead, Cluster, Command, Event, PlanRecord, State};
use slotkeeper_core::domain::{ActionState, ClusterName, Instant, NodeState, PlanId, Rollout, ShardState};

use super::script_parser::{Words, command, id};

/// The initial clock value. Each command advances the clock by one second.
const START_SECONDS: u64 = 1000;

#[derive(Default)]
struct ScriptRunner {
    state: State,
    seconds: u64,
    chain: AuditHead,
    log: Vec<Command>,
}

impl ScriptRunner {
    fn new() -> Self {
        Self { seconds: START_SECONDS, ..Self::default() }
    }

    fn execute(&mut self, line: &str) -> String {
        let words = Words::of(line);
        match words.word(0) {
            "show" => show(&self.state.clusters[&id::<ClusterName>(words.word(1))]),
            "wait" => {
                self.seconds += words.word(1).parse::<u64>().unwrap();
                String::new()
            }
            _ => self.submit(line),
        }
    }

    fn submit(&mut self, line: &str) -> String {
        self.seconds += 1;
        let back: u64 = Words::of(line).get("clock_back").unwrap_or(0);
        let command = command(&self.state, line, Instant((self.seconds - back) * 1000));
        let json = serde_json::to_string(&command).unwrap();
        assert_eq!(serde_json::from_str::<Command>(&json).unwrap(), command, "{line}");
        let before = self.state.clone();
        let applied = self.state.apply(&command);
        if applied.outcome.is_err() {
            assert_eq!(State { now: self.state.now, ..before }, self.state, "a rejection changed something: {line}");
        }
        self.chain = self.chain.verify(&applied.audit).unwrap();
        let json = serde_json::to_string(&applied).unwrap();
        assert_eq!(serde_json::from_str::<Applied>(&json).unwrap(), applied, "{line}");
        self.log.push(command);
        describe(&applied)
    }

    /// Asserts that replaying the log and reloading a snapshot both reproduce the state.
    fn assert_replay_matches(&self) {
        let mut other = State::default();
        for command in &self.log {
            other.apply(command);
        }
        assert_eq!(other.hash(), self.state.hash());
        let json = serde_json::to_vec(&self.state).unwrap();
        assert_eq!(serde_json::from_slice::<State>(&json).unwrap(), self.state);
    }
}

fn describe(applied: &Applied) -> String {
    let mut text = String::new();
    match &applied.outcome {
        Err(rejection) => writeln!(text, "no {}: {rejection}", rejection.code()).unwrap(),
        Ok(receipt) => {
            text.push_str(if receipt.repeated { "ok again" } else { "ok" });
            let optional: [(&str, Option<String>); 6] = [
                ("version", receipt.version.map(|v| v.to_string())),
                ("plan", receipt.plan.as_ref().map(ToString::to_string)),
                ("node", receipt.node.as_ref().map(ToString::to_string)),
                ("shard", receipt.shard.as_ref().map(ToString::to_string)),
                ("token", receipt.token.as_ref().map(ToString::to_string)),
                ("revision", receipt.revision.map(|r| r.to_string())),
            ];
            for (name, value) in optional {
                if let Some(value) = value {
                    write!(text, " {name}={value}").unwrap();
                }
            }
            text.push('\n');
        }
    }
    for event in &applied.events {
        let line = match event {
            Event::TopologyChanged { cluster, version } => format!("topology {cluster} {version}"),
            Event::ClusterDeleted { cluster } => format!("deleted {cluster}"),
            Event::PlanChanged { cluster, plan, state } => format!("plan {cluster}/{plan} {state}"),
        };
        writeln!(text, "  {line}").unwrap();
    }
    if let Some(record) = &applied.audit {
        let subject = record.subject.as_ref().map_or_else(String::new, |subject| format!(" {subject}"));
        writeln!(text, "  #{} {}{subject}: {}", record.seq, record.action, record.summary()).unwrap();
    }
    without_digests(&text)
}

/// Masks digests, which are tested elsewhere and would clutter diffs.
fn without_digests(text: &str) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some(start) = rest.find("sha256:") {
        let digits = rest[start + 7..].bytes().take_while(u8::is_ascii_hexdigit).count();
        shown.push_str(&rest[..start + 7]);
        shown.push_str(if digits == 64 { "…" } else { &rest[start + 7..start + 7 + digits] });
        rest = &rest[start + 7 + digits..];
    }
    shown + rest
}

fn show(cluster: &Cluster) -> String {
    let mut text = format!("{} {} revision {}\n", cluster.name, cluster.version(), cluster.revision);
    for shard in cluster.shards.values() {
        let (value, revision) = (&shard.value, shard.revision);
        let draining = if value.state == ShardState::Draining { " draining" } else { "" };
        let nodes: Vec<_> = value
            .nodes()
            .map(|node| {
                let mark = match cluster.nodes[node].value.state {
                    NodeState::Active => "",
                    NodeState::Draining => "(draining)",
                    NodeState::Lost => "(lost)",
                };
                format!("{node}{mark}")
            })
            .collect();
        let ranges: Vec<_> = cluster.table.ranges_of(&value.id).iter().map(ToString::to_string).collect();
        let slots = cluster.table.count_of(&value.id);
        let (nodes, ranges) = (nodes.join(" "), ranges.join(","));
        write!(text, "  {} r{revision}{draining} weight {} [{nodes}] {slots}", value.id, value.weight.get()).unwrap();
        writeln!(text, "{}{ranges}", if slots == 0 { "" } else { ": " }).unwrap();
    }
    let unassigned = cluster.table.unassigned();
    if !unassigned.is_empty() {
        writeln!(text, "  unassigned {unassigned}").unwrap();
    }
    for moving in &cluster.moving {
        writeln!(text, "  moving {} {} -> {} served {:?}", moving.range, moving.from, moving.to, moving.serving)
            .unwrap();
    }
    for release in &cluster.releases {
        let releasing = &release.releasing;
        writeln!(text, "  {} releases {} since {}", releasing.worker, releasing.slots, release.since).unwrap();
    }
    if !cluster.removed.is_empty() {
        let removed: Vec<&str> = cluster.removed.iter().map(slotkeeper_core::domain::NodeId::as_str).collect();
        writeln!(text, "  removed {}", removed.join(" ")).unwrap();
    }
    for node in cluster.unjoined.keys() {
        writeln!(text, "  unjoined {node}").unwrap();
    }
    for maintenance in &cluster.maintenance {
        writeln!(text, "  maintenance of {} {}", maintenance.key.target, maintenance.state.as_str()).unwrap();
    }
    for (plan, record) in &cluster.plans {
        show_plan(&mut text, cluster, plan, record);
    }
    text
}

fn show_plan(text: &mut String, cluster: &Cluster, id: &PlanId, record: &PlanRecord) {
    write!(text, "  plan {id} r{} {}", record.revision, record.state()).unwrap();
    if !record.approvals.is_empty() {
        let names: Vec<_> = record.approvals.iter().map(|approval| approval.by.to_string()).collect();
        write!(text, " approved by {}", names.join(", ")).unwrap();
    }
    if let Some(by) = &record.next {
        write!(text, ", next {by}").unwrap();
    }
    text.push('\n');
    if !record.state().is_final() && record.rollout.is_none() {
        for change in cluster.stale_reasons(record) {
            writeln!(text, "    stale: {change}").unwrap();
        }
    }
    if let Some(rollout) = &record.rollout {
        writeln!(text, "    {}{}", <&str>::from(rollout.direction), progress(rollout)).unwrap();
    }
}

fn progress(rollout: &Rollout) -> String {
    let detail = rollout.cause.as_ref().map(|cause| &cause.message).or(rollout.reason.as_ref());
    let mut text = detail.map_or_else(String::new, |detail| format!(" ({detail})"));
    for (id, progress) in &*rollout.actions {
        let state = match progress.state {
            ActionState::Begun => "begun",
            ActionState::Done => "done",
            ActionState::Stopped => "stopped",
            ActionState::Failed => "failed",
            ActionState::Reverting => "reverting",
            ActionState::Reverted => "reverted",
        };
        write!(text, " {id} {state}").unwrap();
        if progress.attempts > 1 {
            write!(text, "×{}", progress.attempts).unwrap();
        }
        if let Some(error) = &progress.error {
            write!(text, " ({})", error.message).unwrap();
        }
    }
    text
}

/// Runs a script. Returns it with the actual output, and the commands that it has submitted.
fn run_script(script: &str) -> (String, Vec<Command>) {
    let mut runner = ScriptRunner::new();
    let mut actual = String::new();
    for line in script.lines() {
        if let Some(input) = line.strip_prefix("> ") {
            writeln!(actual, "{line}\n{}", runner.execute(input).trim_end()).unwrap();
            // Commands without output add no blank line.
            if actual.ends_with("\n\n") {
                actual.pop();
            }
        } else if line.is_empty() || line.starts_with("# ") {
            writeln!(actual, "{line}").unwrap();
        }
    }
    runner.assert_replay_matches();
    (actual, runner.log)
}

fn list_scripts() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut scripts: Vec<PathBuf> = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    scripts.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    scripts.sort();
    assert!(scripts.len() >= 8, "the scripts are missing");
    scripts
}

/// Returns the file name and the commands of each script.
pub fn list_script_logs() -> Vec<(String, Vec<Command>)> {
    let mut logs = Vec::new();
    for path in list_scripts() {
        let (_, commands) = run_script(&std::fs::read_to_string(&path).unwrap());
        logs.push((path.file_name().unwrap().to_string_lossy().into_owned(), commands));
    }
    logs
}

#[test]
fn scripts_produce_expected_output() {
    let bless = std::env::var_os("SLOTKEEPER_BLESS").is_some();
    for path in list_scripts() {
        let expected = std::fs::read_to_string(&path).unwrap();
        let (actual, _) = run_script(&expected);
        if bless {
            std::fs::write(&path, &actual).unwrap();
        }
        let difference = actual.lines().zip(expected.lines()).position(|(now, then)| now != then);
        assert!(
            bless || actual == expected,
            "{} line {}: output differs; review it and run `make bless`\n{actual}",
            path.display(),
            difference.map_or(0, |line| line + 1)
        );
    }
}

/// Adds the paths of the numbers in `value` that exceed `limit`, with the last two field names of each.
fn find_large_numbers(value: &Value, path: (&str, &str), limit: u64, found: &mut BTreeSet<String>) {
    match value {
        Value::Number(number) if number.as_u64() > Some(limit) => _ = found.insert(format!("{}.{}", path.0, path.1)),
        Value::Array(items) => items.iter().for_each(|item| find_large_numbers(item, path, limit, found)),
        Value::Object(fields) => {
            for (name, field) in fields {
                // The keys of a map are no field names.
                let is_map = MAPS.contains(&path.1) && path.0 != path.1;
                let next = if is_map { (path.1, path.1) } else { (path.1, name.as_str()) };
                find_large_numbers(field, next, limit, found);
            }
        }
        _ => {}
    }
}

const MAPS: [&str; 4] = ["clusters", "entries", "tokens", "actions"];

/// Runs every script with a clock that is centuries ahead, and corrects it after each command. A new stored time fails
/// this test until `set_time_back` corrects it, or it is listed here.
#[test]
fn corrected_clock_leaves_no_deadline_in_the_future() {
    const AHEAD_SECONDS: u64 = 10_000 * 7 * 86_400;
    let (mut before, mut after) = (BTreeSet::new(), BTreeSet::new());
    for path in list_scripts() {
        let mut runner = ScriptRunner { seconds: START_SECONDS + AHEAD_SECONDS, ..ScriptRunner::default() };
        for line in std::fs::read_to_string(path).unwrap().lines().filter_map(|line| line.strip_prefix("> ")) {
            runner.execute(line);
            let mut state = runner.state.clone();
            find_large_numbers(&json!(state), ("", ""), AHEAD_SECONDS * 500, &mut before);
            let correction = command(&state, "set-time version=18", Instant(START_SECONDS * 1000));
            state.apply(&correction).outcome.unwrap();
            find_large_numbers(&json!(state), ("", ""), AHEAD_SECONDS * 500, &mut after);
        }
    }
    // No rule reads these.
    assert_eq!(
        Vec::from_iter(&after),
        ["approvals.at", "clusters.created_at", "ended.at", "entries.at", "tokens.created_at"]
    );
    for time in ["actions.since", "plan.expires_at", "maintenance.due_at", "overlaps.until", "lease_delays.since"] {
        assert!(before.contains(time), "no script stores {time}: {before:?}");
    }
}
