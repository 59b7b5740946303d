//! The size of randomized tests.

const CASES_MIN: u32 = 3;

/// Returns how many random cases a test runs: `full` if `SLOTKEEPER_TEST_FULL` is 1, and otherwise about a tenth.
#[must_use]
pub fn cases(full: u32) -> u32 {
    let is_full = std::env::var_os("SLOTKEEPER_TEST_FULL").is_some_and(|value| value == "1");
    if is_full { full } else { (full / 10).max(CASES_MIN).min(full) }
}
