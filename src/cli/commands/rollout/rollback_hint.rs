//! Warns that a plan's staged changes survive a rollback and will be part of the next plan.

use crate::cli::error::CliError;
use crate::cli::settings::Settings;
use crate::cli::shared::hints;
use crate::cli::term::output::escape;
use crate::client::PlanHandle;
use crate::domain::PlanId;

/// Prints the remaining staged changes. Failing to fetch them is not an error, because the rollout's result stands.
pub async fn print(plan: &PlanHandle, settings: &Settings) -> Result<(), CliError> {
    match plan.show().await {
        Ok(plan) if plan.still_wanted.is_empty() => Ok(()),
        Ok(plan) => settings.output.prose(&render(&plan.id, &plan.still_wanted, settings)),
        Err(error) => {
            settings.output.note(&escape(&format!("could not check for remaining staged changes: {error}")));
            Ok(())
        }
    }
}

fn render(plan: &PlanId, changes: &[String], settings: &Settings) -> String {
    let hint = hints::line(Some(&format!("plan withdraw {plan} --revert-intent")), settings);
    let after = escape(&changes.join("; "));
    format!("warning: staged changes remain and will be in the next plan. After reverting: {after}.\n{hint}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::settings::GlobalArgs;

    #[test]
    fn warning_lists_changes_and_the_revert_command() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let changes = ["shard a is active again", "shard b: weight 3 -> 1"].map(str::to_owned);
        assert_eq!(
            render(&PlanId::new("p-1").unwrap(), &changes, &settings),
            "warning: staged changes remain and will be in the next plan. After reverting: shard a is active again; shard b: weight 3 -> 1.\n      \
             hint: slotkeeper plan withdraw p-1 --revert-intent\n"
        );
    }
}
