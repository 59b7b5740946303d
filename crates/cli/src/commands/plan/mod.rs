//! `slotkeeper plan`: proposes, reviews and starts plans one step at a time, where `apply` does all steps in one
//! command.
//!
//! This file dispatches the subcommands and prints a plan. Only `offline` needs no controller: it runs the planner in
//! this process, on a cluster that it reads from a file.

mod args;
mod create;
mod decide;
mod inspect;
mod offline;
mod cluster_file;
mod statistics;

use std::time::{SystemTime, UNIX_EPOCH};

pub use args::{PlanCommand, PlanCreateArgs};
pub use create::propose;
use slotkeeper_core::domain::{Instant, SlotTable};
use slotkeeper_core::wire::plan::{PlanStatus, PlanView};
use slotkeeper_render::html::{Export, Mode, Review};
use slotkeeper_render::screen::Screen;

use self::decide::Ending;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::proposal::require_approvable;
use crate::term::output::OutputFormat;

pub fn run(command: PlanCommand, settings: &Settings) -> Result<(), CliError> {
    match command {
        PlanCommand::Create(args) => match &args.offline {
            Some(file) => create_offline(file, &args, settings),
            None => create::create(&args, settings),
        },
        PlanCommand::List(args) => inspect::list(&args, settings),
        PlanCommand::Show(args) => inspect::show_one(&args, settings),
        PlanCommand::Diff(args) => inspect::run(&args, settings),
        PlanCommand::Approve(args) => decide::approve(&args, settings),
        PlanCommand::Reject(args) => decide::end(&args, Ending::Reject, settings),
        PlanCommand::Withdraw(args) => decide::end(&args, Ending::Withdraw, settings),
        PlanCommand::Refresh(args) => create::refresh(&args, settings),
        PlanCommand::Start(args) => decide::start(&args, settings),
    }
}

/// Computes a plan for the cluster in `file`, and prints it as if it had just been proposed.
fn create_offline(file: &str, args: &PlanCreateArgs, settings: &Settings) -> Result<(), CliError> {
    let offline::OfflinePlan { plan, table } = offline::create(file, args, settings.output)?;
    let mut view = PlanView::new(&plan, PlanStatus::proposed(&plan));
    view.title = slotkeeper_render::screen::plan_title(&view);
    if settings.output.format == OutputFormat::Html {
        print_html(&view, Some(&table), cluster_file::OFFLINE, settings)?;
    } else if settings.output.is_human_readable() {
        // Nothing stores an offline plan, but `stored: false` would end the output with the note for `--dry-run`.
        // `Screen` recognizes an offline plan by itself, and suggests no command to approve it.
        let options = ShowOptions { cluster: cluster_file::OFFLINE, full: args.full, stored: true };
        show(&view, &options, settings)?;
    } else {
        settings.output.json(&view)?;
    }
    // The plan is printed even if one of its safety checks has failed, but the command then exits with an error.
    require_approvable(&view.checks)?;
    detailed_exit(args.detailed_exitcode && !view.actions.is_empty())
}

/// Returns whether the command supports `-o html`.
pub fn supports_html(command: &PlanCommand) -> bool {
    match command {
        PlanCommand::Create(args) => args.offline.is_some(),
        PlanCommand::Show(args) => args.slot.is_none() && args.shard.is_none(),
        _ => false,
    }
}

/// Prints the review page as a self-contained file. `table` has the owners of the slots that the plan does not move.
fn print_html(plan: &PlanView, table: Option<&SlotTable>, cluster: &str, settings: &Settings) -> Result<(), CliError> {
    let page = Export { review: Review::new(plan, table, Mode::Export), cluster, now: now().into() };
    settings.output.text(&page.to_string())
}

/// Implements `--detailed-exitcode`: if `not_empty` is set, exits with code 10 to signal that the plan has actions.
fn detailed_exit(not_empty: bool) -> Result<(), CliError> {
    if not_empty { Err(CliError::Exit(Exit::NotEmpty, String::new())) } else { Ok(()) }
}

/// Prints a plan as text for the terminal.
fn show(plan: &PlanView, options: &ShowOptions<'_>, settings: &Settings) -> Result<(), CliError> {
    let wide = settings.output.format == OutputFormat::Wide;
    let global_flags = settings.global_flags();
    let output = settings.output;
    let ShowOptions { cluster, full, stored } = *options;
    let color = output.color;
    let screen = Screen { plan, cluster, global_flags: Some(&global_flags), now: now(), full, wide, stored, color };
    output.text(&screen.render())
}

struct ShowOptions<'a> {
    cluster: &'a str,
    /// Whether to list every shard and range.
    full: bool,
    /// False for `--dry-run`. The output then ends by saying that nothing was changed or stored.
    stored: bool,
}

/// Returns the wall-clock time.
pub fn now() -> Instant {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Instant(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
