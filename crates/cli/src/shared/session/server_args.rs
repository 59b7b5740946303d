//! The flags with which a command reaches Redis servers directly, without a controller group.
//!
//! The command then runs a *local* controller in its own process. That controller finds the cluster through one server,
//! the *seed*, and keeps what the servers do not know in a *state* directory.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use secrecy::SecretString;
use slotkeeper_core::domain::{Address, Pace};

use crate::error::CliError;
use crate::local::{LocalOptions, LocalState, LocalTls};
use crate::settings::Settings;
use crate::shared::seed::SeedArg;

const PASSWORD_VARIABLES: [&str; 2] = ["REDISCLI_AUTH", "VALKEYCLI_AUTH"];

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
    pub(super) fn validate(&self) -> Result<(), CliError> {
        if (self.sni.is_some() || self.insecure) && !self.uses_tls() {
            return Err(CliError::invalid("--sni and --insecure need --tls or a rediss:// URL"));
        }
        Ok(())
    }

    /// Returns whether the user has given credentials or `--tls`, which only a local controller can use.
    pub(super) const fn has_connection_flags(&self) -> bool {
        self.user.is_some() || self.pass.is_some() || self.askpass || self.tls
    }

    fn uses_tls(&self) -> bool {
        self.tls || self.seed.as_ref().is_some_and(|seed| seed.tls)
    }

    fn user(&self) -> Option<String> {
        self.user.clone().or_else(|| self.seed.as_ref()?.user.clone())
    }

    /// Returns the settings of a local controller. Reads the TLS files, and may prompt for the password.
    pub(super) fn options(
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
    pub(super) fn flags(&self, seed: &Address, settings: &Settings) -> String {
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
