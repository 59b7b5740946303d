//! The hashes of a key, and the hash primitives and random numbers that the whole comparison uses.
//!
//! Each key is hashed once in every way that any family needs, so that the key itself need not be kept.

use md5::{Digest as _, Md5};
use slotkeeper_core::domain::Slot;
use twox_hash::XxHash3_64;

/// The hashes of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// 64-bit XXH3 with seed 0, used by all families except ketama and slots.
    pub hash: u64,
    /// The first little-endian word of the MD5 digest, used by ketama.
    pub ketama: u32,
    /// The Redis Cluster hash slot.
    pub slot: u16,
}

impl Key {
    /// Hashes a binary key.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let digest = Md5::digest(bytes);
        let word = digest.first_chunk::<4>().expect("MD5 has 16 bytes");
        Self { hash: XxHash3_64::oneshot(bytes), ketama: u32::from_le_bytes(*word), slot: Slot::of_key(bytes).get() }
    }

    /// Derives new, independent hashes from this key, one set for each `number`. Number 0 returns the key unchanged.
    #[must_use]
    pub fn rehash(self, number: u64) -> Self {
        if number == 0 {
            return self;
        }
        let hash = combine(self.hash, number);
        let low = hash & 0xffff_ffff;
        let slot = hash >> 32 & 0x3fff;
        let fits = "the masked hash bits fit in the field's type";
        Self { hash, ketama: u32::try_from(low).expect(fits), slot: u16::try_from(slot).expect(fits) }
    }
}

/// Returns `count` deterministic pseudo-random keys, for metrics that must not depend on the user's sample.
#[must_use]
pub fn synthetic_keys(count: usize) -> Vec<Key> {
    let none = Key { hash: 0, ketama: 0, slot: 0 };
    (1..).take(count).map(|number| none.rehash(number)).collect()
}

/// Hashes a node name to its ring point with index `number`.
#[must_use]
pub fn point(name: &str, number: u64) -> u64 {
    XxHash3_64::oneshot_with_seed(number, name.as_bytes())
}

/// Combines two hashes with the `SplitMix64` finalizer (Steele, Lea and Flood 2014).
#[must_use]
pub const fn combine(hash: u64, other: u64) -> u64 {
    mix(hash ^ mix(other.wrapping_add(0x9e37_79b9_7f4a_7c15)))
}

/// The finaliser of `SplitMix64`: a bijection in which every bit of the input changes half the bits of the output.
#[must_use]
pub const fn mix(mut hash: u64) -> u64 {
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

/// A deterministic pseudo-random number generator.
#[derive(Clone, Copy, Debug)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    #[must_use]
    pub const fn seeded(seed: u64) -> Self {
        Self(seed)
    }

    pub const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a number in `0..bound` (Lemire 2019). The bias is below 2⁻³² for small bounds.
    pub fn below(&mut self, bound: u64) -> u64 {
        scale(self.next(), bound)
    }
}

/// Maps a hash to `0..bound` as `hash · bound / 2⁶⁴`.
#[must_use]
pub fn scale(hash: u64, bound: u64) -> u64 {
    u64::try_from((u128::from(hash) * u128::from(bound)) >> 64).expect("the scaled hash is less than `bound`")
}
