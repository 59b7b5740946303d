//! What the controller and a worker say to each other in a probe. See `docs/reference/worker-protocol.md`.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::domain::{SlotSet, Version};

/// The header with the address under which the topology lists the node.
pub const NODE_HEADER: &str = "slotkeeper-node";
/// The header with the ID of the worker's cluster.
pub const CLUSTER_HEADER: &str = "slotkeeper-cluster";
/// The header with the controller's topology version.
pub const VERSION_HEADER: &str = "slotkeeper-version";
/// The media type of a [`WorkerReport`].
pub const WORKER_REPORT_TYPE: &str = "application/vnd.slotkeeper.worker+json";

/// A worker's reply to a probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// Why the worker fails the probe. It comes first, because a controller of 0.3.0 quotes the start of the body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The topology that the worker has applied. It starts no work by an older one.
    #[serde(serialize_with = "write_version", deserialize_with = "read_version")]
    pub version: Option<Version>,
    /// The slots that the worker is acquiring, serving or releasing.
    pub working: SlotSet,
    /// Whether the worker wants to exit.
    pub stopping: bool,
}

#[expect(clippy::ref_option, reason = "serde requires this signature")]
fn write_version<S: Serializer>(version: &Option<Version>, serializer: S) -> Result<S::Ok, S::Error> {
    version.map(|version| version.to_string()).serialize(serializer)
}

fn read_version<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Version>, D::Error> {
    Option::<String>::deserialize(deserializer)?.map(|text| text.parse().map_err(D::Error::custom)).transpose()
}
