//! Fast scans of an *owner list*, which has the index of the owning shard for each slot.

use std::ops::Range;

/// Returns the indexes at which two owner lists differ, up to the shorter length. Compares in chunks for speed.
pub fn differing_owners<'a>(mine: &'a [u16], theirs: &'a [u16]) -> impl Iterator<Item = usize> + 'a {
    const CHUNK: usize = 64;
    let len = mine.len().min(theirs.len());
    let chunks = mine[..len].chunks(CHUNK).zip(theirs[..len].chunks(CHUNK)).enumerate();
    chunks.filter(|(_, (mine, theirs))| mine != theirs).flat_map(|(chunk, (mine, theirs))| {
        let pairs = mine.iter().zip(theirs).enumerate().filter(|(_, (a, b))| a != b);
        pairs.map(move |(at, _)| chunk * CHUNK + at)
    })
}

/// Yields `(owner, index range)` for each stretch of consecutive equal values in `owners`. Scans in chunks for speed.
///
/// For example, `[7, 7, 7, 2, 7]` yields `(7, 0..3)`, `(2, 3..4)` and `(7, 4..5)`.
pub fn owner_runs(owners: &[u16]) -> impl Iterator<Item = (u16, Range<usize>)> + '_ {
    const CHUNK: usize = 32;
    let mut first = 0;
    std::iter::from_fn(move || {
        let rest = &owners[first..];
        let owner = *rest.first()?;
        // This has no early exit, so that the compiler can vectorize it.
        let is_uniform = |chunk: &&[u16]| chunk.iter().fold(0, |differs, other| differs | (other ^ owner)) == 0;
        let run_length = |slots: &[u16]| slots.iter().take_while(|other| **other == owner).count();
        // Scan the first chunk slot by slot. If the run fills it, skip whole chunks, and then scan the remainder.
        let mut len = run_length(&rest[..rest.len().min(CHUNK)]);
        if len == CHUNK {
            len += rest[len..].chunks_exact(CHUNK).take_while(is_uniform).count() * CHUNK;
            len += run_length(&rest[len..]);
        }
        let slots = first..first + len;
        first = slots.end;
        Some((owner, slots))
    })
}
