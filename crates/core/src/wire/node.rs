//! The bodies that show, change and drain a node.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use std::num::NonZeroU16;

use serde::{Deserialize, Deserializer, Serialize, de};
use strum::IntoStaticStr;

#[cfg(feature = "openapi")]
use super::schema;
use super::{FieldError, NodeHealthView, NodeStatusView, Revision, ShardRef, Text};
use crate::domain::{Address, Host, NodeId, NodeState, ShardId, Weight, Zone, double_option};

/// A node's role in its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum NodeRole {
    /// Serves the shard's slots.
    Primary,
    /// Replicates the primary.
    Replica,
}

impl NodeRole {
    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A data node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeView {
    /// Node ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub id: NodeId,
    /// The `HOST:PORT` that the controller connects to. Clients also use it, unless `announced` is present.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::AddressText))]
    pub address: Address,
    /// The `HOST:PORT` that the server announces to clients, if it differs from `address`. The published topology then
    /// uses this address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub announced: Option<Address>,
    /// Failure domain.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub zone: Option<Zone>,
    /// Desired state.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::node_state))]
    pub state: NodeState,
    /// Whether the node is waiting for a plan to join it. Until then, it is not in the published topology.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub unjoined: bool,
    /// Whether the node is in maintenance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub maintenance: bool,
    /// Shard that the node belongs to.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub shard: ShardId,
    /// Role in the shard.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::node_role))]
    pub role: NodeRole,
    /// Revision of the node.
    pub revision: Revision,
    /// Result of the health checks, if the cluster has probes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<NodeHealthView>,
    /// What the server is doing. Only in responses to `GET`, and only with the `redis` driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<NodeStatusView>,
}

/// Defines a request that has the fields of a new node, followed by `$fields`. `#[serde(flatten)]` is unsuitable: it
/// does not support `deny_unknown_fields`, and its errors do not name the invalid field.
macro_rules! node_request {
    ($(#[$doc:meta])* $name:ident { $($fields:tt)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            /// Node ID. Generated if omitted. The `redis` driver uses the server's own ID.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
            pub name: Option<NodeId>,
            /// The `HOST:PORT` that clients connect to. Required unless `host` and `port` are given.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, example = "10.0.4.12:6379"))]
            pub address: Option<Address>,
            /// The host of the address, as a topology lists it.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::HostText>))]
            pub host: Option<Host>,
            /// The port of the address.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<u16>, minimum = 1, maximum = 65535))]
            pub port: Option<NonZeroU16>,
            /// Failure domain.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
            pub zone: Option<Zone>,
            /// Weight of the new shard. Defaults to 1.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::WeightNumber>))]
            pub weight: Option<Weight>,
            /// ID of the new shard. Defaults to `name`. If `name` is also omitted, both IDs are generated.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
            pub shard: Option<ShardId>,
            /// Add the node as a replica of this shard instead of creating a shard. Takes a shard ID or the `HOST:PORT`
            /// of a node, which can be a primary that the same request adds.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
            pub replica_of: Option<ShardRef>,
            $($fields)*
        }
    };
}

node_request! {
    /// A node to add.
    NodeSpec {}
}

node_request! {
    /// Proposes a plan that adds a node.
    NodeAdd {
        /// Whether to start the plan as soon as it is approved.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        #[cfg_attr(feature = "openapi", schema(required = false))]
        pub start: bool,
        /// Reason to record in the plan and the audit log.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub reason: Option<Text>,
    }
}

/// Updates a node. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NodePatch {
    /// New `HOST:PORT`. Cannot be combined with `host` or `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<Address>,
    /// New host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::HostText>))]
    pub host: Option<Host>,
    /// New port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u16>, minimum = 1, maximum = 65535))]
    pub port: Option<NonZeroU16>,
    /// New zone. `null` clears it.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub zone: Option<Option<Zone>>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// Drains a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "one field per JSON field")]
pub struct DrainRequest {
    /// Marks the node as permanently lost. Its slots are reassigned without migrating its data.
    #[serde(default)]
    pub lost: bool,
    /// Whether the drained nodes stay in the cluster. By default, the plan ends with their removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub keep: bool,
    /// Whether to stop each server after its removal. Needs the `redis` driver.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub shutdown: bool,
    /// Whether to start the plan as soon as it is approved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub start: bool,
    /// Reason to record in the plan and the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

impl NodeSpec {
    /// Returns the node's address. `prefix` is prepended to field names in errors, for example `add[0].`.
    ///
    /// # Errors
    /// Returns [`FieldError`] unless the node has either `address`, or `host` and `port`.
    pub fn address(&self, prefix: &str) -> Result<Address, FieldError> {
        let (field, reason) = match (self.address.clone(), self.host.clone(), self.port) {
            (Some(address), None, None) => return Ok(address),
            (None, Some(host), Some(port)) => return Ok(Address { host, port: port.get() }),
            (Some(_), ..) => ("address", "cannot be combined with host or port"),
            (None, None, None) => ("address", "is required"),
            (None, None, Some(_)) => ("host", "is required with port"),
            (None, Some(_), None) => ("port", "is required with host"),
        };
        Err(FieldError::new(format!("{prefix}{field}"), reason))
    }

    /// Checks the shard assignment. `prefix` is prepended to field names in errors, for example `add[0].`.
    ///
    /// # Errors
    /// Returns [`FieldError`] if `replica_of` is combined with `shard` or `weight`.
    pub fn validate(&self, prefix: &str) -> Result<(), FieldError> {
        match (&self.replica_of, &self.shard, self.weight) {
            (None, ..) | (Some(_), None, None) => Ok(()),
            (Some(_), Some(_), _) => {
                Err(FieldError::new(format!("{prefix}replica_of"), "cannot be combined with shard"))
            }
            (Some(_), None, Some(_)) => Err(FieldError::new(
                format!("{prefix}weight"),
                "cannot be combined with replica_of: only shards have a weight",
            )),
        }
    }
}

impl From<NodeAdd> for NodeSpec {
    fn from(add: NodeAdd) -> Self {
        let NodeAdd { name, address, host, port, zone, weight, shard, replica_of, start: _, reason: _ } = add;
        Self { name, address, host, port, zone, weight, shard, replica_of }
    }
}

/// Reads a list of new nodes, in which `"HOST:PORT"` is short for `{"address": "HOST:PORT"}`.
pub(super) fn deserialize_specs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NodeSpec>, D::Error> {
    // An untagged enum would lose the name of an invalid field.
    struct Entry(NodeSpec);
    struct EntryVisitor;

    impl<'de> de::Visitor<'de> for EntryVisitor {
        type Value = NodeSpec;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("HOST:PORT or an object")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<NodeSpec, E> {
            Ok(NodeSpec { address: Some(text.parse().map_err(E::custom)?), ..NodeSpec::default() })
        }

        fn visit_map<A: de::MapAccess<'de>>(self, map: A) -> Result<NodeSpec, A::Error> {
            NodeSpec::deserialize(de::value::MapAccessDeserializer::new(map))
        }
    }

    impl<'de> Deserialize<'de> for Entry {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_any(EntryVisitor).map(Self)
        }
    }

    Ok(Vec::<Entry>::deserialize(deserializer)?.into_iter().map(|entry| entry.0).collect())
}
