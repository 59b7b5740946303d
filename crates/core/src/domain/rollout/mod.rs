//! The types of a *rollout*, which is the execution of an approved plan.
//!
//! `progress` has its state and that of each action. `cause`, `window` and `backoff` describe why and when it waits.
//! `evidence` and `data_loss` detect and record lost keys. `migration` and `key_size` describe how keys move between
//! Redis servers.

mod backoff;
mod cause;
mod data_loss;
mod evidence;
mod key_size;
mod migration;
mod progress;
mod window;

pub use backoff::BackoffLimits;
pub use cause::{Cause, CauseCode};
pub use data_loss::{DataLoss, DataLossReport, LossKind};
pub use evidence::{Arrival, Checkpoint, Evidence, Fork};
pub use key_size::{MIGRATE_BYTES_PER_MS, max_safe_key_bytes};
pub use migration::{ASSUMED_NODE_TIMEOUT_MS, MethodChoice, MigrationMethod, Route, RouteError, RouteMethods, Timing};
pub use progress::{ActionProgress, ActionState, Migrated, Rollout, RolloutActions, RolloutState, RolloutVerb};
pub use window::{WINDOWS_MAX, Window, are_within, is_open, opens_at, stretch_over_windows};
