//! What resolves a finding of the diagnosis.

use crate::domain::{Address, Condition};

/// The next step that resolves a [`Drift`](crate::domain::Drift).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The servers or the leader settle it.
    Wait(Until),
    /// A repair plan fixes it.
    Repair,
    /// A repair plan assigns slots that no known node has. A server that the cluster has forgotten may hold their keys.
    Cover,
    /// A repair plan either moves stray keys to their owners or deletes them.
    CollectKeys,
    /// The operator either starts a dead node that is not in the topology, or lets a repair plan forget it.
    Forget,
    /// The operator either starts these nodes, or lets a repair plan give them up.
    GiveUp {
        /// All nodes that are down, because no plan can remove one of them without the others.
        nodes: Vec<Address>,
        /// The address of the node that may have moved instead.
        moved: Option<Address>,
    },
    /// The servers hold data in places that the topology lacks, so it must be imported again from this seed.
    Import(Address),
    /// These nodes are no longer in use. The list is in the order in which they can be removed.
    Remove(Vec<Address>),
    /// Only a person can do this.
    Outside(Chore),
}

/// What a [`Remedy::Wait`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The nodes have exchanged their news, which takes up to twice the node timeout.
    Gossip,
    /// The leader has recorded a failover.
    Recorded,
}

/// Work on a machine, a network or a server's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chore {
    /// End this condition of a server.
    Treat(Condition),
    /// Stop the second server that has a node's ID.
    StopDuplicate,
    /// Stop a server that owns slots of this cluster and has joined another.
    StopDeparted,
    /// Let the controller reach a node that its peers still reach.
    ReachNode,
    /// Let the controller reach any node. This one may have moved.
    ReachCluster(Address),
    /// Let the controller reach a node at the address that its peers have for it.
    FollowMove {
        /// The recorded address.
        from: Address,
        /// The address that the peers have.
        to: Address,
    },
}

impl Remedy {
    /// Returns whether a repair plan resolves the finding without giving up a recorded node.
    #[must_use]
    pub const fn is_repair(&self) -> bool {
        matches!(self, Self::Repair | Self::Cover | Self::CollectKeys | Self::Forget)
    }

    /// Returns the advice for the user of a controller group.
    #[must_use]
    pub fn hint(&self) -> String {
        match self {
            Self::Wait(Until::Gossip) => "wait twice the cluster-node-timeout; if this lasts, check that the nodes \
                can reach each other's cluster bus ports"
                .to_owned(),
            Self::Wait(Until::Recorded) => "no action needed: the leader records the failover".to_owned(),
            Self::Repair => "run `plan create --repair`".to_owned(),
            Self::Cover => "if a server outside the cluster has the keys of these slots, run `plan create --repair \
                --add HOST:PORT`; if not, run `plan create --repair`"
                .to_owned(),
            Self::CollectKeys => "run `plan create --repair`, which moves the keys to the owners of their slots; or \
                run `plan create --repair --discard-stray-keys`"
                .to_owned(),
            Self::Forget => "start the node; if it is running with a new node ID, run `plan create --repair --add \
                HOST:PORT`; if it is permanently lost, run `plan create --repair`"
                .to_owned(),
            Self::GiveUp { nodes, moved } => {
                let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
                let flags = format!("--lost --drain {}", names.join(" --drain "));
                let (subject, pronoun) = if nodes.len() == 1 { ("node", "it is") } else { ("nodes", "they are") };
                let mut parts = vec![format!("start the unreachable {subject}")];
                if nodes.iter().any(Address::is_placeholder) {
                    parts.push(format!(
                        "if a server is running with a new node ID, run `plan create --repair --add HOST:PORT {flags}`"
                    ));
                }
                parts.push(format!(
                    "if {pronoun} permanently lost, run `plan create --repair {flags}`, which promotes a replica or \
                     else abandons the data"
                ));
                parts.extend(moved.as_ref().map(describe_move));
                parts.join("; ")
            }
            Self::Import(seed) => {
                format!("run `cluster import --replace --seed {seed}`, which records the cluster as it is")
            }
            Self::Remove(nodes) => {
                let commands: Vec<String> = nodes.iter().map(|node| format!("`node remove {node}`")).collect();
                format!("run {}", commands.join(", then "))
            }
            Self::Outside(chore) => chore.hint(),
        }
    }
}

impl Chore {
    fn hint(&self) -> String {
        match self {
            Self::Treat(condition) => condition.hint().unwrap_or_default().to_owned(),
            Self::StopDuplicate => {
                "clients can write to both; stop the one that was made from a copy, and keep its files".to_owned()
            }
            Self::StopDeparted => {
                "the server has joined another cluster; stop it, so that this cluster can replace it".to_owned()
            }
            Self::ReachNode => "the node is still connected to its peers; if this lasts, check the controller's \
                network access to it"
                .to_owned(),
            Self::ReachCluster(node) => format!(
                "no node can be reached at its recorded address, so check the network access from the controller and \
                 start the nodes; {}",
                describe_move(node)
            ),
            Self::FollowMove { from, to: Address { host, port } } => format!(
                "the node is connected to its peers at another address, which the leader records once it can reach \
                 the node there; if this persists, check allow_networks in [redis] and the controller's access to the \
                 node, or, if it moved, run `node set {from} --host {host} --port {port}`"
            ),
        }
    }
}

fn describe_move(node: &Address) -> String {
    format!(
        "if it moved, run `node set {node} --host HOST --port PORT` on a controller group, or else apply a cluster file \
         that has the new addresses"
    )
}
