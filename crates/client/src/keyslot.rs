//! Maps a key to its slot. This is a faster equivalent of [`Slot::of_key`], for request routing.
//!
//! The slot is the key's checksum modulo 16384. If the key has a *hash tag*, such as `7` in `user:{7}:name`, only the
//! tag is hashed. Most of this file serves to find out quickly that a key has none.

use slotkeeper_core::domain::Slot;

use crate::crc16::crc16;

/// Keys of at most this many bytes are scanned for `{` inline, because calling `memchr` would cost more than the scan.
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
    slot_of_whole_key(if has_brace { tag_or_key(key) } else { key })
}

/// Returns the checksum of all of `key` modulo 16384, without looking for a hash tag.
#[inline]
pub(crate) fn slot_of_whole_key(key: &[u8]) -> Slot {
    Slot::at(usize::from(crc16(key) & 0x3fff))
}

/// Returns the hash tag of `key`, or the whole key if it has no valid tag. `key` must contain `{`.
#[cold]
fn tag_or_key(key: &[u8]) -> &[u8] {
    let open = memchr::memchr(b'{', key).expect("the caller checked that the key contains an opening brace");
    let rest = &key[open + 1..];
    match memchr::memchr(b'}', rest) {
        Some(length) if length > 0 => &rest[..length],
        _ => key,
    }
}

/// Returns whether `key` contains `{`. Checks 8 bytes at a time: for 20 bytes, 0..8, 8..16 and 12..20.
#[inline]
fn short_has_brace(key: &[u8]) -> bool {
    let Some(last) = key.last_chunk::<8>() else { return key.contains(&b'{') };
    let (chunks, _) = key.as_chunks::<8>();
    chunks.iter().fold(word_has_brace(*last), |seen, &chunk| seen | word_has_brace(chunk))
}

/// Returns whether any of the 8 bytes is `{`.
#[inline]
const fn word_has_brace(bytes: [u8; 8]) -> bool {
    const BRACES: u64 = u64::from_le_bytes([b'{'; 8]);
    // XOR turns each `{`, and nothing else, into a zero byte.
    has_zero_byte(u64::from_le_bytes(bytes) ^ BRACES)
}

/// Subtracts 1 from each byte. Only 0x00, which becomes 0xff, gains a high bit that it did not have (Mycroft, 1987). A
/// borrow can disturb the other bytes, but only if there is a zero byte.
#[inline]
const fn has_zero_byte(word: u64) -> bool {
    const ONES: u64 = u64::from_le_bytes([0x01; 8]);
    const HIGH_BITS: u64 = u64::from_le_bytes([0x80; 8]);
    let gained_bits = word.wrapping_sub(ONES) & !word;
    gained_bits & HIGH_BITS != 0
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
