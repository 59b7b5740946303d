//! The field test: random routine changes on stock servers, judged from the servers and from real client libraries.
//!
//! [`runner`] starts one process per seed, in its own namespaces. There, [`seed`] builds what [`draw`] has chosen, has
//! the [`operator`] make each [`request`] under its [`faults`], and asks the [`judge`]. See
//! `docs/decisions/0023-field-test.md`. In the [`repair`] mode, a seed breaks its cluster instead. In the
//! [`unattended`] mode, it leaves a long series of faults to a controller group.

mod applications;
mod client;
mod messages;
mod queues;
mod replica_reader;
mod data;
mod deployment;
mod draw;
mod faults;
mod focus;
mod history;
mod interruptions;
mod judge;
mod layout;
mod losses;
mod memory;
mod network;
mod operator;
mod process;
mod records;
mod repair;
mod request;
mod runner;
mod scope;
mod security;
mod seed;
mod unattended;

use std::num::{NonZeroU16, NonZeroUsize};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Parser;

/// Runs random routine changes on stock servers.
#[derive(Parser)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
struct Args {
    /// The seeds to run.
    #[arg(required = true)]
    seeds: Vec<u64>,
    /// The slotkeeper binary to test.
    #[arg(long, default_value = "target/debug/slotkeeper")]
    binary: PathBuf,
    /// The directory of scripts/install-tools.
    #[arg(long, default_value = "target/tools")]
    tools: PathBuf,
    /// Where each seed keeps its files and logs, in a directory that the next run of that seed replaces.
    #[arg(long, default_value = "target/field", default_value_if("unattended", "true", "target/unattended"))]
    logs: PathBuf,
    /// How many seeds run at once.
    #[arg(long, default_value = "5")]
    jobs: NonZeroUsize,
    /// Break each cluster, and repair it with this tool.
    #[arg(long, value_name = "TOOL")]
    repair: Option<repair::Tool>,
    /// Break the clusters with these faults instead of the drawn ones.
    #[arg(long, requires = "repair", value_delimiter = ',')]
    faults: Vec<repair::draw::Fault>,
    /// Interrupt a slow scale-out with a dead replica, a switchover and a roll.
    #[arg(long, conflicts_with = "repair")]
    interrupt: bool,
    /// Leave faults to a group that heals automatically, during a slow rollout. Seed 0 has no faults.
    #[arg(long, conflicts_with_all = ["repair", "interrupt"])]
    unattended: bool,
    /// For how long an unattended seed begins new faults.
    #[arg(long, requires = "unattended", default_value = "15")]
    minutes: NonZeroU16,
    /// Only print what the seeds draw.
    #[arg(long)]
    list: bool,
    /// Run one seed in the current directory and namespaces.
    #[arg(long, hide = true)]
    isolated: bool,
}

impl Args {
    fn draw(&self, seed: u64) -> draw::Scenario {
        if self.interrupt { draw::Scenario::draw_interrupted(seed) } else { draw::Scenario::draw(seed) }
    }
}

fn main() -> ExitCode {
    if let Err(error) = run(&Args::parse()) {
        eprintln!("field test: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(args: &Args) -> Result<()> {
    if args.list {
        for &seed in &args.seeds {
            match args.repair {
                Some(_) => println!("seed {seed}: {}", repair::draw::Scenario::draw(seed, &args.faults)),
                None if args.unattended => println!("{}", unattended::draw::Scenario::draw(seed).preview()),
                None => println!("{}", args.draw(seed)),
            }
        }
        Ok(())
    } else if args.isolated {
        ensure!(std::process::id() == 1, "a seed changes the network and the mounts, so it needs its own namespaces");
        match args.repair {
            Some(tool) => repair::run(args, tool),
            None if args.unattended => unattended::run(args),
            None => seed::run(&args.draw(args.seeds[0]), &args.binary, &args.tools),
        }
    } else if let Some(tool) = args.repair {
        repair::report::run_all(args, tool)
    } else if args.unattended {
        unattended::report::run_all(args)
    } else {
        runner::run(args)
    }
}
