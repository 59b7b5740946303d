//! Core value types: slots, shards, topologies and plans.
//!
//! This module performs no I/O, uses no clock or randomness, and imports no other module of the crate.

mod slots;
mod cluster;
mod plan;
mod rollout;
mod finding;
mod access;

mod digest;
pub mod double_option;
mod duration;
mod ids;
mod node_ref;
mod instant;
mod invalid;
mod newer_name;
mod rejection;
mod remedy;
mod shared_map;
mod text;
pub mod tree;

#[cfg(test)]
mod tests;

pub use access::*;
pub use cluster::*;
pub use digest::{Digest, Fingerprint, hex};
pub use duration::{format_millis, parse_duration};
pub use finding::*;
pub use ids::{
    ActionId, ClusterId, ClusterName, MemberId, NAME_MAX_BYTES, NodeId, PlanId, PrincipalName, ShardId, TokenId, Zone,
    is_generated_id, is_peer_address, is_plain_number, is_redis_id,
};
pub use instant::Instant;
pub use invalid::Invalid;
pub use newer_name::NewerName;
pub use node_ref::{NodeRef, ShardRef};
pub use plan::*;
pub use rejection::Rejection;
pub use remedy::{Continuation, LimitKind, Phrase, Preparation, Remedy, RemedyStep, Until};
pub use rollout::*;
pub use shared_map::SharedMap;
pub use slots::*;
pub use text::{format_size, inflect, plural};
