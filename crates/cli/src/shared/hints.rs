//! Formats hints from the controller so that the commands in them can be pasted into a shell.

use std::fmt;
use std::sync::{Arc, LazyLock};

use clap::Subcommand as _;
use slotkeeper_core::wire::CauseView;

use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::escape;

static PROGRAM: LazyLock<clap::Command> =
    LazyLock::new(|| crate::Command::augment_subcommands(clap::Command::new("slotkeeper")));

/// The commands and settings that need a controller group, and what takes their place. The first match counts.
const LOCAL_ADVICE: &[(&str, &str)] = &[
    ("plan create --repair", "APPLY --repair"),
    ("plan create", "APPLY"),
    ("`plan refresh`, or start the plan again if it is approved", "this command again"),
    ("`plan refresh PLAN`", "your `apply` command again"),
    ("`plan refresh`", "your `apply` command again"),
    ("`maintenance end`", "`slotkeeper maintenance endFLAGS`"),
    ("rollout resume", "APPLY"),
    ("rollout abort", "APPLY --abort"),
    ("rollout rollback", "APPLY --rollback"),
    ("node drain --lost", "APPLY --lost --drain"),
    ("node drain", "APPLY --drain"),
    ("node remove", "APPLY --drain"),
    ("node add ADDRESS --replica-of SHARD", "APPLY --add ADDRESS,replica-of=ADDRESS"),
    ("node add", "APPLY --add"),
    ("node undrain", "APPLY"),
    ("cluster import --replace --seed HOST:PORT", "APPLY"),
    ("cluster import --replace", "APPLY"),
    ("cluster import --seed", "slotkeeper apply --seed"),
    ("`slotkeeper check`", "`slotkeeper checkFLAGS`"),
    ("`check`", "`slotkeeper checkFLAGS`"),
    ("set tls in [redis]", "pass --tls"),
    ("set tls.ca", "pass --cacert"),
    ("set tls.cert and tls.key", "pass --cert and --key"),
    ("tls.cert and tls.key", "--cert and --key"),
    ("remove tls from [redis]", "omit --tls"),
    ("the credentials in [redis]", "REDISCLI_AUTH and --user"),
];

/// Joins a rollout's `reason` (given by the operator) and its `cause` (what blocks or delays it) into one line, with
/// control characters escaped. Returns `None` if neither is set.
#[must_use]
pub fn reason_and_cause(reason: Option<&str>, cause: Option<&CauseView>) -> Option<String> {
    let parts: Vec<String> = reason.map(str::to_owned).into_iter().chain(cause.map(ToString::to_string)).collect();
    (!parts.is_empty()).then(|| escape(&parts.join("; ")))
}

/// Formats a hint as an indented line. Returns an empty string for `None`.
#[must_use]
pub fn line(hint: Option<&str>, settings: &Settings) -> String {
    let Some(hint) = hint.filter(|hint| !hint.is_empty()) else { return String::new() };
    let is_local = settings.seed_flags.is_some();
    let hint = if is_local { adapt(hint, settings) } else { qualify_commands(hint, &settings.global_flags()) };
    format!("      hint: {}\n", escape(&hint))
}

/// Rewrites the controller's advice for a user who has no controller group. Returns `text` itself for other users.
#[must_use]
pub fn adapt(text: &str, settings: &Settings) -> String {
    let Some(flags) = &settings.seed_flags else { return text.to_owned() };
    let mut adapted = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        if let Some((advice, local)) = LOCAL_ADVICE.iter().find(|(advice, _)| rest.starts_with(advice)) {
            adapted += &local.replace("APPLY", "slotkeeper applyFLAGS").replace("FLAGS", flags);
            rest = &rest[advice.len()..];
        } else {
            adapted.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    adapted
}

/// Applies [`adapt`] to an error's message.
#[must_use]
pub fn adapt_error(error: CliError, settings: &Settings) -> CliError {
    match error {
        CliError::Exit(exit, message) => CliError::Exit(exit, adapt(&message, settings)),
        CliError::ClosedPipe => CliError::ClosedPipe,
    }
}

/// Terminal output that consists of ordinary text and hints (advice on how to fix a problem). Hints contain commands
/// that operators paste into a shell, so rendering never wraps a hint or abbreviates the IDs in it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report(Vec<Part>);

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    Hint(String),
}

impl Report {
    /// Creates a report of one line and its hint.
    #[must_use]
    pub fn entry(text: &str, hint: Option<&str>, settings: &Settings) -> Self {
        Self(vec![Part::Text(format!("{text}\n")), Part::Hint(line(hint, settings))])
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

    /// Returns the report as one string. Shows the IDs outside hints as [`Settings::describe`] does.
    #[must_use]
    pub fn render(&self, settings: &Settings) -> String {
        self.render_with(settings, str::to_owned)
    }

    /// Like [`Self::render`], and applies `layout` to the text between hints.
    #[must_use]
    pub fn render_with(&self, settings: &Settings, layout: impl Fn(&str) -> String) -> String {
        let texts = self.0.iter().map(|(Part::Text(text) | Part::Hint(text))| text.as_str());
        let ids = settings.output.names(texts, Arc::clone(&settings.addresses));
        let parts = self.0.iter().map(|part| match part {
            Part::Text(text) => layout(&ids.shorten(text)),
            Part::Hint(hint) => hint.clone(),
        });
        parts.collect()
    }
}

impl fmt::Write for Report {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push_str(text);
        Ok(())
    }
}

/// Prefixes each CLI command in `hint` with the program name and the global flags. A one-word command such as `check`
/// is also an English word, so it counts only at the start of a code span, with or without the program name.
fn qualify_commands(hint: &str, global_flags: &str) -> String {
    let words: Vec<&str> = hint.split(' ').collect();
    let name =
        |index: usize| words.get(index).map_or("", |word| word.trim_matches(|c: char| !c.is_ascii_alphanumeric()));
    let qualify = |(index, word): (usize, &&str)| {
        let rest = word.trim_start_matches(['(', '`']);
        let before = &word[..word.len() - rest.len()];
        let is_command = match PROGRAM.find_subcommand(rest) {
            Some(group) if group.has_subcommands() => group.find_subcommand(name(index + 1)).is_some(),
            _ => before.ends_with('`') && PROGRAM.find_subcommand(name(index)).is_some_and(|c| !c.has_subcommands()),
        };
        if word.ends_with("`slotkeeper") {
            format!("{word}{global_flags}")
        } else if is_command && words[..index].last().is_none_or(|last| !last.ends_with("`slotkeeper")) {
            format!("{before}slotkeeper{global_flags} {rest}")
        } else {
            (*word).to_owned()
        }
    };
    words.iter().enumerate().map(qualify).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::GlobalArgs;

    #[test]
    fn ids_are_abbreviated_except_in_hints() {
        let (settings, id) = (Settings::resolve_offline(&GlobalArgs::default()).unwrap(), "ab".repeat(20));
        let report = Report::entry(&format!("hint: {id}"), Some(&id), &settings);
        assert_eq!(report.render(&settings), format!("hint: abababab\n      hint: {id}\n"));
    }

    #[test]
    fn advice_without_a_group_names_apply() {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let hint = "run `rollout abort`, then `node drain --lost h:2` — or `check`";
        assert_eq!(adapt(hint, &settings), hint);
        settings.seed_flags = Some(" --seed h:1".to_owned());
        let expected = "run `slotkeeper apply --seed h:1 --abort`, then `slotkeeper apply --seed h:1 --lost --drain h:2` \
                        — or `slotkeeper check --seed h:1`";
        assert_eq!(adapt(hint, &settings), expected);
    }

    #[test]
    fn only_cli_commands_get_the_global_flags() {
        let hint = "redis-cli --cluster check h:1 (`check`), check it, then rollout resume; \
                    or keep the cluster as it is: rollout abort";
        assert_eq!(
            qualify_commands("CLUSTER RESET it, then run `rollout resume`", ""),
            "CLUSTER RESET it, then run `slotkeeper rollout resume`"
        );
        assert_eq!(
            qualify_commands("run `slotkeeper check` or `slotkeeper plan create`", " --cluster b"),
            "run `slotkeeper --cluster b check` or `slotkeeper --cluster b plan create`"
        );
        assert_eq!(
            qualify_commands(hint, " --cluster b"),
            "redis-cli --cluster check h:1 (`slotkeeper --cluster b check`), check it, then \
             slotkeeper --cluster b rollout resume; \
             or keep the cluster as it is: slotkeeper --cluster b rollout abort"
        );
    }
}
