//! The name of a node in a comparison. Several families hash it, so an address stays the name of its node.

use std::fmt;
use std::sync::Arc;

use slotkeeper_core::domain::{Invalid, NodeRef};

/// A node ID or `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeName(Arc<str>);

impl NodeName {
    /// Validates a name, and gives an address its standard spelling.
    ///
    /// # Errors
    /// Returns [`Invalid`] if `text` is neither a node ID nor an address.
    pub fn new(text: &str) -> Result<Self, Invalid> {
        Ok(Self(String::from(NodeRef::try_from(text.to_owned())?).into()))
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
