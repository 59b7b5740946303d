//! Turns an error of the controller's HTTP API into a message and an exit code. A `Problem` is the JSON body of such an
//! error.

use std::fmt::Write as _;

use slotkeeper_client::ClientError;
use slotkeeper_core::wire::Problem;

use crate::error::{CliError, Exit};
use crate::settings::Settings;

/// Maximum length, in characters, of the `detail` field of an API error that also has a `changes` list. If `detail` is
/// longer, the CLI prints the error's shorter `title` field instead.
const DETAIL_MAX: usize = 200;
/// Maximum number of entries printed from an API error's `changes` list.
const CHANGES_MAX: usize = 5;

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        let exit = match &error {
            ClientError::Problem(problem) if problem.code == "node-unreachable" => Exit::Unavailable,
            ClientError::Problem(problem) => exit_for_status(problem.status),
            ClientError::Unreachable { .. } | ClientError::Timeout { .. } => Exit::Unavailable,
            ClientError::Config { .. } => Exit::Invalid,
            ClientError::Protocol { .. } => Exit::Error,
        };
        let message = match &error {
            ClientError::Problem(problem) => describe(problem),
            _ => error.to_string(),
        };
        Self::Exit(exit, message)
    }
}

/// Converts an API error and appends the follow-up command that `next` suggests, if any.
pub fn with_next_command(
    error: ClientError,
    settings: &Settings,
    next: impl FnOnce(&Problem) -> Option<String>,
) -> CliError {
    let next = match &error {
        ClientError::Problem(problem) => next(problem),
        _ => None,
    };
    match (CliError::from(error), next) {
        (CliError::Exit(exit, message), Some(next)) => {
            CliError::Exit(exit, format!("{message}\n  next: slotkeeper{} {next}", settings.global_flags()))
        }
        (other, _) => other,
    }
}

const fn exit_for_status(status: u16) -> Exit {
    match status {
        400 | 405 | 406 | 413 | 414 | 415 | 422 | 431 => Exit::Invalid,
        401 | 403 => Exit::Denied,
        404 => Exit::NotFound,
        409 | 412 => Exit::Conflict,
        408 | 429 | 502 | 503 | 504 => Exit::Unavailable,
        _ => Exit::Error,
    }
}

/// Formats an API error for the terminal. Leaves out the fields that its `detail` already mentions.
fn describe(problem: &Problem) -> String {
    let mut text = String::new();
    if let Some(field) = problem.field.as_ref().filter(|field| !problem.detail.starts_with(field.as_str())) {
        let _ = write!(text, "{field}: ");
    }
    let detail = if problem.detail.chars().count() > DETAIL_MAX && !problem.changes.is_empty() {
        &problem.title
    } else {
        &problem.detail
    };
    let _ = write!(text, "{detail} ({})", problem.code);
    let changes: Vec<&String> = problem.changes.iter().filter(|change| !detail.contains(change.as_str())).collect();
    for change in changes.iter().take(CHANGES_MAX) {
        let _ = write!(text, "\n  changed since: {change}");
    }
    if changes.len() > CHANGES_MAX {
        let _ = write!(text, "\n  … and {} more changes", changes.len() - CHANGES_MAX);
    }
    for missing in problem.missing.iter().filter(|missing| !problem.detail.contains(missing.as_str())) {
        let _ = write!(text, "\n  missing: {missing}");
    }
    if let Some(remedy) = &problem.remedy {
        let _ = write!(text, "\n  hint: {}", remedy.hint);
    }
    if problem.status == 401 {
        text += "\n  run `slotkeeper login`, or pass a token with --token-file FILE or SLOTKEEPER_TOKEN";
    }
    text
}
