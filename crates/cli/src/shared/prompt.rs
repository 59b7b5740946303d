//! Confirmation prompts for destructive commands.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::escape;

/// Fails unless stdin is a terminal or `--yes` is set. Commands call this before sending any request.
pub fn require_interactive(settings: &Settings) -> Result<(), CliError> {
    if settings.yes || io::stdin().is_terminal() {
        return Ok(());
    }
    Err(CliError::Exit(Exit::Declined, "confirmation required; pass --yes in non-interactive mode".to_owned()))
}

/// Prompts for confirmation unless `--yes` is set.
pub fn confirm(settings: &Settings, question: &str) -> Result<(), CliError> {
    if settings.yes || matches!(ask(settings, &format!("{question} [y/N]"))?.as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(cancelled())
}

/// Prompts for one of `options`, by its name or its first letter. `--yes` selects the first.
pub fn choose<T: Copy>(settings: &Settings, question: &str, options: &[(&str, T)]) -> Result<T, CliError> {
    if settings.yes {
        return Ok(options[0].1);
    }
    let letters: Vec<&str> = options.iter().map(|(name, _)| &name[..1]).collect();
    let answer = ask(settings, &format!("{question} [{}]", letters.join("/")))?;
    let is_chosen = |name: &str| answer == name[..1] || answer.replace(' ', "") == name.replace(' ', "");
    options.iter().find(|(name, _)| is_chosen(name)).map(|(_, value)| *value).ok_or_else(cancelled)
}

/// Returns the user's answer in lower case.
fn ask(settings: &Settings, prompt: &str) -> Result<String, CliError> {
    require_interactive(settings)?;
    let _ = write!(io::stderr(), "{} ", escape(&settings.describe(prompt)));
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim().to_lowercase())
}

fn cancelled() -> CliError {
    CliError::Exit(Exit::Declined, "cancelled; nothing was changed".to_owned())
}
