//! Connects a command to its controller. `apply`, `check`, `maintenance` and `cluster export` use this.
//!
//! These commands work in two ways, with the same API client:
//!
//! - With a controller *group*, which runs on other machines and holds the cluster's topology.
//! - With a *local* controller, which the command starts in its own process if the user names a Redis server, the
//!   *seed*. The servers can change between two commands, so this controller *imports* the topology from them in each
//!   run. Its *state* directory keeps what they do not know: an unfinished plan, weights and zones.

mod import;
mod server_args;

use slotkeeper_core::domain::{Address, Pace};

pub use self::server_args::{ServerArgs, StateUse, find_state_root};
use crate::api::{Api, select_cluster};
use crate::error::{CliError, Exit};
use crate::local::{LocalController, LocalError, StartLocal};
use crate::settings::{EndpointSource, Settings};

/// The progress message while the servers are queried.
const READING: &str = "reading the cluster";

/// A client and the settings for its messages.
pub struct Session {
    pub api: Api,
    pub settings: Settings,
    /// The controller, if it runs in this process.
    pub local: Option<Box<dyn LocalController>>,
    /// The addresses from `--seed` and the cluster file. An import also asks these servers, because the seed may not
    /// know them.
    pub named: Vec<Address>,
    /// The servers that the user has declared lost. An import records them even if they have no slots, so that a plan
    /// can remove them.
    pub lost: Vec<Address>,
    /// Whether an import records a running primary without slots as the replica of a shard that lacks one, so that a
    /// repair attaches it. `check` and `apply --repair` set this.
    pub infers_replicas: bool,
}

impl Session {
    /// Opens a session. `listed` has the servers of the user's cluster file, which stand in for `--seed` if no
    /// controller group is configured.
    pub fn open(
        args: &ServerArgs,
        listed: Vec<Address>,
        state: StateUse,
        settings: &Settings,
        start: StartLocal,
    ) -> Result<Self, CliError> {
        Self::open_with_pace(args, listed, state, Pace::Normal, settings, start)
    }

    /// Like [`Self::open`], with the value of `--pace`.
    pub fn open_with_pace(
        args: &ServerArgs,
        listed: Vec<Address>,
        state: StateUse,
        pace: Pace,
        settings: &Settings,
        start: StartLocal,
    ) -> Result<Self, CliError> {
        args.validate()?;
        let named = listed.iter().chain(args.seed.as_ref().map(|seed| &seed.address)).cloned().collect();
        let seeds = choose_seeds(args, listed, state, settings.endpoint_source);
        // `choose_seeds` returns no seed if the command uses a group.
        let Some(first) = seeds.first() else { return Self::open_group(args, settings) };
        let mut settings = settings.clone();
        // Error messages suggest further commands, and add these flags so that they reach the same servers. They are
        // set before the start, which can already fail.
        settings.seed_flags = Some(args.flags(first, &settings));
        let options = args.options(seeds, state, pace, &settings)?;
        let local = settings.output.while_waiting(READING, || start(&options))?;
        let seed = &local.seed().address;
        // The controller may have found the cluster through another seed than the first.
        settings.seed_flags = Some(args.flags(seed, &settings));
        // Messages call the cluster by its seed. Inside the local controller, its name is always `default`.
        settings.cluster = seed.to_string();
        let api = Api::with_client(local.client(), "default", &settings)?;
        Ok(Self { api, settings, local: Some(local), named, lost: Vec::new(), infers_replicas: false })
    }

    fn open_group(args: &ServerArgs, settings: &Settings) -> Result<Self, CliError> {
        if args.has_connection_flags() {
            return Err(CliError::invalid(
                "Redis credentials and --tls need --seed and no --endpoint: a controller group has its own",
            ));
        }
        let settings = &select_cluster(settings)?;
        let api = Api::open(settings)?;
        // With a group, `--seed` only guards against acting on the wrong cluster.
        if let Some(seed) = args.seed.as_ref().map(|seed| seed.address_for_group(settings.output))
            && let Err(CliError::Exit(Exit::NotFound, _)) = api.node(&seed.to_string())
        {
            let (cluster, flags) = (&settings.cluster, settings.global_flags());
            let message = format!(
                "{seed} is not a node of cluster {cluster} at {}; select its cluster with --cluster, or run \
                 `slotkeeper{flags} cluster adopt --seed {seed}`",
                settings.endpoints.join(",")
            );
            return Err(CliError::Exit(Exit::NotFound, message));
        }
        Ok(Self {
            api,
            settings: settings.clone(),
            local: None,
            named: Vec::new(),
            lost: Vec::new(),
            infers_replicas: false,
        })
    }

    /// Returns whether the controller runs in this process, as opposed to a controller group.
    pub const fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Adds the path of a local controller's log file to the error that ends a command. An error without a message
    /// stays as it is, and so does `Declined`, which only says that a prompt was not confirmed.
    pub fn name_log(&self, error: CliError) -> CliError {
        match (error, self.local.as_ref().and_then(|local| local.log_path())) {
            (CliError::Exit(exit, message), Some(path)) if !message.is_empty() && exit != Exit::Declined => {
                CliError::Exit(exit, format!("{message}\n  log: {}", path.display()))
            }
            (error, _) => error,
        }
    }

    /// Fails early if the controller is local and another slotkeeper, the *holder*, is changing the cluster. Any plan
    /// would then be outdated.
    pub fn require_no_holder(&self) -> Result<(), CliError> {
        if let Some(local) = &self.local {
            local.require_no_holder()?;
        }
        Ok(())
    }
}

/// Returns the servers through which a local controller looks for the cluster, or none if the command uses a group.
///
/// `listed` has the servers of the user's cluster file. `endpoints` says where the URLs of a group come from: `Given`
/// is a flag or an environment variable, `File` is the CLI's configuration, and `Default` means that none is
/// configured. `--seed` takes precedence over a group that only the configuration file names.
fn choose_seeds(args: &ServerArgs, listed: Vec<Address>, state: StateUse, endpoints: EndpointSource) -> Vec<Address> {
    let Some(seed) = &args.seed else {
        return if endpoints == EndpointSource::Default { listed } else { Vec::new() };
    };
    // A command that changes the cluster must not bypass the review of a group that the user has named.
    if endpoints == EndpointSource::Given && state != StateUse::Ignore {
        return Vec::new();
    }
    let mut seeds = vec![seed.address.clone()];
    // The cluster file may move the seed to another shard. The seed is then removed and joined again, and knows no
    // other node in between. If a run is interrupted at that point, the other listed servers still lead to the cluster.
    if listed.contains(&seed.address) {
        seeds.extend(listed.into_iter().filter(|address| *address != seed.address));
    }
    seeds
}

impl From<LocalError> for CliError {
    fn from(error: LocalError) -> Self {
        match error {
            LocalError::Invalid(message) => Self::invalid(message),
            LocalError::Unreachable(message) => Self::Exit(Exit::Unavailable, message),
            LocalError::Denied(message) => {
                let hint = "set REDISCLI_AUTH to the password, and pass --user for an ACL user";
                Self::Exit(Exit::Denied, format!("{message}\n  {hint}"))
            }
            LocalError::Conflict(message) => Self::conflict(message),
            LocalError::Failed(message) => Self::error(message),
        }
    }
}
