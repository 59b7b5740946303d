//! Selects which slots move once the number of moves is fixed.

pub(super) mod affinity;
pub(super) mod objective;
