//! The unattended mode: a controller group deals with a series of faults during a slow rollout. The test only restarts
//! processes and approves the plans that the webhook announces.

mod approver;
mod client;
pub mod draw;
mod judge;
mod keys;
mod members;
pub mod report;
mod rollout;
mod servers;
mod webhook;

use std::os::unix::fs::symlink;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use slotkeeper_test_support::TIMEOUT;

use self::approver::Approver;
use self::draw::{Fault, MIN_FAULTS, Outage, OutageKind, Role, Scenario};
use self::keys::{Exposure, Keys, WRITE_INTERVAL};
use self::members::Members;
use self::rollout::Rollout;
use self::servers::Servers;
use self::webhook::Inbox;
use crate::Args;
use crate::deployment::Deployment;
use crate::judge::wait_for_shape;
use crate::layout::Shard;
use crate::network::Host;
use crate::operator::BINARY_LINK;
use crate::operator::rest::{APPROVER, CLUSTER, OPERATOR};
use crate::process::{log, repeat_during, retry_every};
use crate::request::{Goal, Request};

/// A dozen seeds share two cores.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The cluster must be whole this long after a server's return.
const HEALING_TIMEOUT: Duration = Duration::from_secs(240);
/// A false alarm at the end of a rollout has outlasted slotkeeper's grace period after this time.
const QUIET_TIME: Duration = Duration::from_secs(45);
/// A replica has every write that its primary answered this long ago.
const MAX_REPLICATION_LAG: Duration = Duration::from_secs(3);
/// A primary that returns can answer writes for this long before it hears of its successor.
const MAX_DEMOTION_DELAY: Duration = Duration::from_secs(5);

struct Seed {
    servers: Servers,
    members: Members,
    inbox: Inbox,
    rollout: Rollout,
    incidents: Vec<Incident>,
}

/// What has become of a fault.
struct Incident {
    fault: Fault,
    started_at: Instant,
    /// The outage of a primary puts its latest writes at risk.
    exposure: Option<Exposure>,
    /// The index of the staying shard whose primary has crashed.
    crashed_shard: Option<usize>,
    has_failover: bool,
    /// The time from the return of an empty server until it had synchronized.
    sync_time: Option<Duration>,
    /// The time from the return of the server until the cluster was whole.
    healing_time: Option<Duration>,
    is_healed: bool,
}

/// Runs one seed in the current directory and namespaces, and saves its report.
pub fn run(args: &Args) -> Result<()> {
    let started = Instant::now();
    let mut scenario = Scenario::draw(args.seeds[0]);
    log(&scenario);
    let period = Duration::from_secs(60 * u64::from(args.minutes.get()));
    let (mut seed, mut keys) = Seed::set_up(args, &scenario, period).context("the setup failed")?;
    let mut approver = Approver::new(seed.members.admin.create_caller(APPROVER, "approver")?, seed.inbox.clone());

    let result = repeat_during(
        POLL_INTERVAL,
        || approver.read_messages(),
        || {
            repeat_during(WRITE_INTERVAL, || keys.write(), || seed.endure(&mut scenario, period))?;
            judge::judge(&mut seed, &keys)
        },
    );
    let result = result.and_then(|summary| {
        ensure!(approver.refusals.is_empty(), "{}", approver.refusals.join("; "));
        Ok(summary)
    });
    if result.is_err() {
        seed.save_views();
    }
    let approvals: Vec<_> = approver.approvals.into_values().collect();
    report::save(&result, &seed.incidents, &approvals, started.elapsed())?;
    result.map(drop)
}

impl Seed {
    /// Starts the servers and the group, loads the keys, and proposes the rollout.
    fn set_up(args: &Args, scenario: &Scenario, period: Duration) -> Result<(Self, Keys)> {
        let mut deployment = Deployment::new(&scenario.site, &args.tools)?;
        let shards = deployment.form_cluster()?;
        let layout = wait_for_shape(&deployment, &Goal::keep(shards), 2 * TIMEOUT)?;
        let keys = Keys::load(&deployment, &layout, scenario.random.clone())?;
        let request = Request::new(scenario.change, &layout, || deployment.allocate_host());
        let new_hosts: Vec<_> = request.additions.iter().map(|addition| addition.host).collect();
        deployment.start_servers(&new_hosts)?;

        symlink(&args.binary, BINARY_LINK)?;
        let inbox = Inbox::open()?;
        let members = Members::start(&deployment)?;
        let author = members.admin.create_caller(OPERATOR, "operator")?;
        // The outages stretch the rollout over the rest of the period.
        let duration = period * 2 / 3;
        let rollout = Rollout::propose(author, &deployment, &request, request.goal.estimate_moves(&layout), duration)?;
        let has_silent_addresses = scenario.has_silent_addresses();
        let servers =
            Servers { deployment, staying: request.goal.shards, leaving: request.removals, has_silent_addresses };
        Ok((Self { servers, members, inbox, rollout, incidents: Vec::new() }, keys))
    }

    /// Begins faults for `period`, and then waits for the end of the rollout.
    fn endure(&mut self, scenario: &mut Scenario, period: Duration) -> Result<()> {
        self.rollout.wait_for_progress()?;
        if !scenario.has_faults() {
            self.rollout.wait_for_end()?;
            thread::sleep(QUIET_TIME);
            return Ok(());
        }
        let started = Instant::now();
        loop {
            let index = self.incidents.len();
            let fault = scenario.draw_fault(index);
            if index >= MIN_FAULTS && started.elapsed() + fault.pause > period {
                return self.rollout.wait_for_end();
            }
            thread::sleep(fault.pause);
            let shards = wait(HEALING_TIMEOUT, || self.servers.observe(None));
            let shards = shards.with_context(|| format!("the cluster is not whole before fault {}", index + 1))?;
            log(format_args!("== Fault {}: {fault}", index + 1));
            self.inflict(fault, &shards).with_context(|| format!("fault {} ({fault})", index + 1))?;
        }
    }

    /// Returns when the cluster and the group are whole again, and the rollout is not blocked.
    fn inflict(&mut self, fault: Fault, shards: &[Shard]) -> Result<()> {
        let mut incident = Incident::begin(fault);
        let result = thread::scope(|scope| {
            let members = &mut self.members;
            let killer = fault.leader_death.map(|death| scope.spawn(move || members.kill_leader(death)));
            if let Some(outage) = fault.outage {
                incident.follow_outage(&mut self.servers, outage, shards)?;
            }
            killer.map_or(Ok(()), |killer| killer.join().unwrap())
        });
        // A member that has exited explains any other failure.
        let result = self.members.check_running().and(result).and_then(|()| {
            // The rollout can report the previous incident late.
            self.rollout.may_suspect_loss =
                incident.may_hide_loss() || self.incidents.last().is_some_and(Incident::may_hide_loss);
            self.rollout.wait_until_unblocked()
        });
        incident.is_healed = result.is_ok();
        self.incidents.push(incident);
        result.map(drop)
    }

    /// Saves what the servers and the group report, for the analysis of a failure.
    fn save_views(&self) {
        self.servers.deployment.save_views();
        for path in ["", "/drift", "/plans"] {
            match self.members.admin.get(&format!("{CLUSTER}{path}")) {
                Ok(body) => log(body),
                Err(error) => log(format_args!("{error:#}")),
            }
        }
    }
}

impl Incident {
    fn begin(fault: Fault) -> Self {
        Self {
            fault,
            started_at: Instant::now(),
            exposure: None,
            crashed_shard: None,
            has_failover: false,
            sync_time: None,
            healing_time: None,
            is_healed: false,
        }
    }

    /// Whether the rollout may be unable to tell if a crashed target has lost keys. Only the leader knew which keys the
    /// target had not yet replicated. A target that restarts as the primary replaces the keys of its replicas.
    const fn may_hide_loss(&self) -> bool {
        self.crashed_shard.is_some() && (self.fault.leader_death.is_some() || !self.has_failover)
    }

    /// Causes the outage in one of `shards`, and waits until the cluster is whole.
    fn follow_outage(&mut self, servers: &mut Servers, outage: Outage, shards: &[Shard]) -> Result<()> {
        let (shard, victim) = choose_victim(outage, shards);
        let exposed_since = Instant::now().checked_sub(MAX_REPLICATION_LAG).context("the clock has just started")?;
        let host = servers.cause_outage(outage, shard, victim)?;
        let returned_at = Instant::now();
        if outage.role == Role::Primary {
            let period = exposed_since..returned_at + MAX_DEMOTION_DELAY;
            self.exposure = Some(Exposure { server: victim.ip().into(), period });
            if outage.kind != OutageKind::Stall {
                self.crashed_shard = servers.staying.iter().position(|shard| shard.hosts.contains(&host));
            }
        }

        let shards = wait(HEALING_TIMEOUT, || {
            let result = servers.observe(Some(host));
            if outage.kind == OutageKind::EmptyReturn && self.sync_time.is_none() && servers.is_synchronized(host) {
                self.sync_time = Some(returned_at.elapsed());
                log(format_args!("{host} has synchronized"));
            }
            result
        });
        let shards = shards.with_context(|| format!("the cluster is not whole after the return of {host}"))?;
        log("The cluster is whole");
        servers.follow_swaps(&shards);
        self.healing_time = Some(returned_at.elapsed());
        self.has_failover = outage.role == Role::Primary && shards.iter().any(|shard| shard.replicas().contains(&host));
        Ok(())
    }
}

fn choose_victim(outage: Outage, shards: &[Shard]) -> (&Shard, Host) {
    let shard = &shards[outage.choice % shards.len()];
    let victim = match outage.role {
        Role::Primary => shard.primary(),
        Role::Replica => shard.replicas()[outage.choice / shards.len() % shard.replicas().len()],
    };
    (shard, victim)
}

/// Polls once per second until `poll` succeeds, or returns its last error after `timeout`.
fn wait<T>(timeout: Duration, poll: impl FnMut() -> Result<T>) -> Result<T> {
    retry_every(POLL_INTERVAL, timeout, poll)
}
