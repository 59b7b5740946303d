//! Gathers enough successful replies while asking as few nodes as possible.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

/// After this time without any reply, `gather_quorum` asks further nodes. It is short because the caller acts on a
/// probe, which becomes outdated meanwhile.
const SILENCE_MAX: Duration = Duration::from_millis(100);

/// Runs the first `needed` queries concurrently, and returns once that many have succeeded. Each failure starts the
/// next query. After `SILENCE_MAX` without any result, as many more start as successes are missing.
///
/// # Errors
/// Returns the failures if too few queries are left.
pub(crate) async fn gather_quorum<T, E>(
    queries: Vec<impl Future<Output = Result<T, E>>>,
    needed: usize,
) -> Result<Vec<T>, Vec<E>> {
    let mut queries = queries.into_iter();
    let mut running: FuturesUnordered<_> = queries.by_ref().take(needed).collect();
    let mut successes = Vec::new();
    let mut failures = Vec::new();
    while successes.len() < needed {
        match timeout(SILENCE_MAX, running.next()).await {
            Ok(Some(Ok(success))) => successes.push(success),
            Ok(Some(Err(failure))) => {
                failures.push(failure);
                running.extend(queries.next());
            }
            Ok(None) => return Err(failures),
            Err(_) => running.extend(queries.by_ref().take(needed - successes.len())),
        }
    }
    Ok(successes)
}
