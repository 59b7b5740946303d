//! Applies the Raft commands that change a rollout as a whole. A *rollout* is the execution of a plan.
//!
//! | Module | Commands |
//! |---|---|
//! | `start` | An approved plan starts |
//! | `steer` | An operator pauses, resumes, aborts, rolls back or throttles it, or the leader retries it |
//! | `reports` | The leader says why it waits or is blocked, warns, or reports lost keys |
//! | `evidence` | The leader records what it has measured on the servers |
//! | `complete` | The leader ends it |

mod acks;
mod complete;
mod evidence;
mod reports;
mod start;
mod steer;

pub(super) use self::complete::complete;
pub(super) use self::evidence::{add_checkpoints, set_claim, set_migrated, set_target_memory};
pub(super) use self::reports::{block, report_data_loss, set_cause, warn};
pub(super) use self::start::start;
pub(super) use self::steer::{retry, steer, stop_for_new_risk, throttle};
