//! Explores every order of events in small clusters. No model has a clock: a claim can end at any time, a process can
//! stall for any time, and a node learns of each topology arbitrarily late, or skips it.

mod failover;
mod moves;
