//! Whether one failure can take down a whole shard.
//!
//! A shard is *exposed* if it has no replica, or if all of its nodes are in one zone. The checks of plans and of
//! clusters warn about both.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::domain::Zone;

/// The reason why one failure can take down all nodes of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Exposure {
    /// The shard has only its primary.
    NoReplica,
    /// All nodes of the shard are in the same zone.
    OneZone,
}

impl Exposure {
    /// Classifies a shard by the zone of each of its nodes. A node without a zone could be anywhere.
    #[must_use]
    pub fn of<'a>(zones: impl IntoIterator<Item = Option<&'a Zone>>) -> Option<Self> {
        match zones.into_iter().collect::<Vec<_>>().as_slice() {
            [] | [_] => Some(Self::NoReplica),
            [first @ Some(_), others @ ..] if others.iter().all(|zone| zone == first) => Some(Self::OneZone),
            _ => None,
        }
    }

    /// Returns the stable name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
