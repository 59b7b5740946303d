//! The interface to a local controller.
//!
//! With `--seed`, commands such as `apply` and `check` work on a Redis cluster without a group. They start a controller
//! with one member in their own process, and use it through the same API client. It keeps its state, such as an
//! unfinished rollout and the weights of the shards, in a directory of the user.
//!
//! The binary implements this interface, so that this crate contains no server code.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use secrecy::SecretString;
use slotkeeper_client::Client;
use slotkeeper_core::domain::{Address, NodeId, Pace, SlotSet, Weight, Zone};

/// The functions that the binary provides.
#[derive(Clone, Copy, Debug)]
pub struct LocalHooks {
    /// Provides the controller for a command that names a Redis server.
    pub start: StartLocal,
    /// Reads what such commands have recorded.
    pub read: ReadLocal,
}

/// Finds the state of the cluster with these nodes in a directory of states, and reads it. Contacts no server.
pub type ReadLocal = fn(&Path, &[NodeId]) -> Result<Option<LocalRecord>, LocalError>;

/// What the state of a local controller knows and the servers do not.
#[derive(Debug)]
pub struct LocalRecord {
    /// The directory that holds the state.
    pub dir: PathBuf,
    /// Whether a rollout has started and not ended.
    pub has_unfinished_rollout: bool,
    /// The zone of each node that has one.
    pub zones: BTreeMap<NodeId, Zone>,
    /// The weight of each node's shard.
    pub weights: BTreeMap<NodeId, Weight>,
}

/// Starts a local controller for the Redis cluster that the options name.
pub type StartLocal = fn(&LocalOptions) -> Result<Box<dyn LocalController>, LocalError>;

/// A single-member controller that lives as long as this value. It has one cluster, `default`, and opens no port.
pub trait LocalController {
    /// Returns a client with the `admin` role.
    fn client(&self) -> Client;

    /// Returns the seed through which the controller found the cluster.
    fn seed(&self) -> &Seed;

    /// Returns the directory that holds the state.
    fn state_dir(&self) -> &Path;

    /// Returns the log file, unless the controller cannot have changed a server yet.
    fn log_path(&self) -> Option<PathBuf>;

    /// Returns the node ID of the server at `address`, if it replies.
    fn identify(&self, address: &Address) -> Option<NodeId>;

    /// Checks that no other slotkeeper is changing the cluster, which would make any plan outdated.
    ///
    /// # Errors
    /// Returns [`LocalError::Conflict`] with the holder and its plan.
    fn require_no_holder(&self) -> Result<(), LocalError>;

    /// Starts to poll the nodes. Does nothing if it has started.
    fn start_monitor(&self);

    /// Starts to poll the nodes and to execute rollouts, including one from an earlier run. Until then, the controller
    /// changes no server. Does nothing if it has started.
    fn start_executor(&self);

    /// Describes an atomic migration that the servers are running, whoever has started it.
    fn find_atomic_migration(&self) -> Option<String>;

    /// Describes the temporary changes of a rollout that are in place on the servers, such as open slots.
    fn list_temporary_changes(&self) -> Vec<String>;

    /// Returns the slots with moved keys that no replica has confirmed. Their copies end with this controller.
    fn list_copied_slots(&self) -> SlotSet;

    /// Announces that the command ends soon, so that a move whose target is down returns its copies to the source.
    fn announce_exit(&self);

    /// Restores the server settings that this or an earlier run has changed.
    fn restore_settings(&self);

    /// Serves the web console on a loopback port; 0 selects a free one. Returns its address, and the private file
    /// that has the token to sign in until the controller stops.
    ///
    /// # Errors
    /// Fails if the port is in use, or if the file cannot be written.
    fn open_console(&self, port: u16) -> Result<(SocketAddr, PathBuf), LocalError>;
}

/// A server that has replied.
#[derive(Clone, Debug)]
pub struct Seed {
    /// Its address.
    pub address: Address,
    /// Whether any node of its cluster owns a slot.
    pub has_slots: bool,
}

/// What a local controller needs to know.
#[derive(Debug)]
pub struct LocalOptions {
    /// Servers that may belong to the cluster. Not empty.
    pub seeds: Vec<Address>,
    /// The user name for `AUTH`, or `None` for the default user.
    pub user: Option<String>,
    /// The password for `AUTH`.
    pub password: Option<SecretString>,
    /// The TLS settings, or `None` for plain TCP.
    pub tls: Option<LocalTls>,
    /// Where the controller keeps its state.
    pub state: LocalState,
    /// Whether to log state changes to stderr.
    pub verbose: bool,
    /// Selects the back-off limits.
    pub pace: Pace,
}

/// TLS settings with the meaning that `redis-cli` gives them. Certificates and keys are PEM-encoded.
#[derive(Debug)]
pub struct LocalTls {
    /// The CA certificates, or `None` for the system's roots.
    pub authorities: Option<String>,
    /// The client certificate, followed by its key.
    pub identity: Option<SecretString>,
    /// The name that the servers' certificates must have.
    pub server_name: Option<String>,
    /// Whether to accept any certificate.
    pub insecure: bool,
}

/// Where a local controller keeps its state. A path is the directory with the states of all clusters.
#[derive(Debug)]
pub enum LocalState {
    /// In the cluster's state, which is created if there is none.
    Kept(PathBuf),
    /// In the cluster's state if there is one, and otherwise in a temporary directory.
    KeptIfPresent(PathBuf),
    /// In a temporary directory.
    Temporary,
}

/// Why a local controller could not start. Each variant holds the message.
#[derive(Debug)]
pub enum LocalError {
    /// An option is invalid.
    Invalid(String),
    /// No seed replied.
    Unreachable(String),
    /// The seed rejected the credentials.
    Denied(String),
    /// The seed's cluster cannot be read, or another process uses its state.
    Conflict(String),
    /// Any other failure.
    Failed(String),
}
