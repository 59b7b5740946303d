//! Turns a task into a plan, by connecting the replicated state to the planner crate. Performs no I/O.
//!
//! The `request` module derives the task, reads the servers and commits the result.
//!
//! | Module | Purpose |
//! |---|---|
//! | `desired` | Compares the servers that a request lists with the cluster, and returns the changes |
//! | `task` | Defines the task |
//! | `inputs` | Holds what the servers report, and finds the shards that have lost their data |
//! | `draft` | Builds the plan for a task, with the help of the modules below |
//! | `scope` | Limits which shards may gain or lose slots |
//! | `actions` | Lists the actions, with parts from `roles`, `promotions`, `revert` and `redis::repair_actions` |
//! | `estimates`, `intent` | Describe the plan for its reviewers |
//! | `history` | Finds the previous owners of slots |
//! | `explain` | Tells a user why a slot has its owner, or why a plan moves it |

mod actions;
pub(super) mod desired;
pub(super) mod draft;
mod estimates;
pub(super) mod explain;
mod history;
pub(super) mod inputs;
mod intent;
mod promotions;
mod scope;
pub(super) mod revert;
pub(super) mod roles;
pub(super) mod task;
