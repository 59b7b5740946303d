//! Leader calls: requests that run on the leader without going through the Raft log.
//!
//! Some facts, such as the status of the data nodes, are only in the leader's memory. The controller of any member asks
//! for them with `Raft::call_leader`. The request and the response are strings that only the controller interprets, so
//! that this module does not depend on it.

use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use crate::raft::LeaderCallFn;

/// Holds the function that serves `Raft::call_leader` requests, once the controller has registered it.
#[derive(Clone, Default)]
pub(crate) struct LeaderCallHandler(Arc<OnceLock<LeaderCallFn>>);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LeaderCallResult {
    /// The handler's response.
    Done(String),
    NotLeader,
}

impl LeaderCallHandler {
    /// Registers the handler. Only the first registration takes effect.
    pub(crate) fn set(&self, handler: LeaderCallFn) {
        drop(self.0.set(handler));
    }

    pub(crate) async fn run(&self, request: String) -> LeaderCallResult {
        let Some(handler) = self.0.get() else { return LeaderCallResult::NotLeader };
        handler(request).await.map_or(LeaderCallResult::NotLeader, LeaderCallResult::Done)
    }
}

impl fmt::Debug for LeaderCallHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderCallHandler").field("registered", &self.0.get().is_some()).finish()
    }
}
