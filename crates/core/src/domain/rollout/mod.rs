//! The progress of a running plan, and what can hold it back.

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
