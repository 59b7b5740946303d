//! What a server can do in a slot migration, and a cache of that.
//!
//! `method` queries each server for its [`Capabilities`]. It compares those of a source and a target to choose between
//! atomic and classic migration, or to refuse a move that would fail or lose data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use slotkeeper_core::domain::{RdbVersion, ServerVersion};

use super::protocol::atomic::Dialect;

/// The properties of a server that affect migration. `None` means unknown unless stated otherwise.
#[derive(Clone, Debug, Default)]
pub(super) struct Capabilities {
    pub address: String,
    pub version: Option<ServerVersion>,
    pub rdb_version: Option<RdbVersion>,
    /// The server's atomic migration protocol, or `None` if it advertises none.
    pub dialect: Option<Dialect>,
    pub databases: Option<u32>,
    /// Whether `min-replicas-to-write` is in effect.
    pub requires_replicas: Option<bool>,
    /// The reason why the server rejects writes, if a rejection was observed.
    pub write_error: Option<String>,
    /// Module versions by name.
    pub modules: BTreeMap<String, u64>,
    /// Whether each command that an atomic import may replay is available under its standard name.
    pub import_commands: Option<Arc<BTreeMap<String, bool>>>,
    /// Commands of classic migration that the server rejects.
    pub disabled_commands: BTreeSet<&'static str>,
}

/// Each restart of a server adds an entry, so the cache is emptied at this size. It then fills again on demand.
const CACHE_ENTRIES_MAX: usize = 1024;

/// Caches each server's capabilities under its `run_id` from `INFO`. Later probes reuse only the available commands and
/// the RDB version, which are expensive to read and change only with a restart or a change of modules.
#[derive(Debug, Default)]
pub(crate) struct CapabilityCache(Mutex<BTreeMap<String, Capabilities>>);

impl CapabilityCache {
    pub(super) fn get(&self, run_id: &str) -> Option<Capabilities> {
        self.0.lock().get(run_id).cloned()
    }

    pub(super) fn insert(&self, run_id: &str, server: Capabilities) {
        let mut entries = self.0.lock();
        if entries.len() >= CACHE_ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(run_id.to_owned(), server);
    }
}
