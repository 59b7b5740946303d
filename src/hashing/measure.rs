//! What is counted for every family: moves, balance, stale views, copies.

use super::key::{Key, Numbers, drawn};
use super::placement::{Member, Placement, preference};
use super::question::Question;
use crate::domain::{Balance, Millionths, ReplicaMetrics, ViewMetrics, Zone};

/// Keys that are looked up in stale views: so many for each node, at least so many, and at most so many look-ups.
const VIEW_KEYS_A_NODE: usize = 400;
const VIEW_KEYS_LEAST: usize = 10_000;
const VIEW_WORK: usize = 4_000_000;
/// Keys whose copies are placed.
pub(super) const COPY_KEYS: usize = 2_000;

/// Keys of each node.
pub(super) fn tally(owners: &[u16], counts: Option<&[u64]>, universe: usize) -> Vec<u64> {
    let mut tally = vec![0; universe];
    match counts {
        None => owners.iter().for_each(|&owner| tally[usize::from(owner)] += 1),
        Some(counts) => owners.iter().zip(counts).for_each(|(&owner, count)| tally[usize::from(owner)] += count),
    }
    tally
}

/// Each node that has a weight against its share.
fn loads(members: &[Member], tally: &[u64]) -> Vec<u64> {
    let total: u64 = tally.iter().sum();
    let weights: u64 = members.iter().map(|member| u64::from(member.node.weight)).sum();
    let load = |member: &Member| {
        let share = u128::from(total) * u128::from(member.node.weight);
        let scaled = u128::from(tally[usize::from(member.id)]) * u128::from(weights) * 1_000_000;
        u64::try_from((scaled + share / 2) / share).unwrap_or(u64::MAX)
    };
    members.iter().filter(|member| member.node.weight > 0).map(load).collect()
}

/// The heaviest node against its share.
pub(super) fn heaviest(members: &[Member], tally: &[u64]) -> Millionths {
    Millionths(loads(members, tally).into_iter().max().unwrap_or(0))
}

/// How even the keys lie.
pub(super) fn balance(members: &[Member], tally: &[u64]) -> Balance {
    let loads = loads(members, tally);
    let count = u128::try_from(loads.len()).expect("few nodes");
    let squares: u128 = loads.iter().map(|&load| u128::from(load.abs_diff(Millionths::ONE.0)).pow(2)).sum();
    let variation = u64::try_from((squares / count).isqrt()).expect("a root of a square");
    let bound = |bound: Option<&u64>| Millionths(*bound.expect("some node has a weight"));
    Balance {
        heaviest: bound(loads.iter().max()),
        lightest: bound(loads.iter().min()),
        variation: Millionths(variation),
    }
}

/// Keys with another owner, and those among them that moved between nodes which did not change.
pub(super) fn moves(question: &Question, before: &[u16], after: &[u16]) -> (u64, u64) {
    let weight = |members: &[Member], id: usize| {
        members.iter().find(|member| usize::from(member.id) == id).map(|member| member.node.weight)
    };
    let steady: Vec<bool> = (0..question.universe)
        .map(|id| {
            let (then, now) = (weight(&question.before, id), weight(&question.after, id));
            then.is_some() && then == now
        })
        .collect();
    let (mut moved, mut stray) = (0, 0);
    for (&from, &to) in before.iter().zip(after).filter(|(from, to)| from != to) {
        moved += 1;
        stray += u64::from(steady[usize::from(from)] && steady[usize::from(to)]);
    }
    (moved, stray)
}

/// Keys that have to move whatever the family: what the shares of nodes shrink by.
pub(super) fn least_moves(question: &Question, keys: usize) -> u64 {
    let total = |members: &[Member]| members.iter().map(|member| u128::from(member.node.weight)).sum::<u128>();
    let (before, after) = (total(&question.before), total(&question.after));
    let shrinks = |member: &Member| {
        let then = u128::from(member.node.weight) * after;
        let now = question.after.iter().find(|other| other.id == member.id);
        then.saturating_sub(now.map_or(0, |now| u128::from(now.node.weight) * before))
    };
    let shrunk: u128 = question.before.iter().map(shrinks).sum();
    let whole = before * after;
    let keys = u128::try_from(keys).expect("fits in memory");
    u64::try_from((keys * shrunk + whole / 2) / whole).expect("at most all keys")
}

/// Karger's spread and load: clients that each know at least 1/t of the nodes, at random. Of the family, not of the keys that are
/// asked about: there may be too few of those for each node.
pub(super) fn views(question: &Question, placement: &dyn Placement) -> ViewMetrics {
    let (members, terms) = (&question.after, &question.terms);
    let mut numbers = Numbers::seeded(u64::from(terms.view_part));
    let clients: Vec<Vec<Member>> = (0..terms.views).map(|_| view(members, terms.view_part, &mut numbers)).collect();
    let most = (VIEW_WORK / clients.len()).max(VIEW_KEYS_LEAST);
    let keys = drawn((VIEW_KEYS_A_NODE * members.len()).clamp(VIEW_KEYS_LEAST, most));
    let owners = placement.seen_by(&clients, &keys);
    let (mut most, mut total) = (0_u32, 0_u64);
    let mut halves = [vec![0_u64; question.universe], vec![0_u64; question.universe]];
    let mut of_key: Vec<u16> = Vec::with_capacity(owners.len());
    for index in 0..keys.len() {
        of_key.clear();
        of_key.extend(owners.iter().map(|owners| owners[index]));
        of_key.sort_unstable();
        of_key.dedup();
        let spread = u32::try_from(of_key.len()).expect("few views");
        most = most.max(spread);
        total += u64::from(spread);
        for &node in &of_key {
            halves[index % 2][usize::from(node)] += 1;
        }
    }
    let count = u64::try_from(keys.len()).expect("few keys");
    ViewMetrics {
        spread_max: most,
        spread_mean: Millionths::ratio(total, count),
        load_max: heaviest_seen(members, &halves, count),
    }
}

/// The heaviest node against its share. One half of the keys says which it is, the other how heavy: of a thousand counts the
/// highest is that of the luckiest node.
fn heaviest_seen(members: &[Member], halves: &[Vec<u64>; 2], keys: u64) -> Millionths {
    let weights: u64 = members.iter().map(|member| u64::from(member.node.weight)).sum();
    let load = |half: &[u64], member: &Member| {
        Millionths::ratio(half[usize::from(member.id)] * weights * 2, keys * u64::from(member.node.weight)).0
    };
    let chosen = |by: &[u64], with: &[u64]| {
        let bearing = members.iter().filter(|member| member.node.weight > 0);
        bearing.max_by_key(|member| load(by, member)).map_or(0, |member| load(with, member))
    };
    Millionths(u64::midpoint(chosen(&halves[0], &halves[1]), chosen(&halves[1], &halves[0])))
}

/// At least 1/t of the members, in their order, and one with a weight among them.
fn view(members: &[Member], part: u32, numbers: &mut Numbers) -> Vec<Member> {
    let count = u64::try_from(members.len()).expect("few nodes");
    let least = count.div_ceil(part.into());
    let size = least + numbers.below(count - least + 1);
    let mut order: Vec<(u64, usize)> = (0..members.len()).map(|index| (numbers.next(), index)).collect();
    order.sort_unstable();
    let mut chosen: Vec<usize> =
        order.into_iter().map(|(_, index)| index).take(usize::try_from(size).expect("few nodes")).collect();
    chosen.sort_unstable();
    let known: Vec<Member> = chosen.into_iter().map(|index| members[index].clone()).collect();
    if known.iter().any(|member| member.node.weight > 0) { known } else { members.to_vec() }
}

/// Copies of keys: on distinct nodes, in distinct zones, and how many the event moves.
pub(super) fn copies(
    question: &Question,
    before: &dyn Placement,
    after: &dyn Placement,
    keys: &[Key],
) -> ReplicaMetrics {
    let side = |members: &[Member]| {
        let mut zones: Vec<Option<Zone>> = vec![None; question.universe];
        for member in members {
            zones[usize::from(member.id)].clone_from(&member.node.zone);
        }
        let bearing = members.iter().filter(|member| member.node.weight > 0);
        let mut distinct: Vec<&Zone> = bearing.clone().filter_map(|member| member.node.zone.as_ref()).collect();
        distinct.sort_unstable();
        distinct.dedup();
        let copies = bearing.count().min(question.terms.copies as usize);
        (copies, distinct.len(), zones)
    };
    let (then, now) = (side(&question.before), side(&question.after));
    let (mut apart, mut in_zones, mut moved, mut placed) = (0, 0, 0, 0);
    for key in keys {
        let was = preference(before, key, then.0, &then.2, then.1);
        let is = preference(after, key, now.0, &now.2, now.1);
        apart += u64::from(is.len() >= now.0);
        let mut zones: Vec<&Zone> = is.iter().filter_map(|&node| now.2[usize::from(node)].as_ref()).collect();
        zones.sort_unstable();
        zones.dedup();
        in_zones += u64::from(zones.len() >= now.0.min(now.1));
        let fresh = is.iter().filter(|node| !was.contains(node)).count();
        moved += u64::try_from(fresh).expect("few copies");
        placed += u64::try_from(is.len()).expect("few copies");
    }
    let count = u64::try_from(keys.len()).expect("few keys");
    ReplicaMetrics {
        copies: u32::try_from(now.0).expect("few copies"),
        distinct_nodes: Millionths::ratio(apart, count),
        distinct_zones: (now.1 > 0).then(|| Millionths::ratio(in_zones, count)),
        moved: Millionths::ratio(moved, placed),
    }
}
