//! Turns the steps of advice into the commands of a shell or the buttons of the console.

use slotkeeper_core::domain::{Advice, AdvicePart, NextStep};

use crate::html::text::{Markup, code_spans, escape};

/// The labels of the cluster page's buttons.
pub(crate) const REPAIR_LABEL: &str = "Propose repair";
pub(crate) const DISCARD_LABEL: &str = "Propose discarding stray keys";
pub(crate) const GIVE_UP_LABEL: &str = "Propose giving up lost nodes";

/// How a CLI user reaches the cluster. Each variant has the flags that select the cluster, each after a space.
#[derive(Clone, Copy, Debug)]
pub enum Shell<'a> {
    /// Through a controller in the command's own process.
    /// The second flags state the request, which a run that continues the rollout must repeat.
    Seed(&'a str, &'a str),
    /// Through a controller group.
    Group(&'a str),
}

impl Shell<'_> {
    /// Renders `advice` with complete commands in backticks.
    #[must_use]
    pub fn render(self, advice: &Advice) -> String {
        let parts = advice.parts().iter().map(|part| match (part, self) {
            (AdvicePart::GroupText(_), Self::Seed(..)) => String::new(),
            (AdvicePart::Text(text) | AdvicePart::GroupText(text), _) => text.clone(),
            (AdvicePart::Step(step), Self::Seed(flags, request)) => render_for_seed(step, flags, request),
            (AdvicePart::Step(step), Self::Group(flags)) => format!("run `slotkeeper{flags} {}`", step.arguments()),
        });
        parts.collect()
    }
}

fn render_for_seed(step: &NextStep, flags: &str, request: &str) -> String {
    let apply = |options: &str| format!("run `slotkeeper apply{flags}{options}`");
    match step {
        NextStep::Check => format!("run `slotkeeper check{flags}`"),
        NextStep::Repair | NextStep::DiscardStrayKeys | NextStep::GiveUp { .. } | NextStep::TakeBack { .. } => {
            apply(&step.flags())
        }
        NextStep::Resume { .. } => apply(&format!("{request}{}", step.flags())),
        // Every run reads the servers anew.
        NextStep::Import { .. } => apply(" --repair"),
        NextStep::Remove { node } => apply(&format!(" --drain {node}")),
        NextStep::Abort => apply(" --abort"),
        NextStep::Undrain { .. } => "run your apply command again without --lost".to_owned(),
        NextStep::SetAddress { to, .. } => apply(&format!(" --repair --add {to}")),
        NextStep::ShowRollout => "read the other errors of the rollout".to_owned(),
        NextStep::ProposeRest { .. } => "run your apply command again".to_owned(),
    }
}

/// Renders `advice` for the console. A step that has no button or page is shown as a command.
pub(crate) fn hint(advice: &Advice) -> Markup {
    let parts = advice.parts().iter().map(|part| match part {
        AdvicePart::Text(text) | AdvicePart::GroupText(text) => code_spans(text).0,
        AdvicePart::Step(step) => render_for_console(step),
    });
    Markup(parts.collect())
}

fn render_for_console(step: &NextStep) -> String {
    let choose = |label: &str| format!("choose <b>{label}</b>");
    match step {
        NextStep::Check => "open the cluster page".to_owned(),
        NextStep::Repair => choose(REPAIR_LABEL),
        NextStep::DiscardStrayKeys => choose(DISCARD_LABEL),
        NextStep::GiveUp { .. } => choose(GIVE_UP_LABEL),
        NextStep::Remove { node } => format!("{} on the page of {}", choose("Remove node"), escape(node)),
        NextStep::ShowRollout => "open the plan's page".to_owned(),
        NextStep::Resume { ack: None } => choose("Resume"),
        NextStep::Resume { ack: Some(ack) } => {
            format!("{} and acknowledge <code>{}</code>", choose("Resume"), escape(ack))
        }
        NextStep::Abort => choose("Abort"),
        NextStep::ProposeRest { .. } => format!("{} on the plan's page", choose("Propose the rest")),
        NextStep::TakeBack { .. }
        | NextStep::Import { .. }
        | NextStep::Undrain { .. }
        | NextStep::SetAddress { .. } => {
            format!("run <code>{}</code>", escape(step.arguments()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_surface_has_its_own_words() {
        let advice = NextStep::Abort.then(NextStep::Repair).and_for_group("; or set x");
        assert_eq!(
            Shell::Seed(" --seed h:1", "").render(&advice),
            "run `slotkeeper apply --seed h:1 --abort`, then run `slotkeeper apply --seed h:1 --repair`"
        );
        assert_eq!(
            Shell::Group(" --cluster b").render(&advice),
            "run `slotkeeper --cluster b rollout abort`, then run `slotkeeper --cluster b plan create --repair`; \
             or set x"
        );
        assert_eq!(hint(&advice).0, "choose <b>Abort</b>, then choose <b>Propose repair</b>; or set x");
    }

    #[test]
    fn prose_is_escaped_and_never_rewritten() {
        let advice = Advice::from("<i> run `rollout abort <b>`");
        assert_eq!(hint(&advice).0, "&#60;i&#62; run <code>rollout abort &#60;b&#62;</code>");
        assert_eq!(Shell::Seed(" --seed h:1", "").render(&advice), "<i> run `rollout abort <b>`");
    }
}
