//! Checks that rollouts keep all keys while clients write and processes crash.

mod atomic;
mod checker;
mod checker_selftest;
mod classic;
mod crashes;
mod failover;
mod fixture;
mod flapping;
mod keys;
mod load;
mod matrix;
mod report;
mod takeover;
