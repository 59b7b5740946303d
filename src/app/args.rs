//! Defines the command-line arguments of `serve`, which runs a controller, and `dev`, which runs one for trying it out.
//!
//! clap prints the doc comments here as the help. It checks each value alone. The `options` module then merges the
//! configuration file into [`ServeArgs`], and `config` checks how the options fit together.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Args};
use slotkeeper_cli::DriverArg;
use slotkeeper_cli::paths::directory_parser;
use slotkeeper_cli::spelling::{relax, relax_as};
use slotkeeper_core::domain::{MemberId, is_plain_number};

use super::oidc::OidcTable;
use super::redis::RedisTable;

/// Runs a controller, either standalone or as a member of a Raft group.
// Each field is a flag, an environment variable and a key of the configuration file. Relations between options are
// checked in `config`, because clap does not see the file.
#[derive(Args, Clone, Debug, Default)]
#[command(mut_args = |arg| relax_spelling(add_variable(arg)))]
#[command(after_help = "Each option --foo-bar is also the key foo_bar of the --config file.")]
pub struct ServeArgs {
    /// TOML configuration file; flags and SLOTKEEPER_* variables take precedence
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Print the options that are set by flags, variables and the file, then exit
    #[arg(long)]
    pub print_config: bool,
    /// Directory for this member's Raft log, snapshots and audit log
    #[arg(long, value_name = "DIR", value_parser = directory_parser())]
    pub data_dir: Option<PathBuf>,
    /// Listen address of the HTTP API [default: 127.0.0.1:7373]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// URL at which users open the web console, without a path; used in review links and to check form origins
    #[arg(long, value_name = "URL")]
    pub public_url: Option<String>,
    /// Most clients that may wait for a topology on this member; by default derived from the open file limit
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_clients: Option<u32>,
    /// Certificate chain (PEM) for serving the API over TLS; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key (PEM) for --tls-cert-file
    #[arg(long, value_name = "FILE")]
    pub tls_key_file: Option<PathBuf>,
    /// Listen address for peer traffic; required with --initial-members and --join
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_listen: Option<String>,
    /// Certificate chain (PEM) for mutual TLS between members; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub peer_tls_cert_file: Option<PathBuf>,
    /// Private key (PEM) for --peer-tls-cert-file
    #[arg(long, value_name = "FILE")]
    pub peer_tls_key_file: Option<PathBuf>,
    /// CA certificates (PEM) for verifying other members
    #[arg(long, value_name = "FILE")]
    pub peer_tls_ca_file: Option<PathBuf>,
    /// Accept only peers whose certificate is valid for one of these hosts; set this if other services share the CA
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    pub peer_tls_allowed_names: Vec<String>,
    /// This member's ID in --initial-members, or a host name with an ordinal: NAME-0 is member 1
    #[arg(long, value_name = "N", value_parser = parse_member_id)]
    pub member_id: Option<MemberId>,
    /// Members of a new group, identical on each member: 1=HOST:PORT,2=HOST:PORT,…
    #[arg(long, value_name = "N=HOST:PORT,…", value_delimiter = ',')]
    pub initial_members: Vec<String>,
    /// Address that other members use to reach this one; defaults to --peer-listen
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_peer_address: Option<String>,
    /// File with the secret shared by all members; required with --peer-listen unless mutual TLS is configured
    #[arg(long, value_name = "FILE")]
    pub peer_secret_file: Option<PathBuf>,
    /// API endpoints of the group to join; ignored after the first successful join. See `member add`
    #[arg(long, value_name = "URL,…", value_delimiter = ',')]
    pub join: Vec<String>,
    /// File with the join token created by `member add`
    #[arg(long, value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// CA certificates (PEM) for verifying the --join endpoints, instead of the system roots
    #[arg(long, value_name = "FILE")]
    pub join_ca_file: Option<PathBuf>,
    /// Treat requests without a token as admin and make the peer secret optional; --listen must be loopback
    #[arg(long)]
    pub insecure_dev: bool,
    /// Allow non-loopback listeners without TLS, for use behind a TLS proxy or on a private network
    #[arg(long)]
    pub allow_plaintext: bool,
    /// Read the first admin token of a new group from this file instead of generating one
    #[arg(long, value_name = "FILE")]
    pub initial_admin_token_file: Option<PathBuf>,
    /// Write the generated first admin token to this file (mode 0600); defaults to admin.token in --data-dir
    #[arg(long, value_name = "FILE")]
    pub admin_token_file: Option<PathBuf>,
    /// How long a sign-in to the console or with `slotkeeper login` lasts; defaults to 8h
    #[arg(long, value_name = "DURATION", value_parser = slotkeeper_core::domain::parse_duration)]
    pub session_lifetime: Option<std::time::Duration>,
    /// URL to notify when a plan awaits review or a rollout is blocked or finished
    #[arg(long, value_name = "URL", hide_env_values = true)]
    pub webhook_url: Option<String>,
    /// File with the secret that signs notifications; required with --webhook-url
    #[arg(long, value_name = "FILE")]
    pub webhook_secret_file: Option<PathBuf>,
    /// How long to retry a notification; defaults to 1h
    #[arg(long, value_name = "DURATION", value_parser = slotkeeper_core::domain::parse_duration)]
    pub webhook_retry_period: Option<std::time::Duration>,
    /// Lowest severity to log
    #[arg(long, value_enum, default_value_t, value_name = "LEVEL")]
    pub log_level: LogLevel,
    /// Format of the log on stderr
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    pub log_format: LogFormat,
    /// The `[redis]` table of the configuration file.
    #[arg(skip)]
    pub redis: RedisTable,
    /// The `[oidc]` table of the configuration file.
    #[arg(skip)]
    pub oidc: Option<OidcTable>,
}

/// Lets the environment variable `SLOTKEEPER_FOO_BAR` set the flag `--foo-bar`. A boolean flag also accepts a value, so
/// that `--foo-bar=false` can override the environment or the configuration file.
fn add_variable(arg: Arg) -> Arg {
    // clap takes the variable name as a `&'static str`, so leak the string.
    let name: &'static str = format!("SLOTKEEPER_{}", arg.get_id().as_str().to_uppercase()).leak();
    let arg = arg.env(name).hide_env_values(true);
    if !matches!(arg.get_action(), ArgAction::SetTrue) {
        return arg;
    }
    arg.action(ArgAction::Set)
        .value_name("BOOL")
        .value_parser(BoolishValueParser::new())
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .default_value("false")
        .hide_default_value(true)
        .hide_possible_values(true)
}

/// Applies the rule for letter case and spaces here already, so that it also holds for the configuration file.
fn relax_spelling(arg: Arg) -> Arg {
    relax(relax_as::<LogLevel>(relax_as::<LogFormat>(arg)))
}

/// Parses a member ID or the host name of a Kubernetes `StatefulSet` pod. Ordinals start at 0 and member IDs at 1.
pub(super) fn parse_member_id(text: &str) -> Result<MemberId, &'static str> {
    let id = parse_plain_number(text).or_else(|| derive_id_from_pod_name(text)).filter(|id| *id > 0);
    id.ok_or("expected a positive integer, or a host name with an ordinal such as slotkeeper-0")
}

/// Returns the member ID for a host name of the form `NAME-ORDINAL`, which a domain may follow.
fn derive_id_from_pod_name(host: &str) -> Option<MemberId> {
    let (name, ordinal) = host.split('.').next()?.rsplit_once('-')?;
    if name.is_empty() {
        return None;
    }
    parse_plain_number(ordinal)?.checked_add(1)
}

fn parse_plain_number(text: &str) -> Option<MemberId> {
    if is_plain_number(text) { text.parse().ok() } else { None }
}

/// Runs a development controller on loopback without authentication.
#[derive(Args, Clone, Debug)]
pub struct DevArgs {
    /// Directory for the controller's state; reused on restart
    #[arg(long, default_value = "slotkeeper-dev", value_name = "DIR", value_parser = directory_parser())]
    pub data_dir: PathBuf,
    /// Listen address of the HTTP API; port 0 selects a free port
    #[arg(long, default_value = "127.0.0.1:7373", value_name = "HOST:PORT")]
    pub listen: SocketAddr,
    /// Driver of the default cluster, unless it already has nodes [default: redis]
    #[arg(long, value_enum, conflicts_with_all = ["sample", "with_redis"])]
    pub driver: Option<DriverArg>,
    /// Start with a sample cache fleet and a plan awaiting review, unless the default cluster already has nodes
    #[arg(long, conflicts_with = "with_redis")]
    pub sample: bool,
    /// Start a cluster of N redis-server processes and import it. The servers stop with the controller and store their
    /// data in --data-dir
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub with_redis: Option<u16>,
    /// First port to try for --with-redis. Each server also uses its port + 10000 and keeps its ports on restart
    #[arg(long, default_value_t = 7001, value_name = "BASE", requires = "with_redis",
        value_parser = clap::value_parser!(u16).range(1024..=55000))]
    pub redis_port: u16,
}

/// The lowest severity that is logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogLevel {
    /// Failures that need an operator
    Error,
    /// Conditions that may need an operator
    Warn,
    /// State changes
    #[default]
    Info,
    /// Details for troubleshooting
    Debug,
    /// All details, including those of Raft
    Trace,
}

/// Format of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object per line
    Json,
}
