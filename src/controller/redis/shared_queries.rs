//! Shares expensive queries of the Redis nodes among viewers, so that the load on the servers does not grow with their
//! number.
//!
//! Such a query returns a report of the drift, or the statistics of all slots. The API and the web console ask for them
//! through [`Observer`], on any member.
//!
//! The request is forwarded to the Raft leader, which runs one query per [`Subject`] at a time, with a pause between
//! two. A request gets the result of the first query that starts after it has arrived, so no result is older than its
//! request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::ClusterName;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use crate::controller::{ControlError, DriftReport, LiveSlotStats, Observer};

/// The minimum time from the end of one drift query of a cluster to the start of the next.
const DRIFT_PAUSE: Duration = Duration::from_millis(500);
/// The same for statistics, which cost more because they sample the keys of every primary.
const STATISTICS_PAUSE: Duration = Duration::from_secs(2);
/// The limit is low because these queries share node connections with the leader's monitoring and with its checks of
/// plans.
const CONCURRENT_READINGS_MAX: usize = 2;
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a viewer asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::controller) enum Subject {
    Drift(ClusterName),
    Statistics { cluster: ClusterName, recent: bool },
}

struct Reading {
    started_at: Instant,
    pause_ends_at: Instant,
    /// A `Result` whose error is a message.
    json: String,
}

/// The latest result for one subject. The request that runs the next query holds the lock, and the others wait for it.
type LastReading = Arc<tokio::sync::Mutex<Option<Reading>>>;

/// The results in this member's memory.
pub(in crate::controller) struct Readings {
    last: Mutex<BTreeMap<Subject, LastReading>>,
    permits: Semaphore,
}

impl Default for Readings {
    fn default() -> Self {
        Self { last: Mutex::default(), permits: Semaphore::new(CONCURRENT_READINGS_MAX) }
    }
}

impl Observer<'_> {
    /// Like [`NodeQueries::drift`](crate::controller::NodeQueries::drift), but shares the result with other viewers.
    ///
    /// # Errors
    /// Fails if the cluster does not exist or its driver does not query nodes.
    pub async fn view_drift(self, cluster: &ClusterName) -> Result<DriftReport, ControlError> {
        self.request_reading(cluster, Subject::Drift(cluster.clone())).await
    }

    /// Returns the statistics of all slots from a shared query. CPU times are totals since each server started, or with
    /// `recent`, are measured during two seconds.
    ///
    /// # Errors
    /// Like [`Self::view_drift`]. Returns [`ControlError::Unavailable`] if a shard does not respond.
    pub async fn view_statistics(self, cluster: &ClusterName, recent: bool) -> Result<LiveSlotStats, ControlError> {
        self.request_reading(cluster, Subject::Statistics { cluster: cluster.clone(), recent }).await
    }

    async fn request_reading<T: DeserializeOwned>(
        self,
        cluster: &ClusterName,
        subject: Subject,
    ) -> Result<T, ControlError> {
        // Only a driver that can query its nodes has such results.
        self.controller.nodes().require_inspector(&*self.controller.cluster(cluster)?)?;
        let json = match self.forward_reading(&subject).await {
            Some(json) => json,
            // This member is the leader, or reaches none. A cluster can also be checked while the group has no leader.
            None => self.take_reading(&subject).await,
        };
        decode(&json)
    }

    /// Returns the result of the leader, if that is another member and it replies.
    async fn forward_reading(self, subject: &Subject) -> Option<String> {
        let leader = self.controller.standing().leader?;
        let is_leader = self.controller.leading().borrow().is_some();
        if is_leader {
            return None;
        }
        let request = serde_json::to_string(subject).ok()?;
        // A deposed leader may never reply. Stop waiting for it as soon as this member sees the leader change.
        let leader_change = async {
            while self.controller.standing().leader == Some(leader) {
                sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            response = self.controller.group().call_leader(request, LEADER_TIMEOUT) => response.ok(),
            () = leader_change => None,
        }
    }

    /// Returns the result of this member's next query as JSON.
    pub(super) async fn take_reading(self, subject: &Subject) -> String {
        let arrived_at = Instant::now();
        let entry = self.readings.entry_of(subject);
        let mut last = entry.lock().await;
        if let Some(reading) = &*last {
            // Another request has got a fresh result while this one waited for the lock.
            if reading.started_at > arrived_at {
                return reading.json.clone();
            }
            sleep_until(reading.pause_ends_at).await;
        }
        let _permit = self.readings.permits.acquire().await;
        let started_at = Instant::now();
        let (json, pause) = match subject {
            Subject::Drift(cluster) => (encode(self.controller.nodes().drift(cluster).await), DRIFT_PAUSE),
            Subject::Statistics { cluster, recent } => {
                (encode(self.controller.nodes().measure(cluster, *recent).await), STATISTICS_PAUSE)
            }
        };
        *last = Some(Reading { started_at, pause_ends_at: Instant::now() + pause, json: json.clone() });
        json
    }
}

impl Readings {
    /// Returns the entry of `subject`, and drops those that no request needs.
    fn entry_of(&self, subject: &Subject) -> LastReading {
        let is_pausing = |reading: &Reading| reading.pause_ends_at > Instant::now();
        let mut entries = self.last.lock();
        entries.retain(|_, entry| {
            let is_in_use = Arc::strong_count(entry) > 1;
            // An unused entry stays until its pause has ended, or the next request would skip that pause.
            is_in_use || entry.try_lock().is_ok_and(|last| last.as_ref().is_some_and(is_pausing))
        });
        Arc::clone(entries.entry(subject.clone()).or_default())
    }
}

fn encode(result: Result<impl Serialize, ControlError>) -> String {
    let result = result.map_err(|error| match error {
        ControlError::Unavailable(reason) => reason,
        other => other.to_string(),
    });
    serde_json::to_string(&result).expect("a reading is serializable")
}

fn decode<T: DeserializeOwned>(json: &str) -> Result<T, ControlError> {
    match serde_json::from_str::<Result<T, String>>(json) {
        Ok(result) => result.map_err(ControlError::Unavailable),
        Err(error) => Err(ControlError::Unavailable(format!("invalid reading from the leader: {error}"))),
    }
}
