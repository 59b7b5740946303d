//! Turns a remedy into text for the CLI or the web console.
//!
//! A remedy is a sentence of `Phrase`s. Some are plain text, and some are steps, such as "repair the cluster". The same
//! step becomes `slotkeeper plan create --repair` for a user of a controller group, `slotkeeper apply --repair` for one
//! who works with `--seed` and no group, and the name of a button in the web console.

use slotkeeper_core::domain::{Phrase, Remedy, RemedyStep};

use crate::html::text::{Markup, code_spans, escape};

/// The labels of the buttons on the console's cluster page. Each proposes a repair plan. The second also deletes the
/// keys that nodes hold in slots they do not own, and the third treats dead nodes as gone for good.
pub(crate) const REPAIR_LABEL: &str = "Propose repair";
pub(crate) const DISCARD_LABEL: &str = "Propose discarding stray keys";
pub(crate) const GIVE_UP_LABEL: &str = "Propose giving up lost nodes";

/// How a CLI user reaches the cluster. The strings are flags to insert into suggested commands, each after a space.
#[derive(Clone, Copy, Debug)]
pub enum Shell<'a> {
    /// Directly, with a temporary controller in the command's own process.
    Seed {
        /// Selects the cluster, such as ` --seed 10.0.0.1:6379`.
        flags: &'a str,
        /// What the user has asked for, such as ` --drain 10.0.0.2:6379`. To continue an interrupted `apply`, the user
        /// must repeat it.
        request: &'a str,
    },
    /// Through a group. The string selects the cluster, such as ` --cluster shop`.
    Group(&'a str),
}

impl Shell<'_> {
    /// Renders `remedy` with complete commands in backticks.
    #[must_use]
    pub fn render(self, remedy: &Remedy) -> String {
        // `GroupText` mentions a setting that only a controller group has, so users of `--seed` do not see it.
        // `ShellText` mentions the running command, so only the CLI shows it. `step.arguments()` returns a subcommand
        // with its flags, such as `plan create --repair`.
        let parts = remedy.phrases().into_iter().map(|phrase| match (phrase, self) {
            (Phrase::GroupText(_) | Phrase::GroupCommand(_), Self::Seed { .. }) => String::new(),
            (Phrase::Text(text) | Phrase::GroupText(text), _) => text,
            (Phrase::ShellText(text), _) => text.to_owned(),
            (Phrase::Request(request), Self::Seed { flags, .. }) => format!(" (`slotkeeper apply{flags}{request}`)"),
            (Phrase::Request(request), Self::Group(flags)) => format!(" (`slotkeeper{flags} plan create{request}`)"),
            (Phrase::GroupCommand(arguments), Self::Group(flags)) => format!(" (`slotkeeper{flags} {arguments}`)"),
            (Phrase::Step(step), Self::Seed { flags, request }) => render_for_seed(&step, flags, request),
            (Phrase::Step(step), Self::Group(flags)) => format!("run `slotkeeper{flags} {}`", step.arguments()),
        });
        parts.collect()
    }
}

/// Returns the text of `step` for a user without a controller group, who does nearly everything with `apply`. `flags`
/// and `request` are the fields of `Shell::Seed`. `step.flags()` has the step's own flags, such as ` --repair`.
fn render_for_seed(step: &RemedyStep, flags: &str, request: &str) -> String {
    let apply = |options: &str| format!("run `slotkeeper apply{flags}{options}`");
    match step {
        RemedyStep::Check => format!("run `slotkeeper check{flags}`"),
        RemedyStep::Rebalance
        | RemedyStep::RebalanceMemory
        | RemedyStep::Replace { .. }
        | RemedyStep::AddReplicas { .. }
        | RemedyStep::BalancePrimaries
        | RemedyStep::Repair
        | RemedyStep::DiscardStrayKeys
        | RemedyStep::GiveUp { .. }
        | RemedyStep::TakeBack { .. } => apply(&step.flags()),
        RemedyStep::Resume { .. } => apply(&format!("{request}{}", step.flags())),
        // The step asks to read the topology from the servers again. Every `apply --seed` does that anyway, so only the
        // repair remains.
        RemedyStep::Import { .. } => apply(" --repair"),
        RemedyStep::Remove { node } => apply(&format!(" --drain {node}")),
        RemedyStep::Abort => apply(" --abort"),
        // The step asks to use a node again that the user has declared permanently dead with `--lost`.
        RemedyStep::Undrain { .. } => "run your apply command again without --lost".to_owned(),
        RemedyStep::SetAddress { to, .. } => apply(&format!(" --repair --add {to}")),
        RemedyStep::ShowRollout => "read the other errors of the rollout".to_owned(),
        // The step asks for a new plan with the work that an aborted plan has left undone.
        RemedyStep::ProposeRest { .. } => "run your apply command again".to_owned(),
    }
}

/// Renders `remedy` for the console. A step that has no button or page is described in words.
pub(crate) fn hint(remedy: &Remedy) -> Markup {
    let parts = remedy.phrases().into_iter().map(|phrase| match phrase {
        Phrase::Text(text) | Phrase::GroupText(text) => code_spans(&text).0,
        Phrase::ShellText(_) | Phrase::Request(_) | Phrase::GroupCommand(_) => String::new(),
        Phrase::Step(step) => render_for_console(&step),
    });
    Markup(parts.collect())
}

/// Returns the HTML that names the button or the page for `step`.
fn render_for_console(step: &RemedyStep) -> String {
    let choose = |label: &str| format!("choose <b>{label}</b>");
    match step {
        RemedyStep::Check => "open the cluster page".to_owned(),
        RemedyStep::Repair => choose(REPAIR_LABEL),
        RemedyStep::DiscardStrayKeys => choose(DISCARD_LABEL),
        RemedyStep::GiveUp { .. } => choose(GIVE_UP_LABEL),
        RemedyStep::Remove { node } => format!("{} on the page of {}", choose("Remove node"), escape(node)),
        RemedyStep::ShowRollout => "open the plan's page".to_owned(),
        RemedyStep::Resume { ack: None } => choose("Resume"),
        RemedyStep::Resume { ack: Some(ack) } => {
            format!("{} and acknowledge <code>{}</code>", choose("Resume"), escape(ack))
        }
        RemedyStep::Abort => choose("Abort"),
        RemedyStep::ProposeRest { .. } => format!("{} on the plan's page", choose("Propose the rest")),
        RemedyStep::TakeBack { .. }
        | RemedyStep::Replace { .. }
        | RemedyStep::AddReplicas { .. }
        | RemedyStep::Rebalance
        | RemedyStep::RebalanceMemory
        | RemedyStep::BalancePrimaries
        | RemedyStep::Import { .. }
        | RemedyStep::Undrain { .. }
        | RemedyStep::SetAddress { .. } => code_spans(&step.to_string()).0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_surface_has_its_own_words() {
        let remedy = Remedy::AllowAddress.or(Remedy::AbortAndRepair);
        assert_eq!(
            Shell::Seed { flags: " --seed h:1", request: "" }.render(&remedy),
            "change the node's address; or \
             run `slotkeeper apply --seed h:1 --abort`, then run `slotkeeper apply --seed h:1 --repair`"
        );
        assert_eq!(
            Shell::Group(" --cluster b").render(&remedy),
            "change allow_networks in [redis], or the node's address \
             (`slotkeeper --cluster b node set NODE --host HOST`); or \
             run `slotkeeper --cluster b rollout abort`, then run `slotkeeper --cluster b plan create --repair`"
        );
        let html = hint(&remedy).0;
        assert!(html.starts_with("change allow_networks"), "{html}");
        assert!(html.ends_with("; or choose <b>Abort</b>, then choose <b>Propose repair</b>"), "{html}");
    }

    #[test]
    fn api_and_console_name_no_command() {
        let node: slotkeeper_core::domain::Address = "h:1".parse().unwrap();
        let remedy = Remedy::All(vec![
            Remedy::GiveUp { nodes: vec![node.clone()], may_have_moved: true, may_have_successor: true },
            Remedy::FollowMove { from: node.clone(), to: node.clone() },
            Remedy::AbortAndRemove(node.clone()),
            Remedy::Import(node),
            Remedy::Undrain("n".parse().unwrap()),
            Remedy::AwaitRecoveryBriefly { wait_max_secs: 1 },
            Remedy::CollectKeys,
            Remedy::Rebalance,
            Remedy::BalancePrimaries,
            Remedy::AcceptBigKey,
            Remedy::AcceptRisk(slotkeeper_core::domain::Ack::HiddenKeys),
            Remedy::StartMover,
            Remedy::ReviewRestore,
            Remedy::AbortAndProposeRest,
        ]);
        for text in [remedy.to_string(), hint(&remedy).0] {
            assert!(!text.contains("--") && !text.contains("run ") && !text.contains("slotkeeper"), "{text}");
        }
    }

    #[test]
    fn prose_is_escaped_and_never_rewritten() {
        let remedy = Remedy::Newer("<i> run `rollout abort <b>`".to_owned());
        assert_eq!(hint(&remedy).0, "&#60;i&#62; run <code>rollout abort &#60;b&#62;</code>");
        assert_eq!(Shell::Seed { flags: " --seed h:1", request: "" }.render(&remedy), "<i> run `rollout abort <b>`");
    }
}
