//! The pseudo-random numbers of simulated annealing (xorshift*). Every plan draws the same sequence.

/// The result of [`Random::negative_log2`] is multiplied by this factor.
pub(super) const LOG_SCALE: i64 = 1 << 10;

pub(super) struct Random {
    state: u64,
}

impl Random {
    pub const fn new() -> Self {
        // Any fixed seed other than 0 would do.
        Self { state: 0x9E37_79B9_7F4A_7C15 }
    }

    const fn next(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Returns a random number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: usize) -> usize {
        usize::try_from(((self.next() >> 32) * n as u64) >> 32).expect("the random number is less than `n`")
    }

    /// Returns a random entry of `list`, or `None` if it is empty.
    pub fn one_of(&mut self, list: &[u16]) -> Option<u16> {
        (!list.is_empty()).then(|| list[self.below(list.len())])
    }

    /// Returns approximately `-log₂(U) · LOG_SCALE` for a uniform `U` in (0, 1).
    pub fn negative_log2(&mut self) -> i64 {
        let bits = self.next() | 1;
        // The leading zeros give the integer part of the logarithm, and the ten bits after the first one its fraction.
        let zeros = bits.leading_zeros();
        let fraction = (bits << zeros << 1) >> 54;
        (i64::from(zeros) + 1) * LOG_SCALE - fraction.cast_signed()
    }
}
