//! The states of a slot from which a classic migration or its rollback cannot continue.

use std::fmt::{self, Display};

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::plural;

/// An unexpected slot state, usually caused by another tool, that prevents the migration from continuing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Obstacle<N> {
    /// The slot is `MIGRATING` to or `IMPORTING` from a node outside this migration.
    OpenElsewhere {
        /// The node that has the flag.
        node: N,
        /// The unexpected flag.
        flag: Flag<N>,
    },
    /// A node reports an owner that rules out the step, usually a node outside this migration.
    OwnedElsewhere {
        /// The reporting node.
        node: N,
        /// The owner.
        owner: N,
    },
    /// The slot is unassigned in the source's view.
    Unowned {
        /// The reporting node.
        node: N,
    },
    /// Neither node owns the slot, but one still imports it and holds keys.
    Imported {
        /// The importing node.
        node: N,
        /// Its key count.
        keys: u64,
    },
    /// The source no longer owns the slot but holds keys that clients cannot reach.
    Stray {
        /// The source.
        node: N,
        /// Its key count.
        keys: u64,
    },
}

impl<N: Display> Display for Obstacle<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OpenElsewhere { node, flag: Flag::Migrating(to) } => {
                write!(f, "{node} is migrating the slot to {to}")
            }
            Self::OpenElsewhere { node, flag: Flag::Importing(from) } => {
                write!(f, "{node} is importing the slot from {from}")
            }
            Self::OwnedElsewhere { node, owner } => write!(f, "{node} reports that {owner} owns the slot"),
            Self::Unowned { node } => write!(f, "{node} reports the slot as unassigned"),
            Self::Imported { node, keys } => {
                write!(
                    f,
                    "{node} has imported {}, but neither the source nor the target owns the slot",
                    plural(keys, "key")
                )
            }
            Self::Stray { node, keys } => {
                write!(f, "{node} no longer owns the slot but still holds {}", plural(keys, "key"))
            }
        }
    }
}

impl<N> Obstacle<N> {
    /// Converts the node identifiers, for example to addresses.
    pub fn map_nodes<M>(&self, name: impl Fn(&N) -> M) -> Obstacle<M> {
        let map_flag = |flag: &Flag<N>| match flag {
            Flag::Migrating(to) => Flag::Migrating(name(to)),
            Flag::Importing(from) => Flag::Importing(name(from)),
        };
        match self {
            Self::OpenElsewhere { node, flag } => Obstacle::OpenElsewhere { node: name(node), flag: map_flag(flag) },
            Self::OwnedElsewhere { node, owner } => Obstacle::OwnedElsewhere { node: name(node), owner: name(owner) },
            Self::Unowned { node } => Obstacle::Unowned { node: name(node) },
            Self::Stray { node, keys } => Obstacle::Stray { node: name(node), keys: *keys },
            Self::Imported { node, keys } => Obstacle::Imported { node: name(node), keys: *keys },
        }
    }
}
