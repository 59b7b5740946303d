//! Property tests of the state machine under random commands, and checks of the lifecycle transition tables.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{Config, TestRunner};
use slotkeeper::state::{Applied, AuditHead, Cluster, Command, Event, Op, State, UndoLog};
use slotkeeper_core::domain::{
    ClusterName, Instant, PlanId, PlanState, PlanVerb, Rejection, RolloutDirection, SLOT_COUNT, Serving, ShortfallCode,
    Slot,
};
use slotkeeper_test_support::cases;

use super::script_parser::{command, id};

/// The random input from which one command is generated.
type Entropy = [u32; 8];

fn runs() -> impl Strategy<Value = Vec<Entropy>> {
    prop::collection::vec(any::<Entropy>(), 1..150)
}

/// Generates a script line that is usually, but not always, valid in `state`.
fn line(state: &State, entropy: &Entropy) -> String {
    let pick = |choice: usize, of: &[&str]| of[entropy[choice] as usize % of.len()].to_owned();
    let name = pick(0, &["main", "main", "main", "cache", "none"]);
    let shard = |choice| pick(choice, &["a", "b", "c", "d"]);
    let node = |choice| pick(choice, &["node-a", "node-b", "node-c", "node-d", "r1", "r2"]);
    let cluster = state.clusters.get(&id::<ClusterName>(&name)).map(AsRef::as_ref);
    let Some(cluster) = cluster else {
        let driver = pick(1, &["cache overlap=0", "cache overlap=50", "manual per_source=2", "none"]);
        return format!("create {name} driver={driver} approvals={} ttl={}", entropy[2] % 3, 10 + entropy[3] % 60);
    };
    if cluster.shards.is_empty() {
        return format!("change {name} import a=0-99+r1 b=100-{} c=", 200 + entropy[1] % 16000);
    }
    if (entropy[0] / 5).is_multiple_of(4)
        && let Some(line) = next_step(cluster, &name, entropy)
    {
        return line;
    }
    let plan = pick_plan(cluster, entropy[1]);
    let (begun, finished) = (pick_actions(cluster, &plan, entropy, false), pick_actions(cluster, &plan, entropy, true));
    if cluster.active.is_some() && !entropy[7].is_multiple_of(4) {
        return match entropy[2] % 16 {
            0..=4 => format!("begin {name} {plan} {begun}"),
            5..=8 => format!("finish {name} {plan} {finished}"),
            9..=11 => format!("complete {name} {plan}"),
            12 => format!("block {name} {plan} nothing goes"),
            13 => format!("resume {name} {plan}"),
            14 => format!("fail {name} {plan} {} broken", &finished[..1]),
            _ => format!("rollback {name} {plan} ack=stale-cache"),
        };
    }
    match entropy[2] % 40 {
        0 => format!("change {name} add {} shard={} weight={}", node(3), shard(4), entropy[5] % 3),
        1 => format!("change {name} add {} replica={}", node(3), shard(4)),
        2 => format!("change {name} node {} port={} zone={}", node(3), 7000 + entropy[4] % 3, pick(5, &["z1", "none"])),
        3 => format!("change {name} drain {} {}", node(3), pick(4, &["", "lost"])),
        4 => format!("change {name} undrain {}", node(3)),
        5 => format!("change {name} remove {}", node(3)),
        6 => format!("change {name} shard {} weight={} max={}", shard(3), entropy[4] % 4, pick(5, &["none", "99"])),
        7 => format!("change {name} shard {} pin={}", shard(3), pick(4, &["none", "3", "150"])),
        8 => format!("change {name} drain-shard {}", shard(3)),
        9 => format!("change {name} undrain-shard {}; drain-shard {}", shard(3), shard(4)),
        10 => format!("reject {name} {plan}"),
        11 => format!("withdraw {name} {plan}"),
        12 => pick(3, &["expire", "expire", "token t-1 ci operator", "revoke t-1"]),
        13 => format!("configure {name} approvals={} {}", entropy[3] % 3, pick(4, &["", "driver=manual", "auto=2"])),
        14 => format!("delete {name} if={}", 1 + entropy[3] % 2),
        15 => format!("throttle {name} {plan} rate={}", pick(3, &["none", "1", "99"])),
        16..=17 => format!("pause {name} {plan}"),
        18..=19 => format!("resume {name} {plan}"),
        20 => format!("abort {name} {plan}"),
        21 => format!("rollback {name} {plan} ack=stale-cache"),
        22 => format!("block {name} {plan} nothing goes"),
        23 => format!("fail {name} {plan} {} broken", &finished[..1]),
        24..=25 => format!("complete {name} {plan}"),
        26..=28 => format!("approve {name} {plan} by=rev-{}:approver", entropy[3] % 2),
        29..=31 => format!("start {name} {plan}"),
        32..=34 => format!("begin {name} {plan} {begun} key=k{}", entropy[5] % 50),
        35..=36 => format!("finish {name} {plan} {finished}"),
        _ => proposal(cluster, &name, entropy),
    }
}

/// Proposes a plan if there is none, and advances every second plan. Random commands alone rarely finish a rollout
/// before the plan is stale or superseded.
fn next_step(cluster: &Cluster, name: &str, entropy: &Entropy) -> Option<String> {
    let Some(record) = cluster.active_plan().or_else(|| cluster.open_plans().max_by_key(|open| open.sequence)) else {
        return Some(proposal(cluster, name, entropy));
    };
    let plan = &record.plan.id;
    let line = match &record.rollout {
        None if record.state() == PlanState::Proposed => {
            format!("approve {name} {plan} by=rev-{}:approver", record.approvals.len())
        }
        None => format!("start {name} {plan}"),
        Some(rollout) => {
            let mut actions = record.plan.body.actions.iter().map(|action| action.id);
            match (rollout.in_flight().next(), actions.find(|id| rollout.state_of(*id).is_none())) {
                (Some(action), _) => format!("finish {name} {plan} {}", action.0),
                (None, Some(action)) => format!("begin {name} {plan} {}", action.0),
                (None, None) => format!("complete {name} {plan}"),
            }
        }
    };
    record.sequence.is_multiple_of(2).then_some(line)
}

/// Picks a plan, preferring the running one.
fn pick_plan(cluster: &Cluster, choice: u32) -> String {
    match &cluster.active {
        Some(active) if !choice.is_multiple_of(8) => active.to_string(),
        _ => {
            let plans: Vec<_> =
                cluster.plans.values().filter(|r| !r.state().is_final() || choice.is_multiple_of(5)).collect();
            let chosen = plans.get(choice as usize / 8 % plans.len().max(1));
            chosen.map_or_else(|| "p-none".to_owned(), |record| record.plan.id.to_string())
        }
    }
}

/// Picks one or two actions, usually among those that match `in_flight`.
fn pick_actions(cluster: &Cluster, plan: &str, entropy: &Entropy, in_flight: bool) -> String {
    let rollout = cluster.plans.get(&id::<PlanId>(plan)).and_then(|record| record.rollout.as_ref());
    let in_flight_ids: BTreeSet<u32> = rollout.iter().flat_map(|rollout| rollout.in_flight()).map(|id| id.0).collect();
    let fits = |number: &u32| entropy[6].is_multiple_of(6) || in_flight_ids.contains(number) == in_flight;
    let mut chosen: Vec<_> = (1..=3).filter(fits).map(|number| number.to_string()).collect();
    let by = entropy[3] as usize % chosen.len().max(1);
    chosen.rotate_left(by);
    chosen.truncate(1 + entropy[4] as usize % 2);
    if chosen.is_empty() { "1".to_owned() } else { chosen.join(",") }
}

/// Generates a proposal of up to three mostly valid actions.
fn proposal(cluster: &Cluster, name: &str, entropy: &Entropy) -> String {
    let changes = ["", "", "add node-d shard=d", "add r2 replica=b", "drain-shard a", "shard b weight=3"];
    let change = changes[entropy[1] as usize % changes.len()];
    let mut line = format!("change {name} {change} => p-{}", cluster.plans_proposed);
    if let Some(open) = cluster.open_plans().next().filter(|_| !entropy[6].is_multiple_of(3)) {
        let relation = if entropy[6].is_multiple_of(2) { "amends" } else { "refreshes" };
        write!(line, " {relation}={}", open.plan.id).unwrap();
    }
    let shards: Vec<_> = cluster.shards.keys().collect();
    for (number, choice) in entropy[3..7].iter().enumerate().take(1 + entropy[7] as usize % 3) {
        let slot = Slot::at(number * 60 + *choice as usize % 60);
        let from = cluster.table.owner(slot).map_or("", |shard| shard.as_str());
        let to = shards[*choice as usize / 64 % shards.len()];
        if choice.is_multiple_of(9) {
            let shard = &cluster.shards[to].value;
            let replica = shard.replicas.first().unwrap_or(&shard.primary);
            write!(line, " promote:{to}:{}:{replica}", shard.primary).unwrap();
        } else {
            write!(line, " {from}>{to}:{slot}").unwrap();
        }
    }
    if entropy[7].is_multiple_of(7) { line + " ack_needed=big-key" } else { line }
}

struct Run {
    state: State,
    chain: AuditHead,
    log: Vec<Command>,
    accepted: BTreeSet<&'static str>,
}

impl Run {
    fn of(entropy: &[Entropy]) -> Self {
        let (state, chain) = (State::default(), AuditHead::default());
        let mut run = Self { state, chain, log: Vec::new(), accepted: BTreeSet::new() };
        for (seconds, entropy) in (1000..).zip(entropy) {
            let line = line(&run.state, entropy);
            run.step(command(&run.state, &line, Instant(seconds * 1000)));
        }
        run
    }

    fn step(&mut self, command: Command) {
        let before = self.state.clone();
        let applied = self.state.apply(&command);
        match &applied.outcome {
            Err(_) => {
                let before = State { now: self.state.now, ..before.clone() };
                assert_eq!(before, self.state, "{command:?}");
                assert_eq!(unshared_json(&before, &self.state), unshared_json(&self.state, &before), "{command:?}");
            }
            Ok(receipt) => {
                if !receipt.repeated && (applied.audit.is_some() || !applied.events.is_empty()) {
                    self.accepted.insert(command.op.name());
                }
                check_preview(&before, &self.state, &command.op);
                check_epochs(&before, &self.state, &applied);
            }
        }
        self.chain = self.chain.verify(&applied.audit).unwrap();
        for (name, cluster) in &self.state.clusters {
            if before.clusters.get(name).is_none_or(|then| !Arc::ptr_eq(then, cluster)) {
                check_table(cluster);
            }
        }
        self.log.push(command);
    }
}

/// Serializes `state` without the clusters whose memory it shares with `other`, which cannot differ.
fn unshared_json(state: &State, other: &State) -> String {
    let mut state = state.clone();
    state.clusters.retain(|name, own| other.clusters.get(name).is_none_or(|theirs| !Arc::ptr_eq(own, theirs)));
    serde_json::to_string(&state).unwrap()
}

/// Checks that `with_changes` predicts the result of `apply`.
fn check_preview(before: &State, after: &State, op: &Op) {
    if let Op::Change { cluster, changes } = op {
        let (before, after) = (&before.clusters[cluster], &after.clusters[cluster]);
        let mut preview = before.with_changes(changes).unwrap();
        if before.has_rollout() {
            // The preview sets the rollout aside, and the commit adapts it to the changes.
            assert_eq!((&preview.nodes, &preview.shards), (&after.nodes, &after.shards));
            return;
        }
        // A change without a plan is final.
        preview.undo = UndoLog::default();
        // Only a commit advances the epoch and renews ownership numbers.
        preview.epoch = after.epoch;
        preview.members_epoch = after.members_epoch;
        preview.ownership.clone_from(&after.ownership);
        assert_eq!(preview, **after);
    }
}

/// Checks that the epoch advances by one, with one event, if and only if the topology changed or a mover got a lease.
fn check_epochs(before: &State, after: &State, applied: &Applied) {
    for (name, now) in &after.clusters {
        let is_topology_event =
            |event: &&Event| matches!(event, Event::TopologyChanged { cluster, .. } if cluster == name);
        let events = applied.events.iter().filter(is_topology_event).count();
        let Some(then) = before.clusters.get(name) else { continue };
        if Arc::ptr_eq(then, now) {
            assert_eq!(events, 0);
            continue;
        }
        let (mut old, new) = (then.topology(), now.topology());
        let epochs = new.version.epoch.0 - old.version.epoch.0;
        old.version = new.version;
        let count_leases = |cluster: &Cluster| {
            cluster.active_plan().map_or(0, |record| record.rollout.as_ref().unwrap().in_flight().count())
        };
        let has_new_lease = now.driver.capabilities().external_movers && count_leases(now) > count_leases(then);
        assert_eq!(epochs, u64::from(old != new || has_new_lease));
        assert_eq!(events as u64, epochs);
    }
}

/// Checks slot ownership independently of the `invariants` module.
fn check_table(cluster: &Cluster) {
    let owned: u32 = cluster.table.counts().iter().sum();
    assert_eq!(owned as usize + cluster.table.unassigned().len(), SLOT_COUNT);
    for moving in &cluster.moving {
        let serving = if moving.serving == Serving::To { &moving.to } else { &moving.from };
        assert!(moving.range.slots().all(|slot| cluster.table.owner(slot) == Some(serving)));
    }
}

#[test]
fn plain_table_refuses_to_promote_a_node_that_has_not_joined() {
    let mut state = State::default();
    let mut apply = |line: &str| state.apply(&command(&state, line, Instant(1000))).outcome;
    apply("create main driver=none approvals=0").unwrap();
    apply("change main import a=0-99 b=100-199").unwrap();
    apply("change main add r1 replica=b").unwrap();
    apply("change main => p-0 promote:b:node-b:r1").unwrap();
    let error = apply("start main p-0").unwrap_err();
    assert!(matches!(error, Rejection::ActionRefused { .. }), "{error:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(32), ..ProptestConfig::default() })]

    /// `apply` panics if an invariant is violated.
    #[test]
    fn invariants_hold_under_random_commands(entropy in runs()) {
        Run::of(&entropy);
    }

    #[test]
    fn unapproved_changes_leave_no_trace(steps in prop::collection::vec(any::<[usize; 3]>(), 1..40), end in 0..3_usize) {
        let mut state = State::default();
        let apply = |state: &mut State, line: &str, at| state.apply(&command(state, line, Instant(at))).outcome;
        let desired = |state: &State| {
            let cluster = &state.clusters[&id::<ClusterName>("main")];
            let shards: Vec<_> = cluster.shards.values().map(|shard| shard.value.clone()).collect();
            (cluster.topology(), shards)
        };
        apply(&mut state, "create main ttl=100", 1000).unwrap();
        apply(&mut state, "change main import a=0-99+r1 b=100-199 y=200 z=", 1000).unwrap();
        apply(&mut state, "change main drain r1; shard b weight=2 pin=100", 1000).unwrap();
        let before = desired(&state);
        apply(&mut state, "plan main first y>z:200", 1000).unwrap();
        for (number, [kind, subject, value]) in steps.into_iter().enumerate() {
            let shard = ["a", "b", "c", "d"][subject % 4];
            let change = match kind % 9 {
                0 => format!("add node-{shard} shard={shard}"),
                1 => format!("add r-{number} replica=c"),
                2 => format!("drain node-{shard}"),
                3 => format!("drain node-{shard} lost"),
                4 => format!("undrain-shard {shard}"),
                5 => format!("drain-shard {shard}"),
                6 => format!("shard {shard} weight={} max={}", value % 3, value % 500),
                7 => format!("shard {shard} pin={}", value % 200),
                _ => format!("remove node-{shard}"),
            };
            drop(apply(&mut state, &format!("change main {change} => p-{number} y>z:200"), 1000));
            prop_assert_eq!(&desired(&state), &before);
        }
        let cluster = Arc::clone(&state.clusters[&id::<ClusterName>("main")]);
        for open in cluster.open_plans() {
            let line = format!("{} main {}", ["reject", "withdraw", "expire"][end], open.plan.id);
            apply(&mut state, &line, 200_000).unwrap();
        }
        prop_assert_eq!(desired(&state), before);
    }

    /// The replay serializes each command and reloads the state from a snapshot at a random index.
    #[test]
    fn replay_produces_identical_state(entropy in runs(), cut in any::<prop::sample::Index>()) {
        let run = Run::of(&entropy);
        let cut = cut.index(run.log.len());
        let mut other = State::default();
        for (index, command) in run.log.iter().enumerate() {
            if index == cut {
                other = serde_json::from_slice(&serde_json::to_vec(&other).unwrap()).unwrap();
            }
            let command: Command = serde_json::from_slice(&serde_json::to_vec(command).unwrap()).unwrap();
            other.apply(&command);
        }
        prop_assert_eq!(other.hash(), run.state.hash());
        prop_assert_eq!(serde_json::to_vec(&other).unwrap(), serde_json::to_vec(&run.state).unwrap());
        prop_assert_eq!(other, run.state);
    }
}

/// Guards against a generator whose commands are mostly rejected, which would make the property tests vacuous.
#[test]
fn random_commands_reach_every_operation() {
    let mut runner = TestRunner::new_with_rng(
        Config::default(),
        proptest::test_runner::TestRng::deterministic_rng(proptest::test_runner::RngAlgorithm::ChaCha),
    );
    let (mut accepted, mut ended) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..160 {
        let run = Run::of(&runs().new_tree(&mut runner).unwrap().current());
        accepted.extend(run.accepted);
        let records = run.state.clusters.values().flat_map(|cluster| cluster.plans.values());
        ended.extend(records.map(|record| record.state().reason().unwrap_or(record.state().as_str())));
    }
    let expected = "action.begin action.fail action.finish cluster.adopt cluster.change cluster.configure cluster.create \
                    cluster.delete expire node.add node.drain node.remove node.set node.undrain \
                    plan.approve plan.propose plan.reject plan.withdraw rollout.abort rollout.block rollout.complete \
                    rollout.pause rollout.resume rollout.roll_back rollout.start rollout.throttle shard.drain \
                    shard.set token.create token.revoke";
    assert_eq!(accepted.into_iter().collect::<Vec<_>>().join(" "), expected);
    let states = "aborted approved blocked done expired moving paused proposed rejected rolled_back rolling-back \
                  superseded verifying withdrawn";
    assert_eq!(ended.into_iter().collect::<Vec<_>>().join(" "), states);
}

/// Each row has a state, and every verb that it accepts with the result. States are named by their reason, if any.
#[test]
fn plan_transitions_match_specification() {
    use PlanVerb as V;
    let verbs = [
        ("approve", V::Approve),
        ("reject", V::Reject),
        ("withdraw", V::Withdraw),
        ("expire", V::Expire),
        ("supersede", V::Supersede),
        ("start", V::Start),
        ("pause", V::Pause),
        ("end-pause", V::EndPause),
        ("resume", V::Resume(RolloutDirection::Forward)),
        ("block", V::Block),
        ("loss", V::ReportDataLoss),
        ("interrupt", V::Interrupt),
        ("restore", V::Restore),
        ("abort", V::Abort),
        ("back", V::RollBack),
        ("end", V::EndRollout),
        ("fulfill", V::Fulfill),
        ("continue", V::Continue),
        ("fail", V::Fail(ShortfallCode::Drift)),
    ];
    let closures = "reject:rejected withdraw:withdrawn expire:expired supersede:superseded";
    let exits = "abort:aborting back:rolling-back";
    let name = |state: PlanState| state.reason().unwrap_or(state.as_str());
    for state in PlanState::list_all() {
        let expected = match name(state) {
            "proposed" => format!("approve:approved {closures} fulfill:done fail:drift"),
            "approved" => format!("{closures} start:moving fulfill:done fail:drift"),
            "moving" => format!(
                "pause:pausing block:blocked loss:blocked interrupt:interrupted restore:restored {exits} end:verifying"
            ),
            "pausing" => format!("end-pause:paused resume:moving loss:blocked restore:restored {exits}"),
            "paused" => format!("resume:moving loss:blocked restore:restored {exits}"),
            "blocked" | "restored" => format!("resume:moving restore:restored {exits}"),
            "interrupted" => "restore:restored".to_owned(),
            "aborting" => "interrupt:interrupted restore:restored back:rolling-back end:aborted".to_owned(),
            "rolling-back" => {
                "loss:blocked interrupt:interrupted restore:restored abort:aborting end:rolled_back".to_owned()
            }
            "verifying" => "fulfill:done continue:continued fail:drift".to_owned(),
            _ => String::new(),
        };
        let mut accepted = Vec::new();
        for (word, verb) in verbs {
            accepted.extend(state.after(verb).map(|after| format!("{word}:{}", name(after))));
        }
        assert_eq!(accepted.join(" "), expected, "{state:?}");
        assert_eq!(state.is_final(), expected.is_empty(), "{state:?}");
    }
}
