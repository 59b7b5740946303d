//! Connects a command to its controller. `apply`, `check`, `maintenance` and `cluster export` use this.
//!
//! These commands work in two ways, with the same API client:
//!
//! - With a group, which holds the cluster's topology.
//! - With a local controller, if the user names a seed and no cluster. The servers can change between two commands, so
//!   this controller imports the topology from them in each run. Its state directory keeps what they do not know: an
//!   unfinished plan, weights and zones.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use secrecy::SecretString;
use slotkeeper_core::domain::{Address, DriverKind, Pace};
use slotkeeper_core::wire::{AdoptRequest, ClusterCreate, PolicyPatch, ReasonRequest};

use crate::api::{Api, select_cluster};
use crate::error::{CliError, Exit};
use crate::local::{LocalController, LocalError, LocalOptions, LocalState, LocalTls, StartLocal};
use crate::settings::{EndpointSource, Settings};
use crate::shared::seed::SeedArg;

/// The progress message while the servers are queried.
const READING: &str = "reading the cluster";

const PASSWORD_VARIABLES: [&str; 2] = ["REDISCLI_AUTH", "VALKEYCLI_AUTH"];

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
        let named: Vec<Address> = listed.iter().chain(args.seed.as_ref().map(|seed| &seed.address)).cloned().collect();
        let seeds = choose_seeds(args, listed, state, settings);
        // `choose_seeds` returns no seed if the command uses a group.
        let Some(first) = seeds.first() else { return Self::open_group(args, !named.is_empty(), settings) };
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

    fn open_group(args: &ServerArgs, names_servers: bool, settings: &Settings) -> Result<Self, CliError> {
        // A variable or a file is easily forgotten, and the user may expect named servers to need no controller.
        if names_servers
            && settings.endpoint_source != EndpointSource::Given
            && let Some(source) = &settings.cluster_source
        {
            let cluster = &settings.cluster;
            settings.output.note(&format!("using the controller, because {source} names the cluster {cluster}"));
        }
        if args.has_connection_flags() {
            return Err(CliError::invalid(
                "Redis credentials and --tls need --seed and no --endpoint or --cluster: a controller has its own",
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

    /// Fails early if the controller is local and another slotkeeper holds the cluster. Any plan would then be
    /// outdated.
    pub fn require_no_holder(&self) -> Result<(), CliError> {
        if let Some(local) = &self.local {
            local.require_no_holder()?;
        }
        Ok(())
    }
}

/// Returns the servers through which a local controller looks for the cluster, or none if the command uses a group.
///
/// `listed` has the servers of the user's cluster file. `--seed` takes precedence over endpoints that only the
/// configuration file has.
fn choose_seeds(args: &ServerArgs, listed: Vec<Address>, state: StateUse, settings: &Settings) -> Vec<Address> {
    // Only a group has names for its clusters, and a local controller would bypass its review.
    if settings.is_cluster_selected {
        return Vec::new();
    }
    let endpoints = settings.endpoint_source;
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

/// How to reach the Redis or Valkey servers without a controller group.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Servers")]
pub struct ServerArgs {
    /// Any node, as HOST[:PORT] or a Redis URL; no controller is needed
    #[arg(long, value_name = "ADDRESS")]
    pub seed: Option<SeedArg>,
    /// ACL user name
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Password; REDISCLI_AUTH keeps it out of the process list
    #[arg(short = 'a', long, value_name = "PASSWORD", allow_hyphen_values = true)]
    #[expect(clippy::doc_markdown, reason = "this is help text")]
    pass: Option<SecretString>,
    /// Prompt for the password
    #[arg(long, conflicts_with = "pass")]
    askpass: bool,
    /// Use TLS, with --cacert, --cert and --key as in redis-cli
    #[arg(long)]
    tls: bool,
    /// Name that the servers' certificates must have; with --cacert, any name is accepted by default
    #[arg(long, value_name = "NAME")]
    sni: Option<String>,
    /// Accept any server certificate
    #[arg(long)]
    insecure: bool,
    /// Directory for unfinished rollouts, weights and zones [default: ~/.local/state/slotkeeper]
    #[arg(long, value_name = "DIR", env = "SLOTKEEPER_STATE_DIR", hide_env_values = true)]
    #[arg(value_parser = crate::paths::directory_parser())]
    state_dir: Option<PathBuf>,
}

/// How a command uses the local controller's state directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateUse {
    /// The command changes the cluster, and creates the directory if it is missing.
    Write,
    /// The command shows what a change would do, and uses the directory if there is one.
    Preview,
    /// The command uses a temporary state, as `check` does. It therefore works while another one has the directory
    /// open.
    Ignore,
}

impl ServerArgs {
    fn validate(&self) -> Result<(), CliError> {
        if (self.sni.is_some() || self.insecure) && !self.uses_tls() {
            return Err(CliError::invalid("--sni and --insecure need --tls or a rediss:// URL"));
        }
        Ok(())
    }

    /// Returns whether the user has given credentials or `--tls`, which only a local controller can use.
    const fn has_connection_flags(&self) -> bool {
        self.user.is_some() || self.pass.is_some() || self.askpass || self.tls
    }

    fn uses_tls(&self) -> bool {
        self.tls || self.seed.as_ref().is_some_and(|seed| seed.tls)
    }

    fn user(&self) -> Option<String> {
        self.user.clone().or_else(|| self.seed.as_ref()?.user.clone())
    }

    /// Returns the settings of a local controller. Reads the TLS files, and may prompt for the password.
    fn options(
        &self,
        seeds: Vec<Address>,
        state: StateUse,
        pace: Pace,
        settings: &Settings,
    ) -> Result<LocalOptions, CliError> {
        let password = self.password()?;
        if self.user.is_some() && password.is_none() {
            return Err(CliError::invalid("--user needs a password: set REDISCLI_AUTH, or pass --askpass"));
        }
        let mut tls = None;
        if self.uses_tls() {
            let files = settings.given_tls.read()?;
            tls = Some(LocalTls {
                authorities: files.authorities.map(|(_, pem)| pem),
                identity: files.identity.map(|(_, pem)| pem),
                server_name: self.sni.clone(),
                insecure: self.insecure,
            });
        }
        let state = match state {
            StateUse::Write => LocalState::Kept(self.state_root()?),
            StateUse::Preview => self.state_root().map_or(LocalState::Temporary, LocalState::KeptIfPresent),
            StateUse::Ignore => LocalState::Temporary,
        };
        Ok(LocalOptions { seeds, user: self.user(), password, tls, state, verbose: settings.verbose, pace })
    }

    /// Returns the password from the prompt, `--pass`, the seed's URL or the environment, in this order.
    fn password(&self) -> Result<Option<SecretString>, CliError> {
        if !self.askpass {
            let mut variables = PASSWORD_VARIABLES.iter().filter_map(|name| std::env::var(name).ok());
            let given = self.pass.clone().or_else(|| self.seed.as_ref()?.password.clone());
            return Ok(given.or_else(|| variables.find(|text| !text.is_empty()).map(SecretString::from)));
        }
        let terminal = console::Term::stderr();
        if !terminal.is_term() {
            return Err(CliError::invalid("--askpass needs a terminal; set REDISCLI_AUTH instead"));
        }
        terminal.write_str("Password: ")?;
        Ok(Some(terminal.read_secure_line()?.into()))
    }

    /// Returns the directory with the states of all clusters.
    pub fn state_root(&self) -> Result<PathBuf, CliError> {
        let root = find_state_root(self.state_dir.as_deref());
        root.ok_or_else(|| CliError::invalid("no state directory, because HOME is not set: pass --state-dir"))
    }

    /// Returns the flags that a suggested command needs to reach the same servers, except for the password.
    fn flags(&self, seed: &Address, settings: &Settings) -> String {
        let mut flags = format!(" --seed {seed}");
        // A directory that comes from the environment needs no flag.
        let is_inherited = |dir: &&PathBuf| std::env::var_os("SLOTKEEPER_STATE_DIR").is_some_and(|set| set == **dir);
        let state_dir = self.state_dir.as_ref().filter(|dir| !is_inherited(dir)).map(|dir| dir.display().to_string());
        for (flag, value) in [("user", &self.user()), ("sni", &self.sni), ("state-dir", &state_dir)] {
            flags.extend(value.as_ref().map(|value| format!(" --{flag} {value}")));
        }
        if self.uses_tls() {
            let insecure = if self.insecure { " --insecure" } else { "" };
            let _ = write!(flags, " --tls{}{insecure}", settings.given_tls.flags());
        }
        flags
    }
}

/// Returns the directory with the states of all clusters: the `given` one, or else the default if the user has one.
pub fn find_state_root(given: Option<&Path>) -> Option<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = || variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    given.map(Path::to_owned).or_else(|| Some(base()?.join("slotkeeper")))
}

impl Session {
    /// Reads a local controller's topology from the servers again, and keeps its weights and zones. Does nothing
    /// for a controller group, or while a rollout is unfinished.
    pub fn read_cluster(&self) -> Result<(), CliError> {
        let Some(local) = &self.local else { return Ok(()) };
        if self.api.call(self.api.cluster.show())?.active_plan.is_some() {
            return Ok(());
        }
        // Suppose that the user has reset all servers to start afresh. A soft `CLUSTER RESET` keeps the node IDs, by
        // which the state directory is found. The seed now knows no slot owner, so that state describes a cluster that
        // no longer exists.
        if !local.seed().has_slots {
            self.forget_cluster()?;
        }
        self.import(&local.seed().address)
    }

    /// Replaces the local controller's topology with the one that `seed` reports.
    pub fn import(&self, seed: &Address) -> Result<(), CliError> {
        let Self { api, .. } = self;
        self.withdraw_open_plan()?;
        api.call_while(READING, api.cluster.adopt(&self.import_request(seed))).map(drop)
    }

    /// Returns the request with which the controller reads the topology from `seed`, and replaces its own.
    pub fn import_request(&self, seed: &Address) -> AdoptRequest {
        let other_seeds = self.named.clone();
        let keep_failed = self.lost.clone();
        AdoptRequest {
            seed: Some(seed.clone()),
            other_seeds,
            keep_failed,
            infer_replicas: self.infers_replicas,
            replace: true,
            ..AdoptRequest::default()
        }
    }

    /// Empties the local controller's cluster, by deleting it and creating it again. Changes no server.
    pub fn forget_cluster(&self) -> Result<(), CliError> {
        let Self { api, .. } = self;
        self.withdraw_open_plan()?;
        let cluster = api.call(api.cluster.show())?;
        if cluster.nodes > 0 {
            api.call(api.cluster.delete(cluster.revision))?;
            // The only user of a local controller both proposes and approves its plans.
            let policy = Some(PolicyPatch { author_may_approve: Some(true), ..PolicyPatch::default() });
            let request = ClusterCreate { name: cluster.name, driver: DriverKind::Redis, policy, reason: None };
            api.call(api.client.create_cluster(&request))?;
        }
        Ok(())
    }

    /// Withdraws the plans that an earlier run has stored but not started. The controller replaces no topology while a
    /// plan waits.
    fn withdraw_open_plan(&self) -> Result<(), CliError> {
        let Self { api, .. } = self;
        for plan in api.call(api.cluster.plans())?.iter().filter(|plan| plan.state.is_open()) {
            api.call(api.cluster.plan(&plan.id).withdraw(&ReasonRequest::default()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::GlobalArgs;

    #[test]
    fn cluster_file_stands_in_for_a_seed_only_if_no_cluster_is_named() {
        let listed: Vec<Address> = vec!["10.0.0.1:6379".parse().unwrap()];
        let choose = |cluster: Option<&str>| {
            let client_config = Some("/dev/null".into());
            let args = GlobalArgs { cluster: cluster.map(str::to_owned), client_config, ..GlobalArgs::default() };
            let settings = Settings::resolve_offline(&args).unwrap();
            choose_seeds(&ServerArgs::default(), listed.clone(), StateUse::Write, &settings)
        };
        assert_eq!(choose(None), listed);
        assert_eq!(choose(Some("prod")), []);
        assert_eq!(choose(Some("default")), []);
    }
}
