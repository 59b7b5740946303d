//! Cuts the cluster bus and fails sources over.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use slotkeeper_test_support::TIMEOUT;

use super::draw::{Cut, Failover, Side};
use super::watch::Route;
use super::{Injector, POLL_INTERVAL, Watch};
use crate::deployment::list_bus_ports;
use crate::judge::SETTLE_TIMEOUT;
use crate::losses::Exposure;
use crate::network::{Host, block_ports, unblock_ports};
use crate::process::{log, retry, run_script};

/// How long a failover waits for a hand-over that the cut hides from the replica. slotkeeper may never attempt one.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Redis gives up a manual failover after 5 s.
const MANUAL_ELECTION_TIMEOUT: Duration = Duration::from_secs(6);
/// The detection of the crash, and two elections, which Redis starts four node timeouts apart.
const CRASH_ELECTION_TIMEOUT: Duration = Duration::from_secs(100);
/// A replica has every write that its primary acknowledged this long ago.
const MAX_REPLICATION_LAG: Duration = Duration::from_secs(1);

impl Injector<'_> {
    /// Returns the outcome once the bus is whole and all servers run again.
    pub(super) fn cause_outage(
        &mut self,
        route: Route,
        cut: Option<Cut>,
        failover: Option<Failover>,
    ) -> Result<String> {
        log(format_args!("Slots are moving from {} to {}", route.source, route.target));
        let mut timer = None;
        if let Some(Cut { side, seconds }) = cut {
            let host = if side == Side::Source { route.source } else { route.target };
            self.effects.disturbed.push(host);
            block_ports(host, &list_bus_ports())?;
            log(format_args!("{host} is off the bus"));
            timer = Some(thread::spawn(move || {
                thread::sleep(Duration::from_secs(seconds));
                unblock_ports(host).inspect(|_| log(format_args!("{host} is back on the bus")))
            }));
            self.watch.refresh();
            self.poll(HAND_OVER_TIMEOUT, |watch| watch.find_new_slot(route.target));
        }
        let failover = failover.map(|failover| self.fail_over(route.source, failover));
        let cut = timer.map(|timer| timer.join().unwrap()).transpose()?.map(|packets| match packets {
            0 => "cut MISSED, no packet dropped".to_owned(),
            _ => format!("cut landed, {packets} packets dropped"),
        });
        Ok(cut.into_iter().chain(failover.transpose()?).collect::<Vec<_>>().join(", "))
    }

    fn fail_over(&mut self, source: Host, failover: Failover) -> Result<String> {
        let replicas = self.watch.list_replicas(source);
        let slots = self.watch.list_slots(source);
        if replicas.is_empty() || slots.is_empty() {
            return Ok(format!("failover MISSED, {source} has no slot or no replica left"));
        }
        let find_successor = |watch: &Watch| replicas.iter().copied().find(|&host| watch.is_primary(host));
        let since = Instant::now().checked_sub(MAX_REPLICATION_LAG).context("the clock has only just started")?;
        let expose = || Exposure { slots: slots.clone(), period: since..Instant::now() };
        let successor = if failover == Failover::Crash {
            log(format_args!("Killing {source}"));
            run_script(&format!("sh server stop {source} KILL"))?;
            self.effects.disturbed.push(source);
            self.effects.crashed = Some(source);
            self.effects.unreplicated = Some(expose());
            // Without persistence, a primary that returns before the election empties its replicas.
            let successor = self.poll(CRASH_ELECTION_TIMEOUT, find_successor);
            let successor = successor.with_context(|| format!("no replica of the dead {source} was elected"))?;
            log(format_args!("Starting {source}"));
            run_script(&format!("sh server start {source}"))?;
            retry(TIMEOUT, || self.deployment.call(source, "PING"))?;
            successor
        } else {
            let command = if failover == Failover::Forced { "CLUSTER FAILOVER FORCE" } else { "CLUSTER FAILOVER" };
            log(format_args!("Sending {command} to {}", replicas[0]));
            self.deployment.call(replicas[0], command)?;
            let Some(successor) = self.poll(MANUAL_ELECTION_TIMEOUT, find_successor) else {
                return Ok("failover landed, nobody elected".to_owned());
            };
            successor
        };
        // The former primary acknowledges writes until it hears of its successor.
        self.poll(SETTLE_TIMEOUT, |watch| watch.list_slots(source).is_empty().then_some(()));
        let mut outcome = format!("failover landed, {successor} elected");
        if failover == Failover::Forced {
            self.effects.unreplicated = Some(expose());
            if self.restart_after_assertion(source)? {
                outcome += ", the former primary CRASHED";
            }
        }
        self.effects.failed_over = Some(expose());
        Ok(outcome)
    }

    /// Restarts a server after the crash of Redis 8.8.0 that `docs/guarantees.md` warns of, as its supervisor would.
    fn restart_after_assertion(&mut self, host: Host) -> Result<bool> {
        let is_down = self.deployment.call(host, "PING").is_err();
        if !is_down
            || !std::fs::read_to_string(format!("{host}/log"))?.contains("!(isPausedActions(PAUSE_ACTION_REPLICA)")
        {
            return Ok(false);
        }
        log(format_args!("Starting {host}, which has failed an assertion"));
        self.effects.disturbed.push(host);
        self.effects.crashed = Some(host);
        run_script(&format!("sh server start {host}"))?;
        retry(TIMEOUT, || self.deployment.call(host, "PING")).map(|_| true)
    }

    fn poll<T>(&mut self, timeout: Duration, find: impl Fn(&Watch) -> Option<T>) -> Option<T> {
        let started = Instant::now();
        loop {
            thread::sleep(POLL_INTERVAL);
            self.watch.refresh();
            let found = find(&self.watch);
            if found.is_some() || started.elapsed() > timeout {
                return found;
            }
        }
    }
}
