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
    Swap {
        expected: String,
        new: String,
    },
}

/// The result of a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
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
    pub end: Option<(u64, Outcome)>,
}

/// A counterexample: the end of the longest valid prefix and the first operations outside it.
#[derive(Debug)]
pub struct Violation {
    order: Vec<Operation>,
    remaining: Vec<Operation>,
}

/// Checks that `operations`, which need not be sorted, are linearizable from the value `initial`.
pub fn check(initial: &str, operations: &[Operation]) -> Result<(), Violation> {
    let mut operations = operations.to_vec();
    operations.sort_by_key(|operation| operation.start);
    let completed = operations.iter().filter(|operation| operation.end.is_some()).count();
    let mut prefix = Prefix { set: vec![0; operations.len().div_ceil(64)], completed: 0, value: initial.to_owned() };
    let mut visited = HashSet::from([prefix.clone()]);
    let mut order: Vec<(usize, Prefix)> = Vec::new();
    let mut longest: Vec<usize> = Vec::new();
    let mut next = 0;
    while prefix.completed < completed {
        let deadline = operations.iter().enumerate().filter(|(index, _)| !prefix.contains(*index));
        let deadline = deadline.filter_map(|(_, operation)| operation.end.as_ref().map(|(end, _)| *end)).min();
        let deadline = deadline.expect("a completed operation remains");
        let step = (next..operations.len())
            .take_while(|&index| operations[index].start <= deadline)
            .filter(|&index| !prefix.contains(index))
            .find_map(|index| {
                let after = prefix.try_append(index, &operations[index])?;
                visited.insert(after.clone()).then_some((index, after))
            });
        if let Some((index, after)) = step {
            order.push((index, std::mem::replace(&mut prefix, after)));
            if order.len() > longest.len() {
                longest = order.iter().map(|(index, _)| *index).collect();
            }
            next = 0;
        } else {
            let Some((index, before)) = order.pop() else { return Err(violation(&operations, &longest)) };
            (next, prefix) = (index + 1, before);
        }
    }
    Ok(())
}

fn violation(operations: &[Operation], longest: &[usize]) -> Violation {
    let operation_at = |index: &usize| operations[*index].clone();
    let remaining: Vec<usize> = (0..operations.len()).filter(|index| !longest.contains(index)).take(8).collect();
    Violation {
        order: longest[longest.len().saturating_sub(8)..].iter().map(operation_at).collect(),
        remaining: remaining.iter().map(operation_at).collect(),
    }
}

/// A search state: the bitset of linearized operations and the resulting register value.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Prefix {
    set: Vec<u64>,
    completed: usize,
    value: String,
}

impl Prefix {
    fn contains(&self, index: usize) -> bool {
        self.set[index / 64] >> (index % 64) & 1 == 1
    }

    /// Linearizes `operation` next. Returns `None` if its result contradicts the current value.
    fn try_append(&self, index: usize, operation: &Operation) -> Option<Self> {
        let outcome = operation.end.as_ref().map(|(_, outcome)| outcome);
        let value = match (&operation.call, outcome) {
            (Call::Read, Some(Outcome::Value(read))) => (*read == self.value).then_some(read)?,
            (Call::Swap { expected, .. }, Some(Outcome::Swapped(false))) => {
                (*expected != self.value).then_some(&self.value)?
            }
            (Call::Swap { expected, new }, Some(Outcome::Swapped(true)) | None) => {
                (*expected == self.value).then_some(new)?
            }
            // A read with an unknown outcome, or a result of the wrong kind.
            _ => return None,
        };
        let mut set = self.set.clone();
        set[index / 64] |= 1 << (index % 64);
        Some(Self { set, completed: self.completed + usize::from(outcome.is_some()), value: value.clone() })
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, call, start, end } = self;
        match end {
            Some((end, outcome)) => write!(f, "[{start}, {end}] client {client}: {call:?} -> {outcome:?}"),
            None => write!(f, "[{start}, …] client {client}: {call:?} -> unknown"),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "history is not linearizable; the longest valid prefix ends with:")?;
        self.order.iter().try_for_each(|operation| writeln!(f, "  {operation}"))?;
        writeln!(f, "the remaining operations start with:")?;
        self.remaining.iter().try_for_each(|operation| writeln!(f, "  {operation}"))
    }
}

mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(client: usize, start: u64, end: u64, value: &str) -> Operation {
        Operation { client, call: Call::Read, start, end: Some((end, Outcome::Value(value.to_owned()))) }
    }

    fn swap(client: usize, start: u64, end: Option<(u64, bool)>, expected: &str, new: &str) -> Operation {
        let call = Call::Swap { expected: expected.to_owned(), new: new.to_owned() };
        Operation { client, call, start, end: end.map(|(end, swapped)| (end, Outcome::Swapped(swapped))) }
    }

    fn assert_accepted(operations: &[Operation]) {
        if let Err(violation) = check("a", operations) {
            panic!("{violation}");
        }
    }

    fn assert_rejected(operations: &[Operation]) {
        assert!(check("a", operations).is_err(), "{operations:#?}");
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        assert_accepted(&[]);
        assert_accepted(&[read(1, 0, 1, "a"), swap(1, 2, Some((3, true)), "a", "b"), read(2, 4, 5, "b")]);
        // Reads concurrent with a swap may return the old value and then the new one.
        let swapping = swap(1, 0, Some((9, true)), "a", "b");
        assert_accepted(&[swapping.clone(), read(2, 1, 2, "a"), read(3, 3, 4, "b"), read(2, 5, 6, "b")]);
        // Only one of two competing swaps succeeds.
        assert_accepted(&[swapping, swap(2, 1, Some((8, false)), "a", "c"), read(1, 10, 11, "b")]);
    }

    #[test]
    fn indeterminate_write_takes_effect_at_most_once() {
        let unknown = swap(1, 0, None, "a", "b");
        assert_accepted(&[unknown.clone(), read(2, 1, 2, "b")]);
        assert_accepted(&[unknown.clone(), read(2, 1, 2, "a"), read(2, 3, 4, "a")]);
        assert_accepted(&[unknown.clone(), read(2, 1, 2, "a"), read(2, 100, 101, "b")]);
        // The write cannot take effect twice or before its invocation.
        let back = swap(2, 5, Some((6, true)), "b", "a");
        assert_rejected(&[unknown.clone(), read(2, 1, 2, "b"), back.clone(), read(2, 7, 8, "b"), read(2, 9, 10, "a")]);
        assert_rejected(&[Operation { start: 3, ..unknown }, read(2, 1, 2, "b")]);
    }

    #[test]
    fn non_linearizable_histories_are_rejected() {
        let swapped = swap(1, 0, Some((1, true)), "a", "b");
        // A stale read, a lost write, and a value that was never written.
        assert_rejected(&[swapped.clone(), read(2, 2, 3, "a")]);
        assert_rejected(&[swapped.clone(), read(2, 2, 3, "b"), read(3, 4, 5, "a")]);
        assert_rejected(&[read(2, 2, 3, "x")]);
        // The old value is read after the new one while the swap is in flight.
        assert_rejected(&[swap(1, 0, Some((9, true)), "a", "b"), read(2, 1, 2, "b"), read(3, 3, 4, "a")]);
        // Two competing swaps both succeed.
        assert_rejected(&[swapped.clone(), swap(2, 0, Some((1, true)), "a", "c")]);
        // A swap fails although the expected value matched throughout.
        assert_rejected(&[swap(1, 0, Some((1, false)), "a", "b"), read(1, 2, 3, "a")]);
        // A failed swap becomes visible.
        assert_rejected(&[swap(1, 0, Some((1, false)), "x", "b"), read(1, 2, 3, "b")]);
        // Two clients observe two swaps in different orders.
        let (first, second) = (swap(1, 0, Some((20, true)), "a", "b"), swap(2, 0, Some((20, true)), "b", "a"));
        assert_accepted(&[first.clone(), second.clone(), read(3, 1, 2, "a"), read(4, 3, 4, "b"), read(4, 5, 6, "a")]);
        assert_rejected(&[first, second, read(3, 1, 2, "b"), read(4, 3, 4, "a"), read(4, 5, 6, "b")]);
    }

    /// Reference checker: tries every order of the completed operations and any subset of the others.
    fn check_by_brute_force(value: &str, remaining: &[Operation]) -> bool {
        let Some(deadline) = remaining.iter().filter_map(|operation| operation.end.as_ref().map(|end| end.0)).min()
        else {
            return true;
        };
        (0..remaining.len()).filter(|&index| remaining[index].start <= deadline).any(|index| {
            let prefix = Prefix { set: vec![0], completed: 0, value: value.to_owned() };
            let mut rest = remaining.to_vec();
            let operation = rest.remove(index);
            prefix.try_append(0, &operation).is_some_and(|after| check_by_brute_force(&after.value, &rest))
        })
    }

    fn operation() -> impl Strategy<Value = Operation> {
        let value = || proptest::sample::select(vec!["a", "b", "c"]);
        (0..3usize, 0..12u64, 1..8u64, 0..6u8, value(), value()).prop_map(
            |(client, start, duration, kind, one, other)| {
                let end = start + duration;
                match kind {
                    0..3 => read(client, start, end, one),
                    3 => swap(client, start, Some((end, true)), one, other),
                    4 => swap(client, start, Some((end, false)), one, other),
                    _ => swap(client, start, None, one, other),
                }
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(2000) })]

        /// Most of the generated histories are not linearizable.
        #[test]
        fn checker_agrees_with_brute_force(operations in prop::collection::vec(operation(), 0..7)) {
            prop_assert_eq!(check("a", &operations).is_ok(), check_by_brute_force("a", &operations));
        }
    }
}
