//! Fixed-point fractions in `0..=1`, in which [`ONE`] stands for 1.
//!
//! The comparison of hash families computes probabilities with them, because floating-point powers can differ between
//! platforms.

/// Number of fractional bits.
pub const BITS: u32 = 62;
pub const ONE: u128 = 1 << BITS;

/// Computes `base^exponent` for `base` in `0..=ONE`.
#[must_use]
pub const fn power(mut base: u128, mut exponent: u64) -> u128 {
    let mut power = ONE;
    while exponent > 0 {
        if exponent & 1 == 1 {
            power = (power * base) >> BITS;
        }
        base = (base * base) >> BITS;
        exponent >>= 1;
    }
    power
}
