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
    if settings.yes {
        return Ok(());
    }
    require_interactive(settings)?;
    let mut stderr = io::stderr().lock();
    let _ = write!(stderr, "{} [y/N] ", escape(&settings.describe(question)));
    let _ = stderr.flush();
    let mut response = String::new();
    io::stdin().lock().read_line(&mut response)?;
    if matches!(response.trim(), "y" | "Y" | "yes" | "Yes") {
        Ok(())
    } else {
        Err(CliError::Exit(Exit::Declined, "cancelled; nothing was changed".to_owned()))
    }
}
