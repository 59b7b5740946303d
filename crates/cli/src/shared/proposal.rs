//! Prints the controller's answer to a command such as `shard set` or `node remove`.
//!
//! If the change needs actions on the servers, the controller proposes a plan for review, and the command summarizes
//! that plan with a link. Otherwise the change has already taken effect. `plan create` and `apply` use the helpers in
//! this file too.

use std::fmt::Write as _;

use slotkeeper_client::endpoint_url;
use slotkeeper_core::domain::CheckLevel;
use slotkeeper_core::wire::{FindingView, PlanResponse, PlanView};
use slotkeeper_render::format::describe_keys;

use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::hints;
use crate::term::output::{OutputFormat, WIDTH, escape, plural, wrap};
use crate::term::table::notes;

/// Prints what a request has led to. `effect` says what holds once it is done. Fails if its plan cannot be approved.
pub fn print(response: &PlanResponse, effect: &str, settings: &Settings) -> Result<(), CliError> {
    let plan = response.plan.as_ref();
    if settings.output.is_human_readable() {
        let head = match plan {
            Some(_) => format!("{effect} when its plan runs.\n"),
            // The change has taken effect in this epoch.
            None => format!("{effect}; epoch {}.\n", response.epoch),
        };
        let summary = if response.changes.is_empty() {
            summary(plan, response.no_plan_reason.as_deref(), settings)
        } else {
            describe_changes(&response.changes)
        };
        settings.prose(&(head + &notes(&response.notes) + &hints::lines(&response.remedies, settings) + &summary))?;
    } else {
        settings.output.json(response)?;
    }
    plan.map_or(Ok(()), |plan| require_approvable(&plan.checks))
}

/// Lists what a request without a plan changes. Empty if it changes nothing.
pub fn describe_changes(changes: &[String]) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let lines: Vec<String> = changes.iter().map(|change| escape(change)).collect();
    format!("These changes need no plan, and take effect without a review:\n  {}\n", lines.join("\n  "))
}

/// Describes the proposed plan and its failing checks, or why no plan is needed. Empty if no plan was requested.
#[must_use]
fn summary(plan: Option<&PlanView>, no_plan_reason: Option<&str>, settings: &Settings) -> String {
    let Some(plan) = plan else {
        return no_plan_reason.map_or_else(String::new, |reason| format!("No plan is needed: {}.\n", escape(reason)));
    };
    let mut text = format!("Plan {} is {}: {}.\n", plan.id, plan.state, describe_moves(plan));
    if let Some(old) = &plan.supersedes {
        let _ = writeln!(text, "It supersedes {old}.");
    }
    text += &format_failed_checks(&plan.checks, settings);
    let _ = writeln!(text, "Review: {}", review_url(plan, settings));
    let _ = writeln!(text, "Next: slotkeeper{} plan show {}", settings.global_flags(), plan.id);
    text
}

/// Fails with exit code 3 if any of a plan's checks has failed.
pub fn require_approvable(checks: &[FindingView]) -> Result<(), CliError> {
    let mut failed: Vec<&str> =
        checks.iter().filter(|check| check.level == CheckLevel::Fail).map(|check| check.code.as_str()).collect();
    failed.dedup();
    if failed.is_empty() {
        return Ok(());
    }
    Err(CliError::conflict(format!("the plan cannot be approved; failed checks: {}", failed.join(", "))))
}

/// Returns the absolute URL of the plan's review page.
pub fn review_url(plan: &PlanView, settings: &Settings) -> String {
    // The controller returns only a path unless it knows its public URL.
    let has_tls_options = settings.tls.authorities.is_some() || settings.tls.identity.is_some();
    match settings.endpoints.first().map(|endpoint| endpoint_url(endpoint, has_tls_options)) {
        Some(Ok(url)) if plan.review_url.starts_with('/') => escape(&format!("{url}{}", plan.review_url)),
        _ => escape(&plan.review_url),
    }
}

fn describe_moves(plan: &PlanView) -> String {
    let slots = plan.slots;
    let keys = if slots > 0 { format!("; {}", describe_keys(plan.driver, plan.migrates_keys)) } else { String::new() };
    format!("{} {}{keys}", plural(slots, "slot"), if slots == 1 { "moves" } else { "move" })
}

fn format_failed_checks(checks: &[FindingView], settings: &Settings) -> String {
    let failing: Vec<&FindingView> = checks.iter().filter(|check| check.level == CheckLevel::Fail).collect();
    let mut text = match failing.len() {
        0 => return String::new(),
        1 => "1 check FAILS; the plan cannot be approved:\n".to_owned(),
        more => format!("{more} checks FAIL; the plan cannot be approved:\n"),
    };
    let max_width = if settings.output.format == OutputFormat::Wide { usize::MAX } else { WIDTH - 4 };
    for check in failing {
        let message = escape(&format!("{}: {}", check.code, settings.describe(&check.message)));
        let _ = writeln!(text, "  {}", wrap(&message, max_width).join("\n    "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_only_failing_checks() {
        let mut settings = Settings::resolve_offline(&crate::settings::GlobalArgs::default()).unwrap();
        let check = |name: &str, level, text: &str| FindingView::new(name.parse().unwrap(), level, text.to_owned());
        let passing = [check("reachable", CheckLevel::Ok, "all"), check("durability", CheckLevel::Warn, "lossy")];
        assert_eq!(format_failed_checks(&passing, &settings), "");
        let [ok, warning] = passing;
        let one = [ok, check("memory", CheckLevel::Fail, "h:1 is\u{1b} full"), warning];
        let expected = "1 check FAILS; the plan cannot be approved:\n  memory: h:1 is\\u{1b} full\n";
        assert_eq!(format_failed_checks(&one, &settings), expected);

        let two = [check("driver", CheckLevel::Fail, &"word ".repeat(40)), check("nodes", CheckLevel::Fail, "c")];
        let message = format_failed_checks(&two, &settings);
        assert!(message.starts_with("2 checks FAIL; the plan cannot be approved:\n  driver: word "), "{message}");
        assert!(
            message.ends_with("\n  nodes: c\n") && message.lines().all(|line| line.chars().count() <= WIDTH),
            "{message}"
        );
        settings.output.format = OutputFormat::Wide;
        assert_eq!(format_failed_checks(&two, &settings).lines().count(), 3);
    }
}
