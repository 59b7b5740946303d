//! Recomputes the lower bound on moves that treats an overloaded shard's largest slots as indivisible.
//! `plan/load/bound/large_slots.rs` defines it. The bound involves maximizing a piecewise linear function. This code
//! evaluates every breakpoint of that function, whereas the planner stops once the function no longer rises.

/// Maximum number of slots per shard that are treated as indivisible.
const LARGE_SLOTS_MAX: usize = 4;

#[derive(Clone, Copy)]
pub(super) struct PricedSlot {
    pub load: u64,
    pub price: usize,
}

/// A shard whose load is `excess` above its maximum. `slots` holds its movable slots by descending load. `offers` lists
/// the slots that it could take from other shards, by descending price per unit of load. A slot's price is the number
/// of extra moves needed to make room for it.
pub(super) struct Donor<'a> {
    pub excess: u64,
    pub slots: &'a [PricedSlot],
    pub offers: &'a [PricedSlot],
}

pub(super) fn sort_by_price_density(slots: &mut [usize], priced: impl Fn(&usize) -> PricedSlot) {
    let worth = |a: PricedSlot, b: PricedSlot| a.price as u128 * u128::from(b.load);
    slots.sort_by(|a, b| worth(priced(b), priced(a)).cmp(&worth(priced(a), priced(b))));
}

fn number(count: usize) -> i64 {
    i64::try_from(count).expect("slot and move counts fit in i64")
}

pub(super) fn least(donor: &Donor<'_>, parts: impl Fn(&[PricedSlot]) -> Vec<u64>) -> u32 {
    let large = donor.slots.iter().take(LARGE_SLOTS_MAX).filter(|slot| slot.price > 0).count();
    if donor.excess == 0 || large == 0 {
        return 0;
    }
    let rest = parts(&donor.slots[large..]);
    let mut least = None;
    // Enumerate the subsets of large slots that could leave the shard. Each entry is the subset's number of moves,
    // including the extra moves that it forces, and its total load.
    let mut subsets = vec![(0_i64, 0_u64)];
    for slot in &donor.slots[..large] {
        subsets.extend(
            subsets.clone().into_iter().map(|(charge, load)| (charge + 1 + number(slot.price), load + slot.load)),
        );
    }
    for (charge, load) in subsets {
        let missing_load = donor.excess.saturating_sub(load);
        let mut sums = std::iter::once(0).chain(rest.iter().scan(0, |sum, part| {
            *sum += part;
            Some(*sum)
        }));
        let Some(covering) = sums.position(|sum| sum >= missing_load) else { continue };
        let mut charge = charge + number(covering);
        if load > 0 {
            let covered: u64 = rest[..covering].iter().sum::<u64>() + load;
            let (profit, more) = best(donor.offers, covered - donor.excess, &rest[covering..]);
            let profit = profit + i128::from(covering > 0 && more);
            charge -= i64::try_from(profit).expect("the number of saved moves fits in i64");
        }
        if least.is_none_or(|least| charge < least) {
            least = Some(charge);
        }
    }
    u32::try_from(least.unwrap_or(0)).unwrap_or(0)
}

/// Returns how many moves a shard can save by taking slots from `offers`, rounded down, and whether the result had a
/// fractional part. Taking a slot saves its `price` in moves. The shard has room for the load `free`, and can make more
/// room by giving away `parts` at one move each.
fn best(offers: &[PricedSlot], free: u64, parts: &[u64]) -> (i128, bool) {
    let worth: Vec<(u64, i128)> = offers.iter().map(|offer| (offer.load, offer.price as i128)).collect();
    let cost: Vec<(u64, i128)> = std::iter::once((free, 0)).chain(parts.iter().map(|&part| (part, 1))).collect();
    let total = |line: &[(u64, i128)]| line.iter().map(|(width, _)| width).sum::<u64>();
    let end = total(&worth).min(total(&cost));
    let breakpoints = |line: &[(u64, i128)]| {
        let mut at = 0;
        line.iter().map(|(width, _)| (at += width, at).1).collect::<Vec<u64>>()
    };
    let mut all = [breakpoints(&worth), breakpoints(&cost)].concat();
    all.sort_unstable();
    let mut left = Polyline::new(&worth);
    let mut right = Polyline::new(&cost);
    let mut best = (0, false);
    for at in all.into_iter().take_while(|at| *at <= end) {
        let (a, b) = left.at(at);
        let (c, d) = right.at(at);
        let num = a * d - c * b;
        let den = b * d;
        best = best.max((num.div_euclid(den), num.rem_euclid(den) > 0));
    }
    best
}

/// A piecewise linear function of `(width, rise)` segments. It must be evaluated at ascending positions.
struct Polyline<'a> {
    segments: &'a [(u64, i128)],
    from: u64,
    height: i128,
}

impl<'a> Polyline<'a> {
    fn new(segments: &'a [(u64, i128)]) -> Self {
        Self { segments, from: 0, height: 0 }
    }

    /// Returns the value as `(numerator, denominator)`. The denominator is 1 at a breakpoint, which keeps the caller's
    /// cross products within `i128`.
    fn at(&mut self, at: u64) -> (i128, i128) {
        while let [(width, height), rest @ ..] = self.segments
            && self.from + width <= at
        {
            self.from += width;
            self.height += height;
            self.segments = rest;
        }
        match self.segments.first() {
            Some(&(width, height)) if at > self.from => {
                let width = i128::from(width);
                (self.height * width + height * i128::from(at - self.from), width)
            }
            _ => (self.height, 1),
        }
    }
}
