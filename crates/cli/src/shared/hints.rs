//! Formats the `hint:` lines that the CLI prints below a problem to say how to fix it.
//!
//! The controller sends its advice as a [`Remedy`], an enum value without command text. The CLI writes the commands,
//! because their flags depend on how the user has run it:
//!
//! - Normally, the CLI calls a group, and a command needs the flags that select the cluster there.
//! - With `--seed HOST:PORT`, the CLI runs a local controller. A command then has to repeat `--seed`.
//!
//! The commands must work when pasted into a shell, so [`HintedText`] keeps hints apart from the text that is wrapped
//! and abbreviated.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use slotkeeper_core::domain::Remedy;
use slotkeeper_core::wire::{CauseView, Problem, RemedyView};
use slotkeeper_render::remedy::Shell;

use crate::settings::Settings;
use crate::term::output::escape;

/// Explains in one line why a rollout has stopped. `reason` is the text that an operator gave, for example with a
/// pause. `cause` is the obstacle that the controller has found, such as an unreachable node. Escapes control
/// characters. Returns `None` if neither is set.
#[must_use]
pub fn reason_and_cause(reason: Option<&str>, cause: Option<&CauseView>) -> Option<HintedText> {
    let cause = cause.map(|cause| escape(&cause.to_string()));
    let parts = match (reason.map(escape), cause) {
        (None, None) => return None,
        (Some(reason), None) => vec![Part::Quote(reason)],
        (None, Some(cause)) => vec![Part::Text(cause)],
        (Some(reason), Some(cause)) => vec![Part::Quote(reason), Part::Text(format!("; {cause}"))],
    };
    Some(HintedText(parts))
}

/// Formats a remedy as an indented hint. Returns an empty string for `None`.
#[must_use]
pub fn line(remedy: Option<Remedy>, settings: &Settings) -> String {
    remedy.map(|remedy| format!("      hint: {}\n", escape(&render(&remedy, settings)))).unwrap_or_default()
}

/// Formats what the notes or warnings of a response advise, one hint per line.
#[must_use]
pub fn lines(remedies: &[RemedyView], settings: &Settings) -> String {
    let mut text = String::new();
    for view in remedies {
        let remedy = view.data.clone().unwrap_or_else(|| Remedy::Newer(view.hint.clone()));
        let _ = writeln!(text, "hint: {}", escape(&render(&remedy, settings)));
    }
    text
}

/// Returns the text of a hint, with commands that carry the flags of the present invocation.
pub fn render(remedy: &Remedy, settings: &Settings) -> String {
    let global_flags = settings.global_flags();
    let shell = match &settings.seed_flags {
        Some(seed_flags) => Shell::Seed { flags: seed_flags, request: &settings.request_flags },
        None => Shell::Group(&global_flags),
    };
    shell.render(remedy)
}

/// Returns what to type after `slotkeeper` when the API has refused a request with `problem`.
pub fn after_refusal(problem: &Problem) -> Option<String> {
    let plan = problem.next.as_ref().or(problem.plan.as_ref());
    match problem.code.as_str() {
        // The plan's page ends with the command that fits its state, its checks and its digest.
        "acknowledgement-missing"
        | "checks-failed"
        | "digest-mismatch"
        | "invalid-plan-state"
        | "maintenance-pending" => Some(format!("plan show {}", plan?)),
        "plan-stale" => Some(format!("plan refresh {}", plan.map_or("PLAN", String::as_str))),
        "rollout-active" => Some(format!("rollout watch {}    # then repeat this command", plan?)),
        "in-use" => Some("plan create --drain NODE    # its plan first moves what depends on the node".to_owned()),
        "maintenance-refused" => Some("check".to_owned()),
        "last-admin-token" => Some("token create NAME --role admin".to_owned()),
        "invalid-argument" if problem.field.as_deref() == Some("limits.pace") => {
            Some("cluster set --pace PACE    # unless the driver is none".to_owned())
        }
        "forbidden" => Some("whoami    # shows your roles".to_owned()),
        _ => None,
    }
}

/// Terminal output that consists of ordinary text and hints. Hints contain commands that operators paste into a shell,
/// so rendering never wraps a hint or abbreviates the IDs in it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HintedText(Vec<Part>);

/// A piece of a `HintedText`.
#[derive(Debug, PartialEq, Eq)]
enum Part {
    /// The project's own words. Their IDs are shortened, and their lines wrapped.
    Text(String),
    /// A user's words, in which `node-2` can mean something else. They are only wrapped.
    Quote(String),
    Hint(String),
}

impl HintedText {
    /// Creates a report of one line and its hint.
    #[must_use]
    pub fn entry(text: &str, remedy: Option<Remedy>, settings: &Settings) -> Self {
        let mut entry = Self::default();
        entry.push_str(text);
        entry.with_hint(remedy, settings)
    }

    /// Ends the line, and adds its hint.
    #[must_use]
    pub fn with_hint(mut self, remedy: Option<Remedy>, settings: &Settings) -> Self {
        self.push_str("\n");
        self.0.push(Part::Hint(line(remedy, settings)));
        self
    }

    pub fn push_str(&mut self, text: &str) {
        match self.0.last_mut() {
            Some(Part::Text(last)) => last.push_str(text),
            _ => self.0.push(Part::Text(text.to_owned())),
        }
    }

    pub fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Returns the report as one string. Outside hints, a 40-digit Redis node ID becomes the address of the node if
    /// that is known, and otherwise a short prefix. `-o wide` keeps IDs in full.
    #[must_use]
    pub fn render(&self, settings: &Settings) -> String {
        self.render_with(settings, str::to_owned)
    }

    /// Like [`Self::render`], and applies `layout`, such as line wrapping, to the text between hints.
    #[must_use]
    pub fn render_with(&self, settings: &Settings, layout: impl Fn(&str) -> String) -> String {
        // All parts take part in the choice of the prefix length, so that no two abbreviated IDs look alike.
        let texts = self.0.iter().map(|(Part::Text(text) | Part::Quote(text) | Part::Hint(text))| text.as_str());
        let ids = settings.output.names(texts, Arc::clone(&settings.addresses));
        let (mut rendered, mut prose) = (String::new(), String::new());
        for part in &self.0 {
            match part {
                Part::Text(text) => prose += &ids.shorten(text),
                Part::Quote(text) => prose += text,
                Part::Hint(hint) => rendered.extend([&layout(&std::mem::take(&mut prose)), hint.as_str()]),
            }
        }
        if !prose.is_empty() {
            rendered += &layout(&prose);
        }
        rendered
    }
}

impl fmt::Write for HintedText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push_str(text);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Subcommand as _};
    use serde_json::{from_value, json};
    use slotkeeper_client::ClientError;
    use slotkeeper_core::domain::{Ack, Address, Condition, LimitKind, RolloutDirection, Slot};
    use slotkeeper_core::wire::{AdoptRequest, FindingView, NodePatch, PlanRequest, SteerRequest};

    use super::*;
    use crate::error::CliError;
    use crate::settings::GlobalArgs;

    #[test]
    fn ids_are_abbreviated_except_in_hints() {
        let (settings, id) = (Settings::resolve_offline(&GlobalArgs::default()).unwrap(), "ab".repeat(20));
        let report = HintedText::entry(&format!("hint: {id}"), Some(Remedy::Newer(id.clone())), &settings);
        assert_eq!(report.render(&settings), format!("hint: abababab\n      hint: {id}\n"));
    }

    #[test]
    fn reason_of_a_user_keeps_what_looks_like_an_id() {
        let nodes = [("node-2".parse().unwrap(), "h:1".parse().unwrap())].into();
        let addresses = slotkeeper_render::addresses::Addresses::of_ids(&nodes, &[].into());
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap().with_addresses(addresses);
        let reason = format!("node-2 gets commit {}", "ab".repeat(20));
        let cause = from_value(json!({"code": "action-warning", "message": "node-2 is slow"})).unwrap();
        let text = reason_and_cause(Some(&reason), Some(&cause)).unwrap();
        assert_eq!(text.render(&settings), format!("{reason}; h:1 is slow"));
    }

    /// Returns the remedies that have steps, each with its number of choices.
    fn remedies() -> Vec<(Remedy, usize)> {
        let address = |text: &str| text.parse::<Address>().unwrap();
        let unknown = address(&format!("{}.invalid:1", "ab".repeat(20)));
        vec![
            (Remedy::Repair, 1),
            (Remedy::Cover, 1),
            (Remedy::Rebalance, 1),
            (Remedy::BalancePrimaries, 1),
            (Remedy::CollectKeys, 2),
            (Remedy::Forget, 1),
            (
                Remedy::GiveUp { nodes: vec![address("h:2"), unknown], may_have_moved: true, may_have_successor: true },
                1,
            ),
            (Remedy::Import(address("h:2")), 1),
            (Remedy::Remove(vec![address("h:2"), address("h:3")]), 1),
            (Remedy::Treat(Condition::WrongIdentity), 0),
            (Remedy::ReachCluster, 0),
            (Remedy::FollowMove { from: address("h:2"), to: address("[::1]:3") }, 1),
        ]
    }

    #[test]
    fn every_command_parses_on_its_surface() {
        let program =
            crate::ClientCommand::augment_subcommands(GlobalArgs::augment_args(clap::Command::new("slotkeeper")));
        let for_rollouts = [
            Remedy::Resume,
            Remedy::ReviewLoss { ack: Ack::KeysLost(1), in_flight: None },
            Remedy::InspectMove(Slot::new(5).unwrap()),
            Remedy::Undrain("n".parse().unwrap()),
            Remedy::AbortAndProposeRest,
            Remedy::AbortAndRepeat,
            Remedy::AbortAndReplan,
            Remedy::AcceptRisk(Ack::HiddenKeys),
            Remedy::AllowAddress,
            Remedy::StartMover,
            Remedy::Treat(Condition::OutOfMemory),
            Remedy::AwaitRecovery { limit: LimitKind::Latency, is_unreachable: true },
            Remedy::AwaitRecovery { limit: LimitKind::Memory, is_unreachable: true },
            Remedy::AwaitRecovery { limit: LimitKind::ReplicaLag, is_unreachable: true },
        ];
        for remedy in &for_rollouts {
            assert!(Shell::Group("").render(remedy).contains("`slotkeeper "), "{remedy:?} names no command");
        }
        let all = Remedy::All(remedies().into_iter().map(|(remedy, _)| remedy).chain(for_rollouts).collect());
        let all = all.during(Some((&"p-1".parse().unwrap(), RolloutDirection::Forward)));
        let (seed, group) = (" --seed h:1", " --cluster b");
        for (shell, flags) in
            [(Shell::Seed { flags: seed, request: " --drain h:2" }, seed), (Shell::Group(group), group)]
        {
            let text = shell.render(&all).replace("HOST", "h").replace("PORT", "9");
            let commands: Vec<&str> = text.split('`').skip(1).step_by(2).collect();
            assert!(commands.len() > 20, "{text}");
            for command in commands {
                assert!(command.starts_with("slotkeeper ") && command.contains(flags), "{command}");
                let parsed = program.clone().try_get_matches_from(command.split(' '));
                assert!(parsed.is_ok(), "{command}: {parsed:?}");
            }
        }
    }

    /// Returns what the CLI prints if the API refuses a request about plan `p-1` of cluster `b`.
    fn print_refusal(problem: Problem, seed_flags: Option<&str>) -> String {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        (settings.cluster, settings.seed_flags) = ("b".to_owned(), seed_flags.map(str::to_owned));
        let problem = Problem { plan: Some("p-1".to_owned()), ..problem };
        match crate::api::with_next_command(ClientError::Problem(problem.into()), &settings, |_| None) {
            CliError::Exit(_, message) => message,
            CliError::ClosedPipe => unreachable!(),
        }
    }

    #[test]
    fn remedy_of_a_refusal_names_its_command() {
        let remedy = Some(RemedyView::new(&Remedy::Repair, &"b".parse().unwrap(), None));
        for (seed_flags, command) in [
            (None, "slotkeeper --cluster b plan create --repair"),
            (Some(" --seed h:1"), "slotkeeper apply --seed h:1 --repair"),
        ] {
            let text = print_refusal(Problem { remedy: remedy.clone(), ..Problem::default() }, seed_flags);
            assert!(text.ends_with(&format!("\n  hint: run `{command}`")), "{text}");
        }
    }

    #[test]
    fn advice_of_a_conflict_names_commands_that_parse() {
        use slotkeeper_core::domain::Preparation::*;
        let program =
            crate::ClientCommand::augment_subcommands(GlobalArgs::augment_args(clap::Command::new("slotkeeper")));
        let withdrawal = WithdrawPlan("p-1".parse().unwrap());
        for advice in [
            withdrawal,
            EndMaintenance,
            UndrainNode,
            RemoveNode,
            DrainShard,
            ChangeShard,
            SetDriver,
            ReplaceTable,
            ReplaceMember,
            RevokeToken,
            StartMember,
            RenewCertificates,
            SwitchOver,
            MoveSlots,
            UndoChanges("p-1".parse().unwrap()),
        ] {
            let remedy = Some(RemedyView::without_choices(&advice.after_refusal()));
            let mut text = print_refusal(Problem { remedy, ..Problem::default() }, None);
            for (name, value) in [
                ("HOST:PORT", "h:9"),
                ("NODE", "h:9"),
                ("SHARD", "s"),
                ("SLOTS", "1-9"),
                ("DRIVER", "redis"),
                ("MEMBER", "2"),
                ("TOKEN", "t"),
                ("W`", "1`"),
            ] {
                text = text.replace(name, value);
            }
            let commands: Vec<&str> = text.split('`').skip(1).step_by(2).collect();
            assert!(!commands.is_empty(), "{text}");
            for command in commands {
                let parsed = program.clone().try_get_matches_from(command.split(' '));
                assert!(parsed.is_ok(), "{command}: {parsed:?}");
            }
        }
    }

    #[test]
    fn every_documented_refusal_names_a_command_or_is_exempt() {
        // The remedy is another input, another person or time, or it depends on the command, which then adds it.
        let exempt = "approval-refused self-approval host-refused sign-in-refused sign-in-failed action-refused \
                      already-exists conflict limit-exceeded node-unreachable";
        let program =
            crate::ClientCommand::augment_subcommands(GlobalArgs::augment_args(clap::Command::new("slotkeeper")));
        let mut named = 0;
        for row in include_str!("../../../../docs/reference/errors.md").lines() {
            let cells: Vec<&str> = row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
            let [_, code, "403" | "409", ..] = cells[..] else { continue };
            let text = print_refusal(Problem { code: code.to_owned(), ..Problem::default() }, None);
            let command = text.split_once("\n  next: ").and_then(|(_, next)| next.split('#').next());
            assert_eq!(command.is_none(), exempt.split(' ').any(|name| name == code), "{text}");
            if let Some(command) = command {
                assert!(command.starts_with("slotkeeper --cluster b "), "{command}");
                program.clone().try_get_matches_from(command.split_whitespace()).unwrap();
                named += 1;
            }
        }
        assert_eq!(named, 11);
    }

    #[test]
    fn every_request_is_valid_and_plans_follow_one_abort() {
        let (cluster, plan) = ("b".parse().unwrap(), "p-1".parse().unwrap());
        for (remedy, count) in remedies() {
            for direction in [None, Some(RolloutDirection::Forward), Some(RolloutDirection::Abort)] {
                let view = RemedyView::new(&remedy, &cluster, direction.map(|direction| (&plan, direction)));
                assert_eq!(from_value::<RemedyView>(json!(view)).unwrap(), view);
                assert_eq!(view.choices.len(), count, "{view:?}");
                let needs_abort = direction == Some(RolloutDirection::Forward) && view.kind != "outside";
                assert!(view.choices.iter().all(|choice| choice.requests[0].path.ends_with("/abort") == needs_abort));
                for request in view.choices.iter().flat_map(|choice| &choice.requests) {
                    let body = json!(request.body);
                    match (request.method.as_str(), request.path.strip_prefix("/v1/clusters/b/").unwrap()) {
                        ("POST", "plans") => from_value::<PlanRequest>(body).unwrap().validate().unwrap(),
                        ("POST", "adopt") => from_value::<AdoptRequest>(body).unwrap().validate().unwrap(),
                        ("POST", "plans/p-1/rollout/abort") => drop(from_value::<SteerRequest>(body).unwrap()),
                        ("PATCH", "nodes/h:2") => drop(from_value::<NodePatch>(body).unwrap()),
                        ("POST", "nodes/h:2/drain" | "nodes/h:3/drain") => assert_eq!(body, json!({})),
                        other => panic!("unexpected request {other:?}"),
                    }
                }
            }
        }
    }

    #[test]
    fn remedy_of_a_newer_release_is_shown_by_its_hint() {
        let remedy = json!({"kind": "new", "hint": "start it", "choices": [], "data": {"new": 1}});
        let item = json!({"code": "unreachable", "level": "fail", "message": "down", "remedy": remedy});
        assert_eq!(from_value::<FindingView>(item).unwrap().remedy(), Some(Remedy::Newer("start it".to_owned())));
    }
}
