//! Sends random requests through the routes, `plan create` and `apply`, and checks four properties:
//!
//! - All surfaces give the same answer, and the same stored plan.
//! - A dry run changes nothing, and gives the answer of the real run.
//! - Different requests never share a plan.
//! - A request holds once it is done.
//!
//! `SLOTKEEPER_SEED` runs a single seed.

mod fleet;
mod model;
mod request;

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use self::fleet::{Effect, Fleet, Mode};
use self::model::Layout;
use self::request::{ClusterFile, Kind, Request, Surface, address};
use super::{set_limits, wait_for_slots_done, wait_for_state};

/// Each seed runs the binary about a hundred times. `SLOTKEEPER_SEED` selects another one.
const SEEDS: u32 = 8;
/// The cluster starts with more shards than the requests of a seed can drain.
const SHARDS: u16 = 7;
const OPEN_PLANS_KEPT: usize = 2;
const SLOW_SLOTS_PER_SECOND: u64 = 16;
/// A slow rollout of this size lasts for a minute, so it cannot end before its abort.
const ABORTED_SLOTS_MIN: u64 = 60 * SLOW_SLOTS_PER_SECOND;

/// Each seed sends one request of each kind.
const KINDS: [Kind; 17] = [
    Kind::Add,
    Kind::AddMember,
    Kind::AddDrained,
    Kind::AddReplica,
    Kind::AddReplicaOfStranger,
    Kind::AddAndDrain,
    Kind::AddAndRebalance,
    Kind::SetWeight,
    Kind::SetZone,
    Kind::Reweight,
    Kind::Drain,
    Kind::DrainAndKeep,
    Kind::DrainLost,
    Kind::DrainShard,
    Kind::MoveSlots,
    Kind::File,
    Kind::FileWithPrune,
];

/// Each seed begins with one of these in turn and aborts it. They always move enough slots for that.
const FIRST_KINDS: [Kind; 3] = [Kind::Add, Kind::DrainShard, Kind::SetWeight];

/// What the test must have met for its success to mean anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Situation {
    Refused,
    NothingToDo,
    ChangedAtOnce,
    BesideSimilarPlan,
    BesideDrainedNode,
    Aborted(Kind),
    GotStoredPlan(Surface),
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

/// Returns the items of a list. The API omits some lists if they are empty.
fn items(list: &Value) -> &[Value] {
    if list.is_null() { &[] } else { list.as_array().unwrap().as_slice() }
}

/// Returns the kinds in a random order, in which a drained node exists when it is to be added again.
fn shuffle_kinds(first: Kind, rng: &mut StdRng) -> Vec<Kind> {
    let mut kinds = KINDS.to_vec();
    kinds.retain(|kind| ![first, Kind::AddDrained].contains(kind));
    kinds.shuffle(rng);
    kinds.insert(0, first);
    let kept = kinds.iter().position(|kind| *kind == Kind::DrainAndKeep).unwrap();
    let pruned = (kept..kinds.len()).find(|&index| matches!(kinds[index], Kind::FileWithPrune | Kind::DrainShard));
    let last = pruned.unwrap_or(kinds.len());
    kinds.insert(rng.random_range(kept + 1..=last), Kind::AddDrained);
    kinds
}

struct Trial {
    fleet: Fleet,
    rng: StdRng,
    seen: BTreeSet<Situation>,
}

impl Trial {
    async fn run(seed: u32) -> BTreeSet<Situation> {
        let rng = StdRng::seed_from_u64(seed.into());
        let mut trial = Self { fleet: Fleet::start().await, rng, seen: BTreeSet::new() };
        trial.create_cluster().await;
        let first = FIRST_KINDS[seed as usize % FIRST_KINDS.len()];
        for (kind, new_port) in shuffle_kinds(first, &mut trial.rng).into_iter().zip(100..) {
            let before = trial.fleet.read_layout().await;
            let request = Request::draw(kind, &before, new_port, &mut trial.rng);
            println!("SLOTKEEPER_SEED={seed}, {kind:?}: {request:?}");
            if kind == Kind::AddReplicaOfStranger {
                trial.check_refusal(&request, &before).await;
                continue;
            }
            if !before.list_drained().is_empty() {
                trial.seen.insert(Situation::BesideDrainedNode);
            }
            let similar = request.vary(&before);
            trial.leave_open(&similar).await;
            if kind == first || trial.rng.random_bool(0.2) {
                trial.abort_halfway(kind, &request).await;
            }
            trial.carry_out(&request).await;
            model::assert_holds(&request, &before, &trial.fleet.read_layout().await);
        }
        trial.seen
    }

    /// Creates the shards, of which every second has a replica.
    async fn create_cluster(&self) {
        let mut shards = Vec::new();
        for port in 1..=SHARDS {
            let mut nodes = vec![address(port)];
            if port.is_multiple_of(2) {
                nodes.push(address(port + SHARDS));
            }
            shards.push(nodes);
        }
        let request = Request { file: Some(ClusterFile { shards, prune: false }), ..Request::default() };
        let before = self.fleet.read_layout().await;
        self.fleet.send(&request, Surface::Apply, Mode::Real).await;
        model::assert_holds(&request, &before, &self.fleet.read_layout().await);
    }

    /// Asserts that the dry runs of all surfaces agree and change nothing, and returns what they announce.
    async fn preview(&self, request: &Request) -> Effect {
        let fleet = &self.fleet;
        let before = (fleet.read_layout().await, fleet.list_open_plans().await);
        let expected = fleet.send(request, Surface::PostPlans, Mode::DryRun).await.effect;
        for surface in request.list_surfaces() {
            if surface != Surface::PostPlans {
                assert_eq!(fleet.send(request, surface, Mode::DryRun).await.effect, expected, "{surface:?}");
            }
        }
        assert_eq!((fleet.read_layout().await, fleet.list_open_plans().await), before, "after the dry runs");
        expected
    }

    async fn check_refusal(&mut self, request: &Request, before: &Layout) {
        let expected = self.preview(request).await;
        assert!(expected.is_refusal(), "{expected:?}");
        for surface in request.list_surfaces() {
            assert_eq!(self.fleet.send(request, surface, Mode::Real).await.effect, expected, "{surface:?}");
        }
        assert_eq!(self.fleet.read_layout().await, *before);
        self.seen.insert(Situation::Refused);
    }

    /// Stores the plan of a request, if it gets one. The plan stays open during the next few requests.
    async fn leave_open(&mut self, request: &Request) {
        let fleet = &self.fleet;
        for plan in fleet.list_open_plans().await.iter().skip(OPEN_PLANS_KEPT) {
            fleet.post_to_plan(plan, "withdrawal", json!({})).await;
        }
        let preview = fleet.send(request, Surface::PostPlans, Mode::DryRun).await;
        if preview.plan.is_object() {
            assert_eq!(fleet.send(request, Surface::PostPlans, Mode::Real).await.effect, preview.effect);
            self.seen.insert(Situation::BesideSimilarPlan);
        }
    }

    /// Starts the request and aborts it after its first move, unless it has too few slots to move.
    async fn abort_halfway(&mut self, kind: Kind, request: &Request) {
        let fleet = &self.fleet;
        let preview = fleet.send(request, Surface::PostPlans, Mode::DryRun).await;
        let slots = preview.plan["slots"].as_u64().unwrap_or(0);
        // No rate limit holds up the slots of a lost node.
        if slots < ABORTED_SLOTS_MIN || request.lost {
            return;
        }
        let limits = json!({"slots_per_second": SLOW_SLOTS_PER_SECOND, "slots_per_move": SLOW_SLOTS_PER_SECOND});
        set_limits(&fleet.member, limits).await;
        let similar = request.vary(&fleet.read_layout().await);
        let plan = fleet.send(request, Surface::PostPlans, Mode::Real).await.plan;
        fleet.start_plan(&plan).await;
        wait_for_slots_done(&fleet.member, &plan, 1).await;

        // `apply` would wait for the end of the rollout.
        for surface in request.list_surfaces().into_iter().filter(|surface| *surface != Surface::Apply) {
            assert_eq!(fleet.send(request, surface, Mode::Real).await.plan["id"], plan["id"], "{surface:?}");
            let other = fleet.send(&similar, surface, Mode::DryRun).await;
            assert!(!other.effect.is_refusal(), "{surface:?} refuses {similar:?}: {:?}", other.effect);
            assert_ne!(other.plan["id"], plan["id"], "{surface:?}");
        }

        fleet.post_to_plan(&plan, "rollout/abort", json!({})).await;
        let rollout = wait_for_state(&fleet.member, &plan, "aborted").await;
        assert!(rollout["progress"]["slots_done"].as_u64().unwrap() < slots, "{rollout}");
        println!("  aborted plan {}", plan["id"]);
        fleet.speed_up().await;
        self.seen.insert(Situation::Aborted(kind));
    }

    /// Takes a valid request to its end, and compares each answer with the dry run.
    async fn carry_out(&mut self, request: &Request) {
        let expected = self.preview(request).await;
        let before = self.fleet.read_layout().await;
        match expected {
            Effect::Invalid | Effect::NotFound | Effect::Conflict => panic!("the request is refused: {before:?}"),
            Effect::Nothing => {
                for surface in request.list_surfaces() {
                    assert_eq!(self.fleet.send(request, surface, Mode::Real).await.effect, expected, "{surface:?}");
                    assert_eq!(self.fleet.read_layout().await, before, "{surface:?} has announced no change");
                }
                self.seen.insert(Situation::NothingToDo);
            }
            Effect::AtOnce { .. } => {
                let surface = *request.list_surfaces().choose(&mut self.rng).unwrap();
                assert_eq!(self.fleet.send(request, surface, Mode::Real).await.effect, expected, "{surface:?}");
                assert_ne!(self.fleet.read_layout().await, before, "{surface:?} has announced {expected:?}");
                self.seen.insert(Situation::ChangedAtOnce);
            }
            Effect::Plan { .. } => {
                let plan = self.store_plan(request, &expected).await;
                assert_eq!(self.fleet.read_layout().await, before, "the plan has not started");
                self.run_plan(request, &plan).await;
            }
        }
    }

    /// Asserts that all surfaces that only propose get one plan, whichever comes first, and returns it.
    async fn store_plan(&mut self, request: &Request, expected: &Effect) -> Value {
        let mut surfaces = request.list_surfaces();
        surfaces.retain(|surface| *surface != Surface::Apply);
        surfaces.shuffle(&mut self.rng);
        let mut stored: Option<Value> = None;
        for surface in surfaces {
            let answer = self.fleet.send(request, surface, Mode::Real).await;
            assert_eq!(answer.effect, *expected, "{surface:?}");
            let first = stored.get_or_insert_with(|| answer.plan.clone());
            assert_eq!(answer.plan["id"], first["id"], "{surface:?}");
            self.seen.insert(Situation::GotStoredPlan(surface));
        }
        stored.unwrap()
    }

    async fn run_plan(&mut self, request: &Request, plan: &Value) {
        if request.list_surfaces().contains(&Surface::Apply) && self.rng.random_bool(0.5) {
            let answer = self.fleet.send(request, Surface::Apply, Mode::Real).await;
            assert_eq!(answer.plan["id"], plan["id"], "{:?}", answer.effect);
            self.seen.insert(Situation::GotStoredPlan(Surface::Apply));
        } else {
            self.fleet.start_plan(plan).await;
        }
        self.fleet.wait_until_done(plan).await;
    }
}

#[tokio::test]
async fn random_requests_mean_the_same_on_every_surface() {
    if let Ok(seed) = std::env::var("SLOTKEEPER_SEED") {
        Box::pin(Trial::run(seed.parse().expect("an integer seed"))).await;
        return;
    }
    let mut seen = BTreeSet::new();
    for seed in 0..slotkeeper_test_support::cases(SEEDS) {
        seen.extend(Box::pin(Trial::run(seed)).await);
    }
    let mut expected = BTreeSet::from([
        Situation::Refused,
        Situation::NothingToDo,
        Situation::ChangedAtOnce,
        Situation::BesideSimilarPlan,
        Situation::BesideDrainedNode,
    ]);
    expected.extend(FIRST_KINDS.map(Situation::Aborted));
    let surfaces = [Surface::PostPlans, Surface::PostNodes, Surface::PostDrain, Surface::PlanCreate, Surface::Apply];
    expected.extend(surfaces.map(Situation::GotStoredPlan));
    assert!(expected.is_subset(&seen), "these never occurred: {:?}", &expected - &seen);
}
