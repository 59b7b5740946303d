//! The settings of one run of the CLI: which controllers to contact, with which token, for which cluster, and how to
//! print.
//!
//! [`Settings::resolve`] builds them before any command runs. A flag overrides its `SLOTKEEPER_*` variable, which
//! overrides the configuration file. clap has already merged the flags and the variables into [`GlobalArgs`].
//!
//! Messages often suggest a next command, which must reach the same cluster when the user pastes it. The settings
//! therefore also record what a command without flags would use, the *implied* values, so that
//! [`Settings::global_flags`] can add only the flags that differ.

pub mod sessions;
mod tls;
mod token;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use secrecy::SecretString;
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::ClusterName;
use slotkeeper_render::addresses::Addresses;

use self::tls::{ClientTls, TlsFiles};
pub use self::token::TokenSource;
use self::token::read_token;
use crate::error::CliError;
use crate::term::input;
use crate::term::output::{Color, Output, OutputFormat};
use crate::{paths, toml_file};

const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:7373";
const DEFAULT_CLUSTER: &str = "default";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Options shared by all commands.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Controller URL; repeat for failover. HOST:PORT uses HTTPS, except on loopback
    #[arg(
        long,
        global = true,
        env = "SLOTKEEPER_ENDPOINT",
        hide_env_values = true,
        value_name = "URL",
        value_delimiter = ','
    )]
    pub endpoint: Vec<String>,
    /// Cluster name [default: the only cluster]
    #[arg(long, global = true, env = "SLOTKEEPER_CLUSTER", hide_env_values = true, value_name = "NAME")]
    pub cluster: Option<String>,
    /// File with the bearer token
    #[arg(
        long,
        global = true,
        help = "File with the bearer token; alternatively, set SLOTKEEPER_TOKEN",
        env = "SLOTKEEPER_TOKEN_FILE",
        hide_env_values = true,
        value_name = "FILE"
    )]
    pub token_file: Option<PathBuf>,
    /// CA certificates (PEM) for verifying controllers or servers, instead of the system roots
    #[arg(long, global = true, env = "SLOTKEEPER_CACERT", hide_env_values = true, value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Client certificate (PEM); requires --key
    #[arg(long, global = true, env = "SLOTKEEPER_CERT", hide_env_values = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key (PEM) for --cert
    #[arg(long, global = true, env = "SLOTKEEPER_KEY", hide_env_values = true, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// Configuration file (TOML) [default: ~/.config/slotkeeper/client.toml, if it exists]
    #[arg(long, global = true, env = "SLOTKEEPER_CLIENT_CONFIG", hide_env_values = true, value_name = "FILE")]
    pub client_config: Option<PathBuf>,
    /// Output format [default: table]
    #[arg(
        short,
        long,
        global = true,
        env = "SLOTKEEPER_OUTPUT",
        hide_env_values = true,
        value_enum,
        value_name = "FORMAT"
    )]
    pub output: Option<OutputFormat>,
    /// Request timeout, such as 500ms, 10s or 2m [default: 10s, or 1m for requests that query data nodes]
    #[arg(long, global = true, env = "SLOTKEEPER_TIMEOUT", hide_env_values = true, value_name = "DURATION", value_parser = duration)]
    pub timeout: Option<Duration>,
    /// When to use color [default: auto]
    #[arg(long, global = true, env = "SLOTKEEPER_COLOR", hide_env_values = true, value_enum, value_name = "WHEN")]
    pub color: Option<Color>,
    /// Skip confirmation prompts; safety checks still apply
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Suppress informational messages on stderr
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub quiet: bool,
    /// Log the endpoints and cluster in use to stderr
    #[arg(short, long, global = true)]
    pub verbose: bool,
}

/// The configuration file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientConfig {
    #[serde(default)]
    endpoints: Vec<String>,
    cluster: Option<String>,
    token_file: Option<PathBuf>,
    cacert: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    output: Option<String>,
    timeout: Option<String>,
    color: Option<String>,
}

/// The effective settings of one invocation.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct Settings {
    /// Controller URLs; never empty.
    pub endpoints: Vec<String>,
    pub cluster: String,
    /// Whether `cluster` has been chosen. If not, it is `default`, and [`crate::api::select_cluster`] chooses.
    pub is_cluster_selected: bool,
    /// The flag, variable or file that names the cluster, if one does.
    pub cluster_source: Option<String>,
    /// Why no controller could be asked for its clusters. The first call fails with this error, so a command reports
    /// invalid arguments first and does not wait for a second timeout.
    pub connection_error: Option<String>,
    pub token: Option<SecretString>,
    /// Where the token comes from if `slotkeeper login` has stored no session.
    pub token_without_session: Option<TokenSource>,
    pub endpoint_source: EndpointSource,
    pub tls: ClientTls,
    /// The TLS files that flags and variables name. With `--seed`, the CLI connects to Redis servers directly. It then
    /// uses only these files, because those of the configuration file are for controllers.
    pub given_tls: TlsFiles,
    /// `--seed` and the related flags as text, for suggested `apply` and `check` commands that must reach the same
    /// Redis servers. `None` unless this process runs its own controller.
    pub seed_flags: Option<String>,
    /// The flags that state the request of the running `apply`, for hints that tell the user to repeat it.
    pub request_flags: String,
    pub timeout: Duration,
    /// Whether the user set `timeout`. If not, API requests that make the controller query the cluster's nodes get a
    /// longer timeout than `timeout`.
    pub timeout_given: bool,
    pub output: Output,
    /// The servers that messages name by address. See [`Self::with_addresses`].
    pub addresses: Arc<Addresses>,
    pub yes: bool,
    pub verbose: bool,
    /// The configuration file that was loaded.
    file: Option<PathBuf>,
    /// The file or variable that supplied the token.
    token_from: Option<String>,
    /// The value of `--cluster`, or `None` if the flag is absent or equals `SLOTKEEPER_CLUSTER`.
    pub cluster_flag: Option<String>,
    /// The cluster that a command without flags would use.
    implied_cluster: String,
    /// The endpoints that a command without flags would use.
    implied_endpoints: Vec<String>,
}

/// Where the controller URLs come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointSource {
    /// A flag or a variable.
    Given,
    File,
    Default,
}

/// Settings as `config show` prints them.
#[derive(Debug, Serialize)]
pub struct SettingsView {
    pub file: Option<PathBuf>,
    pub endpoints: Vec<String>,
    pub cluster: String,
    /// The token's source, never its value.
    pub token: Option<String>,
    pub cacert: Option<String>,
    pub cert: Option<String>,
    pub output: String,
    pub timeout_ms: u128,
}

impl Settings {
    #[must_use]
    pub fn for_cluster(&self, name: &ClusterName) -> Self {
        Self { cluster: name.to_string(), is_cluster_selected: true, cluster_source: None, ..self.clone() }
    }

    #[must_use]
    pub fn with_token(&self, token: Option<SecretString>) -> Self {
        Self { token, ..self.clone() }
    }

    /// Returns settings whose messages name these servers by address. `-o wide` and JSON keep the IDs.
    #[must_use]
    pub fn with_addresses(&self, addresses: Addresses) -> Self {
        if self.output.format != OutputFormat::Table {
            return self.clone();
        }
        Self { addresses: Arc::new(Addresses::clone(&self.addresses).merge(addresses)), ..self.clone() }
    }

    /// Replaces the Redis IDs in `text` with known addresses and abbreviates the others, except with `-o wide`.
    #[must_use]
    pub fn describe(&self, text: &str) -> String {
        self.output.names([text], Arc::clone(&self.addresses)).shorten(text)
    }

    /// Writes text to stdout after applying [`Self::describe`].
    pub fn prose(&self, text: &str) -> Result<(), CliError> {
        self.output.text(&self.describe(text))
    }

    pub fn resolve(args: &GlobalArgs) -> Result<Self, CliError> {
        Self::resolve_for(args, true)
    }

    /// Like [`Self::resolve`], but skips the token and TLS files, which may not exist on this machine.
    pub fn resolve_offline(args: &GlobalArgs) -> Result<Self, CliError> {
        Self::resolve_for(args, false)
    }

    /// Without `online`, reads neither the token nor the TLS files.
    fn resolve_for(args: &GlobalArgs, online: bool) -> Result<Self, CliError> {
        let (path, file) = read_file(args.client_config.as_deref())?;
        let (output, given_timeout) = resolve_output_and_timeout(args, &file, path.as_deref())?;
        let (endpoints, endpoint_source) = if !args.endpoint.is_empty() {
            (args.endpoint.clone(), EndpointSource::Given)
        } else if !file.endpoints.is_empty() {
            (file.endpoints.clone(), EndpointSource::File)
        } else {
            (vec![DEFAULT_ENDPOINT.to_owned()], EndpointSource::Default)
        };

        let given_tls = TlsFiles { cacert: args.cacert.clone(), cert: args.cert.clone(), key: args.key.clone() };
        let token_without_session = TokenSource::select(args.token_file.clone(), file.token_file.clone());
        let (token, token_from) =
            if online { read_token(token_without_session.as_ref(), &endpoints)? } else { (None, None) };
        let tls = if online { read_tls(given_tls.clone(), &file, output)? } else { ClientTls::default() };

        let selected_cluster = args.cluster.clone().or(file.cluster.clone());
        let is_cluster_selected = selected_cluster.is_some();
        let cluster = selected_cluster.unwrap_or_else(|| DEFAULT_CLUSTER.to_owned());
        // clap does not say whether a value comes from the flag or from the variable.
        let cluster_variable = std::env::var("SLOTKEEPER_CLUSTER").ok();
        let cluster_flag = if args.cluster == cluster_variable { None } else { args.cluster.clone() };
        let cluster_source = match (&cluster_flag, &args.cluster, &file.cluster) {
            (Some(_), ..) => Some("--cluster".to_owned()),
            (None, Some(_), _) => Some("SLOTKEEPER_CLUSTER".to_owned()),
            (None, None, Some(_)) => path.as_ref().map(|path| path.display().to_string()),
            (None, None, None) => None,
        };

        // Suggested commands omit `--client-config`, so the file counts for them only if it is loaded without that
        // flag.
        let implied_file = if is_file_read_without_flag(args) { file } else { ClientConfig::default() };
        let implied_cluster = cluster_variable.or(implied_file.cluster).unwrap_or_else(|| DEFAULT_CLUSTER.to_owned());
        let implied_endpoints = find_implied_endpoints(implied_file.endpoints);
        Ok(Self {
            endpoints,
            cluster,
            is_cluster_selected,
            cluster_source,
            connection_error: None,
            token,
            token_without_session,
            endpoint_source,
            tls,
            given_tls,
            seed_flags: None,
            request_flags: String::new(),
            timeout: given_timeout.unwrap_or(DEFAULT_TIMEOUT),
            timeout_given: given_timeout.is_some(),
            output,
            addresses: Arc::default(),
            yes: args.yes,
            verbose: args.verbose,
            file: path,
            token_from,
            cluster_flag,
            implied_cluster,
            implied_endpoints,
        })
    }

    /// Returns whether this process runs its own controller, as it does with `--seed`.
    #[must_use]
    pub const fn has_local_controller(&self) -> bool {
        self.seed_flags.is_some()
    }

    /// Returns the flags that a suggested command needs to reach the same controllers and cluster.
    #[must_use]
    pub fn global_flags(&self) -> String {
        let mut flags = String::new();
        if self.endpoints != self.implied_endpoints {
            flags.extend([" --endpoint ", &self.endpoints.join(",")]);
        }
        if self.cluster != self.implied_cluster {
            flags.extend([" --cluster ", &self.cluster]);
        }
        flags
    }

    #[must_use]
    pub fn view(&self) -> SettingsView {
        let output = self.output.format.to_possible_value().map(|value| value.get_name().to_owned());
        SettingsView {
            file: self.file.clone(),
            endpoints: self.endpoints.clone(),
            cluster: self.cluster.clone(),
            token: self.token_from.clone(),
            cacert: self.tls.authorities.as_ref().map(|(path, _)| path.clone()),
            cert: self.tls.identity.as_ref().map(|(path, _)| path.clone()),
            output: output.unwrap_or_default(),
            timeout_ms: self.timeout.as_millis(),
        }
    }
}

/// Returns how to print, and the timeout if the user has set one. `path` names the configuration file in errors.
fn resolve_output_and_timeout(
    args: &GlobalArgs,
    file: &ClientConfig,
    path: Option<&Path>,
) -> Result<(Output, Option<Duration>), CliError> {
    let invalid = |key: &str, message: String| {
        let file_name = path.map_or(String::new(), |path| path.display().to_string());
        CliError::invalid(format!("{file_name}: {key}: {message}"))
    };
    let format = match (args.output, &file.output) {
        (Some(format), _) => format,
        (None, Some(text)) => OutputFormat::from_str(text, false).map_err(|message| invalid("output", message))?,
        (None, None) => OutputFormat::Table,
    };
    let color = match (args.color, &file.color) {
        (Some(color), _) => color,
        (None, Some(text)) => Color::from_str(text, false).map_err(|message| invalid("color", message))?,
        (None, None) => Color::Auto,
    };
    let timeout = match (args.timeout, &file.timeout) {
        (Some(timeout), _) => Some(timeout),
        (None, Some(text)) => Some(duration(text).map_err(|message| invalid("timeout", message))?),
        (None, None) => None,
    };
    Ok((Output { format, color: color.on_stdout(), quiet: args.quiet }, timeout))
}

/// Reads the TLS files for the controllers: the `given` ones, and for the rest those of the configuration file.
fn read_tls(given: TlsFiles, file: &ClientConfig, output: Output) -> Result<ClientTls, CliError> {
    let files = TlsFiles {
        cacert: given.cacert.or(file.cacert.clone()),
        cert: given.cert.or(file.cert.clone()),
        key: given.key.or(file.key.clone()),
    };
    // This is no error, because the user may be unable to change the mode, as with a mounted Kubernetes Secret.
    if let Some(key) = files.key.as_deref().filter(|key| input::is_world_readable(key)) {
        output.note(&format!("warning: {}: key file is world-readable", key.display()));
    }
    files.read()
}

/// Returns whether a command without `--client-config` would read the same configuration file as this one.
fn is_file_read_without_flag(args: &GlobalArgs) -> bool {
    let Some(path) = &args.client_config else { return true };
    std::env::var_os("SLOTKEEPER_CLIENT_CONFIG").is_some_and(|variable| variable == path.as_os_str())
}

/// Returns the endpoints that a command without flags would use, if its configuration file lists `configured`.
fn find_implied_endpoints(configured: Vec<String>) -> Vec<String> {
    match std::env::var("SLOTKEEPER_ENDPOINT") {
        Ok(list) if !list.is_empty() => list.split(',').map(str::to_owned).collect(),
        _ if configured.is_empty() => vec![DEFAULT_ENDPOINT.to_owned()],
        _ => configured,
    }
}

fn config_dir() -> Option<PathBuf> {
    let home = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = home("XDG_CONFIG_HOME").or_else(|| home("HOME").map(|home| home.join(".config")))?;
    Some(base.join("slotkeeper"))
}

/// Loads the given configuration file, or the default one if it exists.
fn read_file(explicit: Option<&Path>) -> Result<(Option<PathBuf>, ClientConfig), CliError> {
    let default_path = || Some(config_dir()?.join("client.toml")).filter(|path| path.is_file());
    let Some(path) = explicit.map(Path::to_path_buf).or_else(default_path) else {
        return Ok((None, ClientConfig::default()));
    };
    let file_name = path.display().to_string();
    let invalid = |reason: String| CliError::invalid(reason).context(&file_name);
    let mut file: ClientConfig =
        toml_file::parse(&input::read(&file_name)?).map_err(|error| invalid(error.to_string()))?;
    let named = [&mut file.token_file, &mut file.cacert, &mut file.cert, &mut file.key];
    paths::resolve_all(named.into_iter().flatten(), &path).map_err(invalid)?;
    Ok((Some(path), file))
}

/// Parses the value of a duration flag.
pub fn duration(text: &str) -> Result<Duration, String> {
    slotkeeper_core::domain::parse_duration(text).map_err(|invalid| invalid.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn global_flags_include_only_non_default_values() {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        for (implied, cluster, global_flags) in [
            ("default", "default", ""),
            ("prod", "prod", ""),
            ("prod", "default", " --cluster default"),
            ("prod", "staging", " --cluster staging"),
        ] {
            (settings.implied_cluster, settings.cluster) = (implied.to_owned(), cluster.to_owned());
            assert_eq!(settings.global_flags(), global_flags, "{implied} {cluster}");
        }
        settings.endpoints = vec!["http://a:1".to_owned(), "http://b:1".to_owned()];
        assert_eq!(settings.global_flags(), " --endpoint http://a:1,http://b:1 --cluster staging");
    }

    #[test]
    fn duration_parses_units_and_rejects_overflow() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("10"), Ok(Duration::from_secs(10)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("30d"), Ok(Duration::from_secs(2_592_000)));
        assert_eq!(duration("10 S"), Ok(Duration::from_secs(10)));
        assert_eq!(duration("1H 30Min"), Ok(Duration::from_secs(5400)));
        assert!(duration("6M").unwrap_err().contains("M can also mean months"));
        for bad in ["", "s", "-1s", "5M", "1x", "36501d", "1 0s", "99999999999999999999s", "18446744073709551615h"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }
}
