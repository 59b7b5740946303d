//! Chooses the cluster that a command works on, because a controller group can manage several.

use slotkeeper_core::domain::{ClusterName, Permission};
use slotkeeper_core::wire::ClusterView;

use super::Api;
use crate::error::{CliError, Exit};
use crate::settings::Settings;

/// Maximum number of cluster names in an error.
const CLUSTERS_MAX: usize = 10;

/// Returns the settings for a command that works on one cluster. Unless the user has named it, this is `default` if
/// that exists, and otherwise the only cluster that the token may access.
pub fn select_cluster(settings: &Settings) -> Result<Settings, CliError> {
    if settings.is_cluster_selected {
        return Ok(settings.clone());
    }
    let mut silent = settings.clone();
    silent.verbose = false;
    let api = Api::open(&silent)?;
    let list_names = |clusters: Vec<ClusterView>| clusters.into_iter().map(|cluster| cluster.name).collect::<Vec<_>>();
    // First ask for the contacted member's own copy of the list. That works without a leader, as some commands must. It
    // can miss a cluster that has just been created, so if it gives no choice, the leader is asked too.
    match api.call(api.client.clusters_local()) {
        Ok(clusters) => choose_cluster(&list_names(clusters), settings)
            .or_else(|_| choose_cluster(&list_names(api.call(api.client.clusters())?), settings)),
        // The command's first request reports this error, after the command has checked its arguments.
        Err(CliError::Exit(Exit::Unavailable, message)) => {
            let mut settings = settings.clone();
            settings.connection_error = Some(message);
            Ok(settings)
        }
        // Not every role may list the clusters, but a token that is limited to some clusters names them.
        Err(CliError::Exit(Exit::Denied, _)) => {
            match api.call(api.client.whoami())?.grants.scope(Permission::ReadTopology).names() {
                Some(names) => choose_cluster(&names.iter().cloned().collect::<Vec<_>>(), settings),
                None => Ok(settings.clone()),
            }
        }
        Err(error) => Err(error),
    }
}

fn choose_cluster(names: &[ClusterName], settings: &Settings) -> Result<Settings, CliError> {
    let default = names.iter().find(|name| name.as_str() == settings.cluster);
    match (default, names) {
        (Some(name), _) | (None, [name]) => Ok(settings.for_cluster(name)),
        (None, []) => {
            let message = format!(
                "the group has no cluster that you can access; create one with `slotkeeper{} cluster create NAME \
                 --driver redis` (or cache, manual or none)",
                settings.global_flags()
            );
            Err(CliError::Exit(Exit::NotFound, message))
        }
        (None, _) => {
            let mut shown: Vec<&str> = names.iter().take(CLUSTERS_MAX).map(ClusterName::as_str).collect();
            if names.len() > CLUSTERS_MAX {
                shown.push("and more");
            }
            Err(CliError::invalid(format!(
                "the group has several clusters ({}); select one with --cluster or SLOTKEEPER_CLUSTER",
                shown.join(", ")
            )))
        }
    }
}
