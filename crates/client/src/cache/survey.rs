//! Asks the other members about the first response, before the cache uses it.
//!
//! After a `force-new-group`, the abandoned members can still form a group and serve its old table. Once the cache has
//! the new generation, they refuse its polls. See "Ask the other members first" in `docs/reference/client-protocol.md`.

use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::Topology;
use tokio::time::timeout;

use super::Shared;
use super::current::{CacheError, OfferOutcome};
use crate::http::LongPoll;
use crate::{PollResponse, Routes};

const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

impl Shared {
    /// Offers a successful response of the endpoint `source` to the cache. Every response must take this way. Returns
    /// `None` if neither `source` nor another member has sent a topology.
    pub(super) async fn receive(
        &self,
        source: &str,
        response: PollResponse,
    ) -> Result<Option<OfferOutcome>, CacheError> {
        let received = match response {
            PollResponse::Newer(topology) => Some(*topology),
            PollResponse::Unchanged(_) => None,
        };
        // Other responses wait here, so that none is stored before the result of the survey.
        let mut has_surveyed = self.has_surveyed.lock().await;
        let newest = if *has_surveyed { received } else { self.survey(source, received).await };
        let outcome = newest.map(|topology| self.current.offer(topology)).transpose()?;
        *has_surveyed = self.current.routes().is_some();
        Ok(outcome)
    }

    /// Returns the newest of `received` and the topologies that the other members send in time.
    async fn survey(&self, source: &str, received: Option<Topology>) -> Option<Topology> {
        // A topology that is cached before the survey comes from the file.
        let cached = self.current.routes();
        let known = received.as_ref().or(cached.as_deref().map(Routes::topology))?;
        let others = (0..self.endpoints.len()).filter(|index| self.endpoints[*index] != source);
        let newer = join_all(others.map(|index| self.ask_for_newer(index, known))).await;
        newer.into_iter().flatten().max_by_key(|topology| topology.version).or(received)
    }

    async fn ask_for_newer(&self, endpoint: usize, known: &Topology) -> Option<Topology> {
        let poll = LongPoll { endpoint, wait: Duration::ZERO, requires_fresh: false };
        let response = timeout(SURVEY_TIMEOUT, self.cluster.poll_full(poll, Some(known.version))).await;
        let Ok(Ok(PollResponse::Newer(topology))) = response else { return None };
        (topology.cluster_id == known.cluster_id && topology.version > known.version).then_some(*topology)
    }
}
