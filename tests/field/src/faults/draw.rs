//! Chooses the faults of a request. This module is pure.

use std::fmt;

use rand::RngExt as _;

use crate::draw::{Change, MAX_REPLICAS, Random, Step, Surface, pick};

#[derive(Clone, Copy)]
pub struct Fault {
    pub kind: Kind,
    pub moment: Moment,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `apply` gets SIGKILL, and its state directory is lost.
    Kill,
    /// The operator pauses the rollout for a few seconds, or interrupts `apply` and repeats it.
    Pause,
    Rival(Rival),
    /// With both, the failover begins during the cut.
    Outage {
        cut: Option<Cut>,
        failover: Option<Failover>,
    },
}

/// The command of a second operator, who has another state directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rival {
    Reweight,
    Roll,
}

/// A primary is off the cluster bus. Its clients and replicas still reach it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    pub side: Side,
    pub seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Source,
    Target,
}

/// How a replica of the source takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failover {
    Manual,
    Forced,
    /// The primary gets SIGKILL, and restarts after the election.
    Crash,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// Together with the request.
    Start,
    /// When a server first joins, leaves, stops or changes its role.
    NodeChange,
    /// During a move, once this share of the request's slots has moved.
    Move { percent: usize },
}

/// Returns the faults of `step` in their order. `replicas` has each shard's number of replicas before it.
pub fn draw_faults(random: &mut Random, step: &Step, earlier: &[Step], replicas: &[usize]) -> Vec<Fault> {
    let is_reweight = |step: &Step| matches!(step.change, Change::Reweight { .. });
    let can_fail_over = match step.change {
        Change::DrainShard { shard } | Change::ReplaceShard { shard } => Some(replicas[shard] > 0),
        Change::Reweight { shard, .. } => Some(replicas.iter().sum::<usize>() > replicas[shard]),
        Change::AddShard { .. } | Change::DropLastHosts | Change::Rebalance => {
            Some(replicas.iter().any(|&count| count > 0))
        }
        _ => None,
    };
    let moves_slots = can_fail_over.is_some();
    let is_roll = step.change == Change::Roll;
    let is_apply = step.surface != Surface::Rest && !is_roll;
    // Earlier weights are lost with the state directory, and only a file states them again.
    let can_kill = is_apply && (step.surface == Surface::File || !earlier.iter().any(is_reweight));
    let early = Moment::Move { percent: random.random_range(1..=30) };
    let choices = [
        (4, can_kill && moves_slots, Kind::Kill, early),
        (2, can_kill && !is_reweight(step) && step.change != Change::Rebalance, Kind::Kill, Moment::NodeChange),
        (2, moves_slots, Kind::Rival(Rival::Reweight), early),
        (1, is_apply, Kind::Rival(Rival::Reweight), Moment::Start),
        (1, is_roll, Kind::Rival(Rival::Reweight), Moment::NodeChange),
        (1, is_roll, Kind::Rival(Rival::Roll), Moment::NodeChange),
    ];
    let lots: Vec<_> = choices
        .into_iter()
        .filter(|&(_, applies, ..)| applies)
        .flat_map(|(count, _, kind, moment)| vec![Fault { kind, moment }; count])
        .collect();
    let mut faults = Vec::new();
    if !lots.is_empty() && (is_roll || random.random_ratio(3, 5)) {
        faults.push(pick(random, &lots));
    }
    if let Some(can_fail_over) = can_fail_over
        && faults.iter().all(|fault| fault.moment == early)
        && random.random_ratio(9, 10)
    {
        let first_percent = if faults.is_empty() { 1 } else { 35 };
        let moment = Moment::Move { percent: random.random_range(first_percent..=70) };
        faults.push(Fault { kind: draw_outage(random, can_fail_over, replicas), moment });
    }
    faults
}

/// Begins some of the requests that have faults during their moves with a pause.
pub fn insert_pauses(random: &mut Random, steps: &mut [Step]) {
    for step in steps {
        let is_moving = matches!(step.faults.first(), Some(Fault { moment: Moment::Move { .. }, .. }));
        // A lack of memory can block the rollout, which then cannot be paused.
        if is_moving && step.room.is_none() && random.random_ratio(1, 2) {
            let moment = Moment::Move { percent: random.random_range(1..=5) };
            step.faults.insert(0, Fault { kind: Kind::Pause, moment });
        }
    }
}

fn draw_outage(random: &mut Random, can_fail_over: bool, replicas: &[usize]) -> Kind {
    let mut failovers = vec![Failover::Manual, Failover::Manual, Failover::Forced];
    // A spare replica would migrate to a shard that a crash has left without one.
    if !(replicas.contains(&1) && replicas.contains(&MAX_REPLICAS)) {
        failovers.push(Failover::Crash);
    }
    let failover = (can_fail_over && random.random_ratio(5, 6)).then(|| pick(random, &failovers));
    // A manual failover needs the source on the bus.
    let cuts_source = failover != Some(Failover::Manual) && random.random_ratio(1, 4);
    let side = if cuts_source { Side::Source } else { Side::Target };
    // Even with TCP's backoff, this ends before the default node timeout of 15 s.
    let cut = Cut { side, seconds: random.random_range(3..=8) };
    Kind::Outage { cut: (failover.is_none() || random.random_ratio(2, 3)).then_some(cut), failover }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::Kill => "kill".to_owned(),
            Kind::Pause => "pause".to_owned(),
            Kind::Rival(rival) => format!("rival {rival:?}"),
            Kind::Outage { cut, failover } => {
                let cut = cut.map(|Cut { side, seconds }| format!("{side:?} cut of {seconds} s"));
                let failover = failover.map(|failover| format!("{failover:?} failover"));
                cut.into_iter().chain(failover).collect::<Vec<_>>().join(" with ")
            }
        };
        match self.moment {
            Moment::Start => write!(f, "{kind} at the start"),
            Moment::NodeChange => write!(f, "{kind} at a node change"),
            Moment::Move { percent } => write!(f, "{kind} at {percent}%"),
        }
    }
}
