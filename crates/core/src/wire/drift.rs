//! The response to a check of a cluster. It lists the drift.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::FindingView;

/// The result of comparing the data nodes with the slot table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DriftView {
    /// Generation of the table that the nodes were compared with.
    pub generation: u64,
    /// Epoch of the table that the nodes were compared with.
    pub epoch: u64,
    /// Number of nodes queried.
    pub nodes_queried: u64,
    /// Number of nodes that replied.
    pub nodes_reachable: u64,
    /// Differences found, most severe first.
    pub drift: Vec<FindingView>,
    /// Risks that are not failures, such as shards without a replica.
    pub warnings: Vec<FindingView>,
}
