//! `slotkeeper cluster stats`: prints the keys, bytes and load of each slot, in the format that `plan create --stats`
//! reads to balance a cluster by them.
//!
//! The controller reads the numbers from the servers. They report load only as a counter of CPU time, so `--duration`
//! takes two samples and prints the difference.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use slotkeeper_client::ClusterClient;
use slotkeeper_core::domain::{ClusterName, Slot, format_millis};
use slotkeeper_core::wire::{LiveStatisticsView, SlotStatistics, StatisticsView};

use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::{Settings, duration};

#[derive(Args, Clone, Debug)]
pub struct StatsArgs {
    /// Cluster name [default: the value of --cluster]
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
    /// Also sample load for this long and report CPU microseconds per slot in the ops column (requires
    /// cluster-slot-stats-enabled on Valkey 8 or Redis 8.2)
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub duration: Option<Duration>,
}

pub fn stats(args: &StatsArgs, cluster: &ClusterClient, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let mut sample = api.call_while("reading the slot statistics", cluster.statistics())?;
    // The CPU microseconds of each slot during `--duration`. The file format calls its load column `ops`.
    let mut load = None;
    if let Some(period) = args.duration {
        let before = cpu_times(&sample)?;
        let period_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
        settings.output.note(&format!("measuring for {}", format_millis(period_ms)));
        std::thread::sleep(period);
        sample = api.call_while("reading the slot statistics", cluster.statistics())?;
        load = Some(deltas(&before, &cpu_times(&sample)?));
    }
    // A column is printed only if every slot has a value for it.
    let with_bytes = sample.slots.iter().all(|entry| entry.bytes.is_some());
    if settings.output.is_human_readable() {
        return settings.output.text(&csv(&sample, with_bytes, load.as_ref()));
    }
    let row = |entry: &slotkeeper_core::wire::LiveSlotView| SlotStatistics {
        slot: entry.slot,
        keys: Some(entry.keys),
        bytes: entry.bytes.filter(|_| with_bytes),
        ops: load.as_ref().map(|load| load[&entry.slot]),
    };
    let slots = sample.slots.iter().map(row).collect();
    settings.output.json(&StatisticsView { taken_at: sample.taken_at, slots })
}

/// Returns cumulative CPU microseconds per slot. Fails unless every slot has a value.
fn cpu_times(sample: &LiveStatisticsView) -> Result<BTreeMap<Slot, u64>, CliError> {
    let times: BTreeMap<Slot, u64> =
        sample.slots.iter().filter_map(|entry| Some((entry.slot, entry.busy_us?))).collect();
    let missing: Vec<Slot> =
        sample.slots.iter().filter(|entry| entry.busy_us.is_none()).map(|entry| entry.slot).collect();
    if missing.is_empty() {
        return Ok(times);
    }
    let ranges: Vec<String> =
        slotkeeper_core::domain::ranges_of(missing).iter().take(4).map(ToString::to_string).collect();
    Err(CliError::Exit(
        Exit::Conflict,
        format!(
            "no CPU statistics for slots {}: on each server, run CONFIG SET cluster-slot-stats-enabled yes \
             (Valkey 8) or CONFIG SET cluster-slot-stats-enabled cpu (Redis 8.2)",
            ranges.join(",")
        ),
    ))
}

/// Returns the CPU microseconds that each slot used between two samples. If a counter decreased, assumes that a server
/// restart reset it to zero.
fn deltas(before: &BTreeMap<Slot, u64>, after: &BTreeMap<Slot, u64>) -> BTreeMap<Slot, u64> {
    let added = |slot: &Slot, now: u64| match before.get(slot) {
        Some(before) if *before <= now => now - before,
        _ => now,
    };
    after.iter().map(|(slot, now)| (*slot, added(slot, *now))).collect()
}

fn csv(sample: &LiveStatisticsView, with_bytes: bool, load: Option<&BTreeMap<Slot, u64>>) -> String {
    let mut text = format!("# taken_at: {}\nslot,keys", sample.taken_at);
    if with_bytes {
        text += ",bytes";
    }
    if load.is_some() {
        text += ",ops";
    }
    for entry in &sample.slots {
        let _ = write!(text, "\n{},{}", entry.slot, entry.keys);
        if with_bytes && let Some(bytes) = entry.bytes {
            let _ = write!(text, ",{bytes}");
        }
        if let Some(load) = load {
            let _ = write!(text, ",{}", load[&entry.slot]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::Instant;
    use slotkeeper_core::wire::{LiveSlotView, Timestamp};

    use super::*;

    fn sample(slots: &[(u16, u64, Option<u64>, Option<u64>)]) -> LiveStatisticsView {
        let entry = |(slot, keys, bytes, busy_us): &(u16, u64, Option<u64>, Option<u64>)| LiveSlotView {
            slot: Slot::new(*slot).unwrap(),
            keys: *keys,
            bytes: *bytes,
            busy_us: *busy_us,
        };
        let taken_at = Timestamp(Instant(1_772_460_240_000));
        LiveStatisticsView { taken_at, slots: slots.iter().map(entry).collect() }
    }

    #[test]
    fn csv_matches_the_plan_statistics_format() {
        let first = cpu_times(&sample(&[(3, 1, Some(90), Some(100)), (4, 0, Some(0), Some(50))])).unwrap();
        let last = sample(&[(3, 2, Some(180), Some(160)), (4, 0, Some(0), Some(7))]);
        let load = deltas(&first, &cpu_times(&last).unwrap());
        let header = "# taken_at: 2026-03-02T14:04:00Z\nslot,keys";
        assert_eq!(csv(&last, true, Some(&load)), format!("{header},bytes,ops\n3,2,180,60\n4,0,0,7"));
        assert_eq!(csv(&last, false, None), format!("{header}\n3,2\n4,0"));
    }

    #[test]
    fn missing_cpu_statistics_error_names_the_slots() {
        let Err(CliError::Exit(_, message)) =
            cpu_times(&sample(&[(3, 1, None, Some(1)), (4, 1, None, None), (5, 1, None, None)]))
        else {
            panic!("expected an error");
        };
        assert!(message.contains("no CPU statistics for slots 4-5: on each server"), "{message}");
    }
}
