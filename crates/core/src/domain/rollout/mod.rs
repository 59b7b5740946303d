//! The types of a rollout.
//!
//! - How far it has come: `progress` stores it.
//! - The state of each action: `action_progress` stores it, and `actions` reads it.
//! - Why and when a rollout waits: `cause`, `window` and `backoff`.
//! - Lost keys: `evidence` stores the facts, and `data_loss` detects and records a loss.
//! - How keys move between Redis servers: `migration` and `key_size`.

mod action_progress;
mod actions;
mod backoff;
mod cause;
mod data_loss;
mod evidence;
mod key_size;
mod migration;
mod progress;
mod window;

pub use action_progress::{ActionProgress, ActionState, LeaseDelay, RolloutActions};
pub use backoff::BackoffLimits;
pub use cause::{Cause, CauseCode};
pub use data_loss::{DataLoss, DataLossReport, LossKind};
pub use evidence::{Arrival, Checkpoint, Evidence, Fork};
pub use key_size::{MIGRATE_BYTES_PER_MS, max_safe_key_bytes};
pub use migration::{ASSUMED_NODE_TIMEOUT_MS, MethodChoice, MigrationMethod, Route, RouteError, RouteMethods, Timing};
pub use progress::{Migrated, Rollout, RolloutDirection};
pub use window::{WINDOWS_MAX, Window, are_within, is_open, opens_at, stretch_over_windows};
