//! Checks that whole slots fit on a target that evicts keys, before an atomic transfer or a detour.

use slotkeeper_core::domain::{Node, Sample, SlotSet};

use crate::redis::conn::pool::ConnectionPool;
use crate::redis::headroom::{find_shortage, is_exempt, needs_check, read_memory};
use crate::redis::nodes::{Effort, sample_server};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::{Job, Reason};

/// Returns why `target` cannot take all keys of `slots` without evicting, if so. Measuring loads the source, so a
/// caller that asks repeatedly keeps the result in `sample`.
///
/// # Errors
/// Fails if a server cannot be queried.
pub(super) async fn check(
    pool: &ConnectionPool,
    job: &Job,
    (source, target): (&Node, &NodeProbe),
    slots: &SlotSet,
    sample: &mut Option<Sample>,
) -> Result<Option<Reason>, NodeError> {
    let Some(first) = slots.iter().next().filter(|_| needs_check(job, target)) else { return Ok(None) };
    let (origin, memory) = futures::try_join!(read_memory(pool, job, source), read_memory(pool, job, &target.node))?;
    let Some((origin, memory)) = origin.zip(memory) else { return Ok(None) };
    let fits_entirely = find_shortage(&memory, origin.data_bytes, origin.data_bytes).is_none();
    if fits_entirely || is_exempt(pool, job, first, &memory).await {
        return Ok(None);
    }
    if sample.is_none() {
        let measured = sample_server(pool, &origin.address, slots, Effort::Thorough).await;
        *sample = Some(measured.map_err(|error| NodeError::Transient(error.to_string().into()))?);
    }
    let sample = sample.as_ref().expect("the slots were measured");
    let bytes = sample.worst_bytes_in(slots).unwrap_or(origin.data_bytes);
    Ok(find_shortage(&memory, bytes, sample.largest.first().map_or(0, |key| key.bytes)))
}
