//! `slotkeeper cluster set`: changes a cluster's *driver*, which says who moves its data, or its policy.
//!
//! The update names the cluster's *revision*. It is refused if another user has changed the cluster meanwhile.

use slotkeeper_client::ClusterClient;
use slotkeeper_core::domain::DriverKind;
use slotkeeper_core::wire::{ClusterPatch, ClusterView};

use super::ClusterSetArgs;
use super::show::show;
use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::args::DriverArg;
use crate::shared::prompt::confirm;

pub(super) fn set(
    args: &ClusterSetArgs,
    cluster: &ClusterClient,
    api: &Api,
    settings: &Settings,
) -> Result<(), CliError> {
    let patch = ClusterPatch {
        driver: args.driver.map(DriverArg::kind),
        policy: args.policy.patch(),
        reason: args.reason.text()?,
    };
    if patch.driver.is_none() && patch.policy.is_none() {
        return Err(CliError::invalid("nothing to change: see slotkeeper cluster set --help"));
    }
    let before = api.call(cluster.show())?;
    if empties_cache(&before, &patch) {
        let warning = format!("Clients of {} will look for keys elsewhere, and miss cached values.", before.name);
        settings.output.note(&warning);
        confirm(settings, "Change the cluster?")?;
    }
    show(&api.call(cluster.configure(before.revision, &patch))?, settings)
}

/// Returns whether `patch` changes where the clients of a cache store their keys, so that they would miss the values
/// that are cached now. `hash_tags` decides the slot of a key, and `plain_keys` its stored name.
fn empties_cache(before: &ClusterView, patch: &ClusterPatch) -> bool {
    let differs = |new: Option<bool>, old: bool| new.is_some_and(|new| new != old);
    let changes_keys = patch.policy.as_ref().is_some_and(|policy| {
        differs(policy.hash_tags, before.policy.hash_tags) || differs(policy.plain_keys, before.policy.plain_keys)
    });
    // Without `plain_keys`, clients add a number to each key, which changes with the owner of its slot and so hides
    // outdated values. Under another driver, they would use other numbers or none, and miss every value.
    let loses_numbers = !before.policy.plain_keys && patch.driver.is_some_and(|driver| driver != DriverKind::Cache);
    before.driver == DriverKind::Cache && before.nodes > 0 && (changes_keys || loses_numbers)
}
