//! Linearizability checker for the history of one compare-and-swap register.
//!
//! The checker searches for a sequential order that explains every result and respects real-time order. It uses the
//! backtracking search of Wing and Gong ("Testing and Verifying Concurrent Objects", JPDC 17, 1993) with Lowe's
//! memoization ("Testing for Linearizability", CCPE 29(4), 2017), as Porcupine does.
//!
//! A write with an unknown outcome may take effect at any time after its invocation, or never.

use std::collections::HashSet;
use std::fmt;

/// A register invocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    Read,
    /// Writes `new` if the current value is `expected`.
    Swap { expected: String, new: String },
}

/// The result of a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The value read.
    Value(String),
    /// Whether the value was swapped.
    Swapped(bool),
}

/// One client operation. All timestamps in a history must come from the same clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub client: usize,
    pub call: Call,
    /// Invocation time.
    pub start: u64,
    /// Completion time and result, or `None` if the outcome is unknown.
    pub end: Option<(u64, Answer)>,
}

/// A counterexample: the end of the longest valid prefix and the first operations outside it.
#[derive(Debug)]
pub struct Violation {
    order: Vec<Operation>,
    left: Vec<Operation>,
}

/// Checks that `operations`, which need not be sorted, are linearizable from the value `initial`.
pub fn check(initial: &str, operations: &[Operation]) -> Result<(), Violation> {
    let mut operations = operations.to_vec();
    operations.sort_by_key(|operation| operation.start);
    let answered = operations.iter().filter(|operation| operation.end.is_some()).count();
    let mut placed = Placed { set: vec![0; operations.len().div_ceil(64)], answered: 0, value: initial.to_owned() };
    let mut tried = HashSet::from([placed.clone()]);
    let mut order: Vec<(usize, Placed)> = Vec::new();
    let mut longest: Vec<usize> = Vec::new();
    let mut next = 0;
    while placed.answered < answered {
        let deadline = operations.iter().enumerate().filter(|(index, _)| !placed.has(*index));
        let deadline = deadline.filter_map(|(_, operation)| operation.end.as_ref().map(|(end, _)| *end)).min();
        let deadline = deadline.expect("a completed operation remains");
        let step = (next..operations.len())
            .take_while(|&index| operations[index].start <= deadline)
            .filter(|&index| !placed.has(index))
            .find_map(|index| {
                let after = placed.with(index, &operations[index])?;
                tried.insert(after.clone()).then_some((index, after))
            });
        if let Some((index, after)) = step {
            order.push((index, std::mem::replace(&mut placed, after)));
            if order.len() > longest.len() {
                longest = order.iter().map(|(index, _)| *index).collect();
            }
            next = 0;
        } else {
            let Some((index, before)) = order.pop() else { return Err(violation(&operations, &longest)) };
            (next, placed) = (index + 1, before);
        }
    }
    Ok(())
}

fn violation(operations: &[Operation], longest: &[usize]) -> Violation {
    let of = |index: &usize| operations[*index].clone();
    let left: Vec<usize> = (0..operations.len()).filter(|index| !longest.contains(index)).take(8).collect();
    Violation {
        order: longest[longest.len().saturating_sub(8)..].iter().map(of).collect(),
        left: left.iter().map(of).collect(),
    }
}

/// A search state: the bitset of linearized operations and the resulting register value.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Placed {
    set: Vec<u64>,
    answered: usize,
    value: String,
}

impl Placed {
    fn has(&self, index: usize) -> bool {
        self.set[index / 64] >> (index % 64) & 1 == 1
    }

    /// Linearizes `operation` next. Returns `None` if its result contradicts the current value.
    fn with(&self, index: usize, operation: &Operation) -> Option<Self> {
        let answer = operation.end.as_ref().map(|(_, answer)| answer);
        let value = match (&operation.call, answer) {
            (Call::Read, Some(Answer::Value(read))) => (*read == self.value).then_some(read)?,
            (Call::Swap { expected, .. }, Some(Answer::Swapped(false))) => {
                (*expected != self.value).then_some(&self.value)?
            }
            (Call::Swap { expected, new }, Some(Answer::Swapped(true)) | None) => {
                (*expected == self.value).then_some(new)?
            }
            // A read with an unknown outcome, or a result of the wrong kind.
            _ => return None,
        };
        let mut set = self.set.clone();
        set[index / 64] |= 1 << (index % 64);
        Some(Self { set, answered: self.answered + usize::start(answer.is_some()), value: value.clone() })
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, call, start, end } = self;
        match end {
            Some((end, answer)) => write!(f, "[{start}, {end}] client {client}: {call:?} -> {answer:?}"),
            None => write!(f, "[{start}, …] client {client}: {call:?} -> unknown"),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "history is not linearizable; the longest valid prefix ends with:")?;
        self.order.iter().try_for_each(|operation| writeln!(f, "  {operation}"))?;
        writeln!(f, "the remaining operations start with:")?;
        self.left.iter().try_for_each(|operation| writeln!(f, "  {operation}"))
    }
}

mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(client: usize, start: u64, end: u64, value: &str) -> Operation {
        Operation { client, call: Call::Read, start, end: Some((end, Answer::Value(value.to_owned()))) }
    }

    fn swap(client: usize, start: u64, end: Option<(u64, bool)>, expected: &str, new: &str) -> Operation {
        let call = Call::Swap { expected: expected.to_owned(), new: new.to_owned() };
        Operation { client, call, start, end: end.map(|(end, swapped)| (end, Answer::Swapped(swapped))) }
    }

    fn accepted(operations: &[Operation]) {
        if let Err(violation) = check("a", operations) {
            panic!("{violation}");
        }
    }

    fn refused(operations: &[Operation]) {
        assert!(check("a", operations).is_err(), "{operations:#?}");
    }

    #[test]
    fn what_one_register_can_do_is_accepted() {
        accepted(&[]);
        accepted(&[read(1, 0, 1, "a"), swap(1, 2, Some((3, true)), "a", "b"), read(2, 4, 5, "b")]);
        // Reads concurrent with a swap may return the old value and then the new one.
        let swapping = swap(1, 0, Some((9, true)), "a", "b");
        accepted(&[swapping.clone(), read(2, 1, 2, "a"), read(3, 3, 4, "b"), read(2, 5, 6, "b")]);
        // Only one of two competing swaps succeeds.
        accepted(&[swapping, swap(2, 1, Some((8, false)), "a", "c"), read(1, 10, 11, "b")]);
    }

    #[test]
    fn a_write_of_unknown_outcome_may_happen_late_or_never_or_be_seen_at_once() {
        let unknown = swap(1, 0, None, "a", "b");
        accepted(&[unknown.clone(), read(2, 1, 2, "b")]);
        accepted(&[unknown.clone(), read(2, 1, 2, "a"), read(2, 3, 4, "a")]);
        accepted(&[unknown.clone(), read(2, 1, 2, "a"), read(2, 100, 101, "b")]);
        // The write cannot take effect twice or before its invocation.
        let back = swap(2, 5, Some((6, true)), "b", "a");
        refused(&[unknown.clone(), read(2, 1, 2, "b"), back.clone(), read(2, 7, 8, "b"), read(2, 9, 10, "a")]);
        refused(&[Operation { start: 3, ..unknown }, read(2, 1, 2, "b")]);
    }

    #[test]
    fn what_one_register_cannot_do_is_refused() {
        let swapped = swap(1, 0, Some((1, true)), "a", "b");
        // A stale read, a lost write, and a value that was never written.
        refused(&[swapped.clone(), read(2, 2, 3, "a")]);
        refused(&[swapped.clone(), read(2, 2, 3, "b"), read(3, 4, 5, "a")]);
        refused(&[read(2, 2, 3, "x")]);
        // The old value is read after the new one while the swap is in flight.
        refused(&[swap(1, 0, Some((9, true)), "a", "b"), read(2, 1, 2, "b"), read(3, 3, 4, "a")]);
        // Two competing swaps both succeed.
        refused(&[swapped.clone(), swap(2, 0, Some((1, true)), "a", "c")]);
        // A swap fails although the expected value matched throughout.
        refused(&[swap(1, 0, Some((1, false)), "a", "b"), read(1, 2, 3, "a")]);
        // A failed swap becomes visible.
        refused(&[swap(1, 0, Some((1, false)), "x", "b"), read(1, 2, 3, "b")]);
        // Two clients observe two swaps in different orders.
        let (first, second) = (swap(1, 0, Some((20, true)), "a", "b"), swap(2, 0, Some((20, true)), "b", "a"));
        accepted(&[first.clone(), second.clone(), read(3, 1, 2, "a"), read(4, 3, 4, "b"), read(4, 5, 6, "a")]);
        refused(&[first, second, read(3, 1, 2, "b"), read(4, 3, 4, "a"), read(4, 5, 6, "b")]);
    }

    /// Reference checker: tries every order of the completed operations and any subset of the others.
    fn by_brute_force(value: &str, left: &[Operation]) -> bool {
        let Some(deadline) = left.iter().filter_map(|operation| operation.end.as_ref().map(|end| end.0)).min() else {
            return true;
        };
        (0..left.len()).filter(|&index| left[index].start <= deadline).any(|index| {
            let placed = Placed { set: vec![0], answered: 0, value: value.to_owned() };
            let mut rest = left.to_vec();
            let operation = rest.remove(index);
            placed.with(0, &operation).is_some_and(|after| by_brute_force(&after.value, &rest))
        })
    }

    fn operation() -> impl Strategy<Value = Operation> {
        let value = || proptest::sample::select(vec!["a", "b", "c"]);
        (0..3usize, 0..12u64, 1..8u64, 0..6u8, value(), value()).prop_map(|(client, start, lasts, kind, one, other)| {
            let end = start + lasts;
            match kind {
                0..3 => read(client, start, end, one),
                3 => swap(client, start, Some((end, true)), one, other),
                4 => swap(client, start, Some((end, false)), one, other),
                _ => swap(client, start, None, one, other),
            }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(2000) })]

        /// Most of the generated histories are not linearizable.
        #[test]
        fn it_says_what_trying_every_order_says(operations in prop::collection::vec(operation(), 0..7)) {
            prop_assert_eq!(check("a", &operations).is_ok(), by_brute_force("a", &operations));
        }
    }
}
