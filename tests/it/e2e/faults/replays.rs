//! Duplicated, delayed and reordered peer requests.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::e2e::faults::registers::Registers;
use crate::support::network::RecordedRequest;

/// Maximum number of replay candidates per route.
const REPLAYS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn replayed_peer_requests_have_no_effect() {
    let network = Network::start(3).await;
    network.record();
    let mut testbed = Testbed::with(3, Some(network), Vec::new()).await;
    let mut rng = StdRng::seed_from_u64(testbed.seed);
    let registers = Registers::start(&testbed, 3).await;
    let before = testbed.leader().await;
    registers.wait_for_writes(&testbed, 15).await;
    replay(&testbed, &mut rng, &testbed.network().recorded(), None).await;
    registers.wait_for_writes(&testbed, 10).await;
    let before = testbed.assert_stable_leader(before, 1, "replayed requests").await;

    // Replay requests from an earlier term, including to the new leader.
    let old = testbed.network().recorded();
    testbed.kill(before.0);
    let after = testbed.wait_for_new_leader(&[(before.0 + 1) % 3, (before.0 + 2) % 3], before).await;
    testbed.restart(before.0);
    testbed.member(before.0).ready().await;
    replay(&testbed, &mut rng, &old, Some(before.0)).await;
    registers.wait_for_writes(&testbed, 10).await;
    testbed.assert_stable_leader(after, 1, "replayed requests from an earlier term").await;
    registers.finish(&testbed).await;
}

/// Replays a shuffled sample of each route, preferring large bodies. Requests that the `restarted` member sent before
/// its restart must be rejected.
async fn replay(testbed: &Testbed, rng: &mut StdRng, recorded: &[RecordedRequest], restarted: Option<usize>) {
    let requests_for =
        |route: &str| recorded.iter().filter(|request| request.route == route).cloned().collect::<Vec<_>>();
    let mut sample = Vec::new();
    for route in ["append", "submit", "vote", "pre-vote", "read-index", "hello"] {
        let mut candidates = requests_for(route);
        let rare = ["vote", "pre-vote", "hello"].contains(&route);
        assert!(rare || !candidates.is_empty(), "no {route} was recorded");
        candidates.sort_by_key(|request| std::cmp::Reverse(request.body().len()));
        candidates.truncate(REPLAYS);
        sample.extend(candidates.iter().take(REPLAYS / 4).cloned());
        sample.extend(
            (0..candidates.len().min(REPLAYS / 4)).map(|_| candidates[rng.random_range(0..candidates.len())].clone()),
        );
    }
    sample.shuffle(rng);
    for request in &sample {
        let (status, body) = testbed.network().replay(request).await;
        testbed.note(format!(
            "replayed {} from {} to {}: {status} {body:.120}",
            request.route,
            request.from + 1,
            request.to + 1
        ));
        let expected = if restarted == Some(request.from) { 409 } else { 200 };
        assert_eq!(status, expected, "{body}");
    }
}
