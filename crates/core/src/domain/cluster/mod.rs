//! The types that describe a cluster: its nodes, shards and topology, its settings, and what has been read from its
//! servers.

mod address;
mod comparison;
mod condition;
mod driver_kind;
mod epoch;
mod exposure;
mod facts;
mod health;
mod maintenance;
mod memory;
mod node;
mod policy;
mod process;
mod sample;
mod server_version;
mod shard;
mod status;
mod topology;
mod value_handling;
mod zones;

pub use address::{Address, normalize_address};
pub use condition::{Condition, Diagnosis};
pub use driver_kind::{Capabilities, DriverKind};
pub use epoch::{Epoch, Generation, Version};
pub use exposure::Exposure;
pub use facts::{Durability, Endpoints, NodeFacts, ReplicaFacts, ReplicationRole, StrayCount};
pub use health::{HealthPolicy, HealthStatus, ProbeKind};
pub use maintenance::{Maintenance, MaintenanceKey, MaintenanceState, MaintenanceTarget};
pub use memory::{Growth, MemoryFacts, Payload, SlotCounts, TargetMemory};
pub use node::{Host, Node, NodeState};
pub use policy::{HealingMode, Policy, WorkerCount};
pub use process::CacheProcess;
pub use sample::{LargeKey, Sample, Unexplained};
pub use server_version::{RdbVersion, ServerVersion};
pub use shard::{Shard, ShardState, Weight};
pub use status::{LoadFigures, NodeStatus, ServerFigures};
pub use topology::{KeyLayout, Moving, Releasing, Serving, Topology, TopologyShard};
pub use value_handling::{FillState, ValueHandling};
pub use zones::{ZonePattern, Zones};

/// Maximum shards per cluster, without those that are leaving.
pub const SHARDS_MAX: usize = 4096;
/// Maximum nodes per cluster, without those that are leaving.
pub const NODES_MAX: usize = 8192;
