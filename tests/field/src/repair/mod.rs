//! The repair mode: a seed breaks a cluster, has a tool repair it, and judges the result.

mod damage;
pub mod draw;
mod heal;
mod judge;
mod keys;
mod redis_cli;
pub mod report;
mod rollout;
mod servers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use rustix::process::{Signal, kill_process_group};
use slotkeeper_test_support::TIMEOUT;

use self::damage::Damage;
use self::draw::Scenario;
use self::heal::{Healer, Shell};
use self::judge::{Verdict, judge};
use self::keys::Keys;
use self::rollout::{Rollout, signal_command};
use self::servers::{History, Servers};
use crate::Args;
use crate::deployment::Deployment;
use crate::judge::wait_for_shape;
use crate::layout::Layout;
use crate::operator::{Operator, list_credentials};
use crate::process::log;
use crate::request::Goal;
use crate::security::SLOTKEEPER_USER;

/// The servers drop the keys of a failed atomic migration within this time.
const CLEANUP_TIME: Duration = Duration::from_secs(2);
/// The default node timeout, the spread of the failure reports, and an election.
const FAILOVER_TIME: Duration = Duration::from_secs(28);

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Tool {
    Slotkeeper,
    RedisCli,
}

/// Runs one seed in the current directory and namespaces, and saves its report.
pub fn run(args: &Args, tool: Tool) -> Result<()> {
    let scenario = Scenario::draw(args.seeds[0], &args.faults);
    log(format_args!("seed {}: {scenario}", args.seeds[0]));
    let mut deployment = Deployment::new(&scenario.site, &args.tools)?;
    let shards = deployment.form_cluster()?;
    let layout = wait_for_shape(&deployment, &Goal::keep(shards), 2 * TIMEOUT)?;
    let has_silent_addresses = scenario.has_silent_addresses;
    let mut servers = Servers { deployment, running: BTreeMap::new(), has_dead_nodes: false, has_silent_addresses };
    for (index, &host) in layout.shards.iter().flat_map(|shard| shard.hosts.iter().enumerate()) {
        servers.running.insert(host, History { was_replica: index > 0, ..History::default() });
    }
    break_and_repair(args, tool, &scenario, &mut servers, &layout).inspect_err(|_| {
        servers.log_views("at the failure");
        servers.deployment.save_views();
    })
}

fn break_and_repair(
    args: &Args,
    tool: Tool,
    scenario: &Scenario,
    servers: &mut Servers,
    layout: &Layout,
) -> Result<()> {
    let mut keys = Keys::load(servers, layout)?;
    let controller = Operator::start(&args.binary, &servers.deployment, scenario.has_group)?.controller();
    let credentials = list_credentials(&servers.deployment, SLOTKEEPER_USER);
    let shell = Shell { has_group: scenario.has_group, credentials, process_group: Arc::default() };
    let start = |change| Rollout::start(servers, layout, &shell, controller, change, scenario.moved_slots);
    let rollout = scenario.rollout.map(start).transpose()?;

    let route = rollout.as_ref().map(|rollout| rollout.route);
    let mut damage =
        Damage { servers, keys: &mut keys, random: scenario.random.clone(), route, nodes: BTreeMap::new() };
    for &fault in &scenario.faults {
        damage.inflict(fault).with_context(|| format!("cannot inflict {fault}"))?;
    }
    let broken_at = Instant::now();
    thread::sleep(CLEANUP_TIME);
    keys.record_survivors(servers)?;
    servers.log_views(&format!("after the break, which {} keys have survived", keys.survivors.len()));

    if tool == Tool::RedisCli {
        controller.map(|group| kill_process_group(group, Signal::KILL)).transpose()?;
        signal_command(&shell, Signal::KILL);
    } else if let Some(rollout) = rollout {
        rollout.resume(&shell)?;
    }
    if servers.has_dead_nodes && (tool == Tool::RedisCli || !scenario.is_prompt) {
        thread::sleep(FAILOVER_TIME.saturating_sub(broken_at.elapsed()));
    }
    log("== Repair");
    let started = Instant::now();
    let (verdict, commands) = match tool {
        Tool::Slotkeeper => follow_advice(servers, &keys, &shell)?,
        Tool::RedisCli => redis_cli::fix(servers, &keys, &args.tools)?,
    };
    report::save(&verdict, commands, started.elapsed())?;
    ensure!(verdict.problems.is_empty(), "{}", verdict.problems.join("; "));
    Ok(())
}

/// Returns the verdict, which `check` must share, and the number of commands.
fn follow_advice(servers: &Servers, keys: &Keys, shell: &Shell) -> Result<(Verdict, usize)> {
    let mut healer = Healer::new(servers, shell);
    let result = healer.heal();
    let mut verdict = judge(servers, keys, healer.consent())?;
    match (result, verdict.problems.is_empty()) {
        (Ok(()), true) => {}
        (Ok(()), false) => verdict.problems.insert(0, "`check` exits with 0".to_owned()),
        (Err(error), true) => verdict.problems.push(format!("the servers are healthy, but {error:#}")),
        (Err(error), false) => verdict.problems.insert(0, format!("{error:#}")),
    }
    let settings = servers.deployment.check_settings(&servers.hosts());
    verdict.problems.extend(settings.err().map(|error| format!("{error:#}")));
    Ok((verdict, healer.commands))
}
