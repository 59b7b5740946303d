//! Executes each kind of plan action on Redis or Valkey servers, and checks that no keys were lost.
//!
//! | Action | Module | Helpers |
//! |---|---|---|
//! | `MoveSlots` | `atomic` or `classic`, then `completion` | `claims`, `veto`, `epoch`, `redirects`, `transfer_size` |
//! | `AssignSlots`, `RepairSlot` | `assign` | `detour`, `former_primary` |
//! | `Join`, `Remove` | `membership` | `clients`, `last_replica`, `replica_recall` |
//! | `Promote` | `promotion` | `election` |
//! | `SetReplicaOf` | `roles` | `last_replica`, `replication_state` |
//! | `RepairNode` | `membership`, `roles` or `stray_keys` | |
//!
//! `loss_check` looks for lost keys within one action, and `arrivals` after it. `replica_migration` keeps the servers
//! from reassigning replicas automatically meanwhile. `saves` brings the moved keys to disk after the last move.
//!
//! Each action gets a `Job`. `job.lease.held()` waits until a quorum has recently confirmed this Raft leader, so that a
//! deposed leader disturbs no server. `job.is_ending()` means that the rollout is being aborted or rolled back.

pub(super) mod arrivals;
pub(super) mod assign;
pub(super) mod atomic;
mod claims;
pub(super) mod classic;
mod clients;
pub(super) mod completion;
mod detour;
mod election;
mod epoch;
pub(super) mod former_primary;
pub(super) mod last_replica;
pub(super) mod loss_check;
pub(super) mod membership;
pub(super) mod promotion;
mod redirects;
pub(super) mod replica_migration;
mod replica_recall;
mod replication_state;
pub(super) mod roles;
pub(super) mod saves;
pub(super) mod stray_keys;
pub(super) mod veto;
mod transfer_size;
