//! Asks the other members about the first response, before the cache uses it.
//!
//! After a `force-new-group`, the abandoned members can still form a group and serve its old table. Once the cache has
//! the new generation, they refuse its polls. See "Ask the other members first" in `docs/reference/client-protocol.md`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::Topology;
use tokio::time::{sleep, timeout};

use super::current::{CacheError, OfferOutcome};
use super::{Shared, poller};
use crate::http::LongPoll;
use crate::{PollResponse, Routes};

const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE_SECONDS: [u64; 5] = [1, 2, 4, 8, 16];

/// Polls the members that have not answered the survey, because one of them may be the only one of a new group.
pub(super) async fn ask_again(shared: Arc<Shared>) {
    let unanswered = shared.unanswered.subscribe().wait_for(|list| !list.is_empty()).await.map(|list| list.clone());
    let shared = &shared;
    let ask = |endpoint| async move {
        for seconds in RETRY_PAUSE_SECONDS {
            sleep(Duration::from_secs(seconds)).await;
            if poller::confirm(shared, endpoint).await.is_ok() {
                break;
            }
        }
    };
    join_all(unanswered.into_iter().flatten().map(ask)).await;
}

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
        let responses = join_all(others.map(|index| async move { (index, self.ask(index, known).await) })).await;
        let (mut newer, mut unanswered) = (Vec::new(), Vec::new());
        for (index, response) in responses {
            match response {
                Some(PollResponse::Newer(topology)) => newer.push(*topology),
                Some(PollResponse::Unchanged(_)) => {}
                None => unanswered.push(index),
            }
        }
        self.unanswered.send_replace(unanswered);
        newer.retain(|topology| topology.cluster_id == known.cluster_id && topology.version > known.version);
        newer.into_iter().max_by_key(|topology| topology.version).or(received)
    }

    async fn ask(&self, endpoint: usize, known: &Topology) -> Option<PollResponse> {
        let poll = LongPoll { endpoint, wait: Duration::ZERO, requires_fresh: false };
        timeout(SURVEY_TIMEOUT, self.cluster.poll_full(poll, Some(known.version))).await.ok()?.ok()
    }
}
