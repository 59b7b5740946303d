//! A faster equivalent of [`Slot::of_key`] for request routing.
//!
//! Computes CRC16/XMODEM in blocks of 16, 8 and 4 bytes, with the "slicing-by-N" table method of Kounavis and Berry
//! (2005). Short keys are scanned for the `{` of a hash tag 8 bytes at a time, because the overhead of calling `memchr`
//! would exceed the cost of the scan.

use slotkeeper_core::domain::Slot;

/// Only the lookup tables of the `crc` crate are used. Table `k` has the checksum of each byte followed by `k` zeros.
static TABLES: crc::Crc<u16, crc::Table<16>> = crc::Crc::<u16, crc::Table<16>>::new(&crc::CRC_16_XMODEM);

/// Keys of at most this many bytes are scanned for `{` inline instead of with `memchr`.
const SHORT_BYTES: usize = 32;

/// Returns the Redis Cluster hash slot of `key`. A cache cluster can be configured to ignore hash tags, and only
/// [`Routes::slot_of`](crate::Routes::slot_of) respects that setting.
///
/// ```
/// # use slotkeeper_client::{domain::Slot, slot_of_key};
/// assert_eq!(slot_of_key(b"123456789"), Slot::at(12739));
/// assert_eq!(slot_of_key(b"{user1000}.following"), slot_of_key(b"user1000"));
/// ```
#[inline]
#[must_use]
pub fn slot_of_key(key: &[u8]) -> Slot {
    let has_brace = if key.len() <= SHORT_BYTES { short_has_brace(key) } else { memchr::memchr(b'{', key).is_some() };
    slot_of_whole_key(if has_brace { tag(key) } else { key })
}

/// Returns the checksum of all of `key` modulo 16384, without looking for a hash tag.
#[inline]
pub(crate) fn slot_of_whole_key(key: &[u8]) -> Slot {
    Slot::at(usize::from(crc16(key) & 0x3fff))
}

/// Returns the hash tag of `key`, or the whole key if it has no valid tag. `key` must contain `{`.
#[cold]
fn tag(key: &[u8]) -> &[u8] {
    let open = memchr::memchr(b'{', key).expect("the caller checked that the key contains an opening brace");
    let rest = &key[open + 1..];
    match memchr::memchr(b'}', rest) {
        Some(length) if length > 0 => &rest[..length],
        _ => key,
    }
}

/// Returns whether `key` contains `{`. Checks 8 bytes at a time; the last 8 bytes may overlap the previous chunk.
#[inline]
fn short_has_brace(key: &[u8]) -> bool {
    let Some(last) = key.last_chunk::<8>() else { return key.contains(&b'{') };
    let (chunks, _) = key.as_chunks::<8>();
    chunks.iter().fold(word_has_brace(*last), |seen, &chunk| seen | word_has_brace(chunk))
}

/// Returns whether any byte is `{`. XOR turns each `{` into a zero byte. The last line is the standard bit trick for
/// detecting a zero byte in a word (Mycroft, 1987).
#[inline]
const fn word_has_brace(bytes: [u8; 8]) -> bool {
    const ONES: u64 = u64::MAX / 255;
    let differences = u64::from_le_bytes(bytes) ^ (ONES * b'{' as u64);
    differences.wrapping_sub(ONES) & !differences & (ONES * 0x80) != 0
}

/// Consumes `bytes` in the largest blocks that fit, and the last three or fewer one at a time.
#[inline]
fn crc16(bytes: &[u8]) -> u16 {
    let (blocks, rest) = bytes.as_chunks::<16>();
    let crc = blocks.iter().fold(0, step);
    let (blocks, rest) = rest.as_chunks::<8>();
    let crc = blocks.iter().fold(crc, step);
    let (blocks, rest) = rest.as_chunks::<4>();
    let crc = blocks.iter().fold(crc, step);
    rest.iter().fold(crc, |crc, &byte| TABLES.table()[0][usize::from((crc >> 8) as u8 ^ byte)] ^ (crc << 8))
}

/// Adds `N` bytes to the checksum. A byte that has `k` bytes after it in the block is looked up in table `k`.
#[inline]
fn step<const N: usize>(crc: u16, block: &[u8; N]) -> u16 {
    let tables = TABLES.table();
    // The checksum so far is folded into the first two bytes of the block.
    let [high, low] = crc.to_be_bytes();
    let mut next = tables[N - 1][usize::from(block[0] ^ high)] ^ tables[N - 2][usize::from(block[1] ^ low)];
    for (i, &byte) in block.iter().enumerate().skip(2) {
        next ^= tables[N - 1 - i][usize::from(byte)];
    }
    next
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn matches_slot_of_key(key in proptest::collection::vec(any::<u8>(), 0..300)) {
            prop_assert_eq!(slot_of_key(&key), Slot::of_key(&key));
        }

        #[test]
        fn matches_with_many_braces(key in "[{}a\u{7b}-\u{7f}]{0,70}") {
            prop_assert_eq!(slot_of_key(key.as_bytes()), Slot::of_key(key.as_bytes()));
        }

        #[test]
        fn matches_with_a_tag_at_any_position(
            before in proptest::collection::vec(any::<u8>(), 0..40),
            tag in proptest::collection::vec(any::<u8>(), 0..40),
            after in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            let key = [before, vec![b'{'], tag, vec![b'}'], after].concat();
            prop_assert_eq!(slot_of_key(&key), Slot::of_key(&key));
        }
    }

    #[test]
    fn only_braces_are_detected_at_every_position() {
        for length in 1..=SHORT_BYTES {
            for place in 0..length {
                for byte in 0..=u8::MAX {
                    let mut key = vec![b'z'; length];
                    key[place] = byte;
                    assert_eq!(short_has_brace(&key), byte == b'{', "{byte} at {place} of {length}");
                }
            }
        }
    }
}
