//! The rules for measuring keys with `MEMORY USAGE`. Performs no I/O.
//!
//! The server inspects only the first `SAMPLES` elements of a collection, and multiplies their mean by the number of
//! all elements (`objectComputeSize` in Redis 7.0). Large elements further back escape such an *estimate*, which can
//! therefore be too low by any amount. `SAMPLES 0` inspects all elements, but blocks the server until it has done so.
//!
//! An estimate does bound the number of elements, because each adds at least [`ELEMENT_BYTES_MIN`] to it. A small
//! estimate is therefore exact, and any other one tells how long the exact measurement can take. A caller first asks
//! for the estimates, and then measures the keys that [`group_inexact`] selects.

use redis::Cmd;

use crate::redis::conn::reply::command;

/// The `SAMPLES` of a first measurement. It is exact for a key of up to 2 KiB, so small keys need only one command.
pub(crate) const FIRST_SAMPLES: u64 = 128;

/// The `SAMPLES` that inspects every element.
pub(crate) const ALL_SAMPLES: u64 = 0;

/// The least memory of an element that the server samples: a short member of a set, and its place in the hash table.
/// In a list or a stream, the server samples whole nodes, which are larger.
const ELEMENT_BYTES_MIN: u64 = 16;

/// About how many bytes of small elements a server inspects in a millisecond.
pub(crate) const INSPECTED_BYTES_PER_MS: u64 = 512 << 10;

/// Builds the command that measures a key by `samples` of its elements.
pub(crate) fn query_size(name: &[u8], samples: u64) -> Cmd {
    let mut usage = command(&["MEMORY", "USAGE"]);
    usage.arg(name).arg("SAMPLES").arg(samples);
    usage
}

/// Returns whether an estimate of `bytes` from `samples` elements has covered the whole key.
pub(crate) const fn is_exact(bytes: u64, samples: u64) -> bool {
    bytes <= samples * ELEMENT_BYTES_MIN
}

/// Selects the first measurements among `estimates` that may be too low, and returns their indexes in groups of at most
/// `pipeline_bytes`. A larger key is alone in its group.
///
/// An estimate above `limit_bytes` is left out. Its key is too big already, and may have so many elements that
/// inspecting them would do the harm that the limit is to prevent.
pub(crate) fn group_inexact(
    estimates: impl IntoIterator<Item = u64>,
    limit_bytes: u64,
    pipeline_bytes: u64,
) -> Vec<Vec<usize>> {
    let mut groups: Vec<Vec<usize>> = Vec::new();
    let mut group_bytes = 0_u64;
    for (index, bytes) in estimates.into_iter().enumerate() {
        if is_exact(bytes, FIRST_SAMPLES) || bytes > limit_bytes {
            continue;
        }
        group_bytes = group_bytes.saturating_add(bytes);
        match groups.last_mut() {
            Some(group) if group_bytes <= pipeline_bytes => group.push(index),
            _ => {
                groups.push(vec![index]);
                group_bytes = bytes;
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_oversized_keys_are_not_inspected() {
        let estimates = [60, 2048, 3000, 7000, 100_001, 4000, 100_000, 2049];
        assert_eq!(group_inexact(estimates, 100_000, 10_000), [&[2, 3][..], &[5], &[6], &[7]]);
    }
}
