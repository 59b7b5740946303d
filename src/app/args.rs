//! Command-line arguments of `serve` and `dev`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::domain::MemberId;

/// Runs a controller, either standalone or as a member of a Raft group.
#[derive(Args, Clone, Debug, Default)]
pub struct ServeArgs {
    /// TOML configuration file; flags and SLOTKEEPER_* variables take precedence
    #[arg(long, env = "SLOTKEEPER_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for this member's Raft log, snapshots and audit log
    #[arg(long, env = "SLOTKEEPER_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Listen address of the HTTP API
    #[arg(long, env = "SLOTKEEPER_LISTEN", value_name = "HOST:PORT")]
    pub listen: Option<SocketAddr>,
    /// Listen address for peer traffic; required with --initial-members and --join
    #[arg(long, env = "SLOTKEEPER_PEER_LISTEN", value_name = "HOST:PORT")]
    pub peer_listen: Option<SocketAddr>,
    /// This member's ID in --initial-members
    #[arg(long, env = "SLOTKEEPER_MEMBER_ID", value_name = "N")]
    pub member_id: Option<MemberId>,
    /// Members of a new group, identical on each member: 1=HOST:PORT,2=HOST:PORT,…
    #[arg(long, env = "SLOTKEEPER_INITIAL_MEMBERS", value_name = "N=HOST:PORT,…")]
    pub initial_members: Option<String>,
    /// Address that other members use to reach this one; defaults to --peer-listen
    #[arg(long, env = "SLOTKEEPER_ADVERTISE_PEER_ADDRESS", value_name = "HOST:PORT")]
    pub advertise_peer_address: Option<String>,
    /// File with the secret shared by all members; required with --peer-listen, except under --insecure-dev
    #[arg(long, env = "SLOTKEEPER_PEER_SECRET_FILE", value_name = "FILE")]
    pub peer_secret_file: Option<PathBuf>,
    /// API endpoints of the group to join; ignored after the first successful join. See `member add`
    #[arg(long, env = "SLOTKEEPER_JOIN", value_name = "URL,…", value_delimiter = ',')]
    pub join: Vec<String>,
    /// File with the join token created by `member add`
    #[arg(long, env = "SLOTKEEPER_JOIN_TOKEN_FILE", value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// Use shorter Raft timeouts; requires a low-latency network and fast disks
    #[arg(long)]
    pub fast_lan: bool,
    /// Treat requests without a token as admin and make the peer secret optional; --listen must be loopback
    #[arg(long)]
    pub insecure_dev: bool,
    /// Allow non-loopback listeners without TLS, for use behind a TLS proxy or on a private network
    #[arg(long)]
    pub allow_plaintext: bool,
    /// Write the first admin token to this file (mode 0600) instead of printing it
    #[arg(long, env = "SLOTKEEPER_ADMIN_TOKEN_FILE", value_name = "FILE")]
    pub admin_token_file: Option<PathBuf>,
    /// URL to notify when a plan awaits review or a rollout is blocked or finished
    #[arg(long, value_name = "URL", hide_env_values = true)]
    pub webhook_url: Option<String>,
    /// File with the secret that signs notifications; required with --webhook-url
    #[arg(long, value_name = "FILE")]
    pub webhook_secret_file: Option<PathBuf>,
    /// How long to retry a notification; defaults to 1h
    #[arg(long, value_name = "DURATION", value_parser = crate::domain::parse_duration)]
    pub webhook_retry_period: Option<std::time::Duration>,
    /// Format of the log on stderr
    #[arg(long, value_enum, default_value_t)]
    pub log_format: LogFormat,
}

/// Runs a development controller on loopback without authentication.
#[derive(Args, Clone, Debug)]
pub struct DevArgs {
    /// Directory for the controller's state; reused on restart
    #[arg(long, default_value = "slotkeeper-dev", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Listen address of the HTTP API; port 0 selects a free port
    #[arg(long, default_value = "127.0.0.1:7373", value_name = "HOST:PORT")]
    pub listen: SocketAddr,
    /// Start a cluster of N redis-server processes and import it. The servers stop with the controller and store their
    /// data in --data-dir
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub with_redis: Option<u16>,
    /// First port to try for --with-redis. Each server also uses its port + 10000 and keeps its ports on restart
    #[arg(long, default_value_t = 7001, value_name = "BASE", requires = "with_redis",
        value_parser = clap::value_parser!(u16).range(1024..=55000))]
    pub redis_port: u16,
}

/// Runs a program that exits with its parent process. Used by `dev` to start Redis servers.
#[derive(Args, Clone, Debug)]
pub struct TetherArgs {
    /// Process ID of the parent
    #[arg(long, value_name = "ID")]
    pub parent: u32,
    /// The program and its arguments
    #[arg(required = true, last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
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
