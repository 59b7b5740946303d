//! Simulates the whole controller for days, with model servers and people, and judges it by ten rules.
//!
//! The HTTP router, the planner and every task of the leader are the real ones. Raft is one log in memory. See
//! `docs/decisions/0028-simulation.md` for the design, and `CONTRIBUTING.md` for the commands.
//!
//! | Part | Modules |
//! |---|---|
//! | What happens in a run | `timeline`, drawn by `generator` and made short by `shrink` |
//! | The controller | `member`, reached through `api` and followed by `records` |
//! | Its surroundings | `model`, `people` with their `retries`, `movers` and `clock`, which share a `world` |
//! | One run | `run`, judged by `rules` |
//! | The tests | `simulation` with `faults` and `coverage`, `planted` with `forgery`, and `real_servers` |

mod api;
mod clock;
mod coverage;
mod faults;
mod forgery;
mod generator;
mod member;
mod model;
mod movers;
mod people;
mod planted;
mod real_servers;
#[path = "../it/recorded_log.rs"]
mod recorded_log;
mod records;
mod retries;
mod rules;
mod run;
mod shrink;
mod simulation;
mod timeline;
mod world;

/// The binary's allocator, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
