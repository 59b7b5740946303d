//! What to do, as it is typed here: the commands in a controller's advice reach the cluster that it is about.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use clap::Subcommand as _;

use super::output::escape;
use super::settings::Settings;
use crate::wire::CauseView;

/// Every command of two words, such as `rollout resume`.
static COMMANDS: LazyLock<BTreeSet<(String, String)>> = LazyLock::new(|| {
    let program = super::Command::augment_subcommands(clap::Command::new("slotkeeper"));
    let groups = program.get_subcommands();
    let pairs = groups.flat_map(|group| group.get_subcommands().map(|verb| (group.get_name(), verb.get_name())));
    pairs.map(|(group, verb)| (group.to_owned(), verb.to_owned())).collect()
});

/// Joins the operator's reason and the cause of a rollout into one escaped line, if either is set.
#[must_use]
pub fn reason_and_cause(reason: Option<&str>, cause: Option<&CauseView>) -> Option<String> {
    let parts: Vec<String> = reason.map(str::to_owned).into_iter().chain(cause.map(ToString::to_string)).collect();
    (!parts.is_empty()).then(|| escape(&parts.join("; ")))
}

/// What to do, on a line of its own; empty where nobody says.
#[must_use]
pub fn line(advice: Option<&str>, settings: &Settings) -> String {
    advice.map_or_else(String::new, |advice| format!("      do: {}\n", escape(&typed(advice, &settings.globals()))))
}

/// The advice with its commands as they are typed.
fn typed(advice: &str, globals: &str) -> String {
    let words: Vec<&str> = advice.split(' ').collect();
    let is_command = |at: usize| {
        let group = words[at].trim_start_matches('(');
        let verb = words.get(at + 1).map_or("", |verb| verb.trim_end_matches(|c: char| !c.is_ascii_alphanumeric()));
        COMMANDS.contains(&(group.to_owned(), verb.to_owned()))
    };
    let word = |(at, word): (usize, &&str)| {
        let rest = word.trim_start_matches('(');
        let before = &word[..word.len() - rest.len()];
        if is_command(at) { format!("{before}slotkeeper{globals} {rest}") } else { (*word).to_owned() }
    };
    words.iter().enumerate().map(word).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::typed;

    #[test]
    fn commands_in_advice_name_the_cluster_and_nothing_else_does() {
        let advice = "redis-cli --cluster check h:1 (cluster check), then rollout resume; or keep the cluster as it is: rollout abort";
        assert_eq!(
            typed("CLUSTER RESET it, then rollout resume", ""),
            "CLUSTER RESET it, then slotkeeper rollout resume"
        );
        assert_eq!(
            typed(advice, " --cluster b"),
            "redis-cli --cluster check h:1 (slotkeeper --cluster b cluster check), then slotkeeper --cluster b rollout resume; \
             or keep the cluster as it is: slotkeeper --cluster b rollout abort"
        );
    }
}
