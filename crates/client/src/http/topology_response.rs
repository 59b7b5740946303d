//! Parses what a controller answers when it is asked for the topology: the whole topology, only the changes since an
//! earlier version (a *delta*), or that nothing has changed. Plain requests, long polls and the event stream share
//! this.

use serde::Deserialize;
use slotkeeper_core::domain::{Invalid, Topology, Version};
use slotkeeper_core::wire::{TopologyBody, TopologyDelta};

use super::RawResponse;
use crate::ClientError;

/// The result of a long poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PollResponse {
    /// A newer topology, or the current one if no version was given.
    Newer(Box<Topology>),
    /// The wait ended without a change. Contains the member's version, if reported.
    Unchanged(Option<Version>),
}

pub(super) fn read_topology(received: &RawResponse) -> Result<Topology, ClientError> {
    let body: TopologyBody = received.read()?;
    Topology::try_from(body).map_err(|invalid| invalid_topology(received, &invalid))
}

fn invalid_topology(received: &RawResponse, invalid: &Invalid) -> ClientError {
    let reason = format!("invalid topology: {invalid}");
    ClientError::Protocol { endpoint: received.endpoint.clone(), reason }
}

/// Parses a topology response. If it holds only the changes since an earlier version (a delta), applies them to
/// `cached`. Returns `None` if that fails; the caller must then fetch the full topology.
pub(super) fn read_update(received: &RawResponse, cached: &Topology) -> Result<Option<PollResponse>, ClientError> {
    match read_delta(received)? {
        Some(delta) => Ok(delta.apply(cached).ok().map(|newer| PollResponse::Newer(Box::new(newer)))),
        None => read_poll_response(received).map(Some),
    }
}

/// Parses a response that either contains the full topology or reports that nothing changed.
pub(super) fn read_poll_response(received: &RawResponse) -> Result<PollResponse, ClientError> {
    if received.status == 200 {
        return Ok(PollResponse::Newer(Box::new(read_topology(received)?)));
    }
    // The status is 304, so there is no body. Two headers have the parts of the version `GENERATION.EPOCH`.
    let header = |name: &str| received.headers.get(name)?.to_str().ok();
    let version = header("slotkeeper-generation").zip(header("slotkeeper-epoch"));
    Ok(PollResponse::Unchanged(version.and_then(|(generation, epoch)| format!("{generation}.{epoch}").parse().ok())))
}

/// Returns `None` if the response is not a delta.
fn read_delta(received: &RawResponse) -> Result<Option<TopologyDelta>, ClientError> {
    #[derive(Deserialize)]
    struct Kind {
        kind: String,
    }
    if received.status != 200 || received.read::<Kind>()?.kind != "delta" {
        return Ok(None);
    }
    received.read().map(Some)
}
