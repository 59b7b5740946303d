//! The client commands of the `slotkeeper` binary.
//!
//! The binary parses the command line and calls [`run`], which resolves the settings, runs the command, and turns its
//! error into an exit code. Commands reach a controller only through the SDK's HTTP client. Those that work without a
//! controller group get a controller in their own process from the binary, through the hooks in [`local`].

mod error;
mod term;
mod settings;
mod api;
mod shared;
mod commands;
pub mod help;
pub mod local;
pub mod spelling;
pub mod paths;
pub mod text_file;
pub mod toml_file;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use clap_complete::Shell;

pub use self::commands::snapshot::{
    SaveArgs, SnapshotError, VerifyArgs, create_group, save as save_snapshot, verify as verify_snapshot,
};
use self::commands::{
    apply, audit, check, cluster, compare, config, init, login, maintenance, member, node, plan, rollout, shard, slot,
    status, token, topology, whoami,
};
use self::error::CliError;
use self::local::LocalHooks;
pub use self::settings::GlobalArgs;
use self::settings::Settings;
pub use self::shared::args::DriverArg;
use self::term::output::{OutputFormat, report_error};

/// Client and offline commands.
#[derive(Subcommand, Clone, Debug)]
pub enum ClientCommand {
    /// Add or drain servers, repair a cluster, or make it match a file
    Apply(Box<apply::ApplyArgs>),
    /// Check slot coverage, node health and drift; exits with 3 on a problem
    Check(check::CheckArgs),
    /// Restart, upgrade or stop servers without an outage
    #[command(subcommand)]
    Maintenance(maintenance::MaintenanceCommand),
    /// Show the status of a controller, its Raft group and its clusters
    Status,
    /// Manage clusters
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Inspect and change nodes; plan create adds and drains them
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage the shards of a cluster
    #[command(subcommand)]
    Shard(shard::ShardCommand),
    /// Propose, review and start plans
    #[command(subcommand)]
    Plan(plan::PlanCommand),
    /// Monitor and control rollouts
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// Show the topology that is published to clients
    #[command(subcommand)]
    Topology(topology::TopologyCommand),
    /// Look up slots and keys
    #[command(subcommand)]
    Slot(slot::SlotCommand),
    /// Compare the cost of a scaling event across hash families (no controller needed)
    Compare(Box<compare::CompareArgs>),
    /// Write the configuration, certificates and secrets of a new group
    Init(init::InitArgs),
    /// Manage Raft group members
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Manage bearer tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Sign in with the group's identity provider
    Login(login::LoginArgs),
    /// End the session of `login`
    Logout,
    /// Show the name, role and clusters of the configured token
    Whoami,
    /// Read the audit log
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Inspect the client configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Print a shell completion script
    Completions {
        /// Target shell
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Generate man pages for all commands
    Man {
        /// Output directory, created if missing
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

/// Runs a command and returns its exit code. `program` is the root command, used for completions and man pages.
#[must_use]
pub fn run(global: &GlobalArgs, command: ClientCommand, program: clap::Command, local: LocalHooks) -> ExitCode {
    // Do not load TLS files for `init`: the client configuration may name a CA file that it will create.
    let is_offline = matches!(command, ClientCommand::Init(_));
    let resolve = if is_offline { Settings::resolve_offline } else { Settings::resolve };
    let outcome = resolve(global).and_then(|settings| dispatch(command, &settings, program, local));
    outcome.map_or_else(report_error, |()| ExitCode::SUCCESS)
}

fn dispatch(
    command: ClientCommand,
    settings: &Settings,
    program: clap::Command,
    local: LocalHooks,
) -> Result<(), CliError> {
    if settings.output.format == OutputFormat::Html
        && !matches!(&command, ClientCommand::Plan(plan) if plan::supports_html(plan))
    {
        return Err(CliError::invalid(
            "-o html renders an entire plan; use it with `plan show` or `plan create --offline`",
        ));
    }
    if settings.output.format == OutputFormat::Markdown
        && !matches!(&command, ClientCommand::Apply(args) if args.dry_run)
    {
        return Err(CliError::invalid("-o markdown renders a plan for a pull request; use it with `apply --dry-run`"));
    }
    match command {
        ClientCommand::Apply(args) => apply::run(&args, settings, local.start),
        ClientCommand::Check(args) => check::run(&args, settings, local.start),
        ClientCommand::Maintenance(command) => maintenance::run(&command, settings, local.start),
        ClientCommand::Status => status::run(settings),
        ClientCommand::Cluster(command) => cluster::run(command, settings, local),
        ClientCommand::Node(command) => node::run(command, settings),
        ClientCommand::Shard(command) => shard::run(command, settings),
        ClientCommand::Plan(command) => plan::run(command, settings),
        ClientCommand::Rollout(command) => rollout::run(command, settings),
        ClientCommand::Topology(command) => topology::run(&command, settings),
        ClientCommand::Slot(command) => slot::run(&command, settings),
        ClientCommand::Compare(args) => compare::run(&args, settings),
        ClientCommand::Init(args) => init::run(&args, settings),
        ClientCommand::Member(command) => member::run(command, settings),
        ClientCommand::Token(command) => token::run(command, settings),
        ClientCommand::Login(args) => login::login(&args, settings),
        ClientCommand::Logout => login::logout(settings),
        ClientCommand::Whoami => whoami::run(settings),
        ClientCommand::Audit(command) => audit::run(&command, settings),
        ClientCommand::Config(command) => config::run(&command, settings),
        ClientCommand::Completions { shell } => completions(shell, program, settings),
        ClientCommand::Man { dir } => man(&dir, program),
    }
}

fn completions(shell: Shell, mut program: clap::Command, settings: &Settings) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, "slotkeeper", &mut script);
    settings.output.text(&String::from_utf8_lossy(&script))
}

fn man(dir: &Path, program: clap::Command) -> Result<(), CliError> {
    let written = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(program, dir));
    written.map_err(|error| CliError::error(error.to_string()).context(dir.display()))
}
