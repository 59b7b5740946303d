//! A target that pauses repeatedly must not lose keys, block the rollout or cause extra epochs.

use std::time::Duration;

use serde_json::json;

use super::fixture::CrashFixture;
use super::load::DataSize;
use crate::redis::server::Options;

const PAUSE_COUNT: usize = 4;
const PAUSE: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn flapping_target_loses_no_keys_and_adds_no_epochs() {
    // The long node timeout keeps the servers from marking the target as failed.
    let options = Options { node_timeout_ms: 15_000, ..Options::default() };
    let mut fixture = CrashFixture::new(DataSize { keys: 6000, big_mb: 0 }, &options, None).await;
    let node = fixture.new_server();
    let before = fixture.epoch().await;
    let plan = fixture.start(json!({"add": [node], "rebalance": {"max_moves": 800}})).await;
    for _ in 0..PAUSE_COUNT {
        fixture.cluster.servers[3].signal("STOP");
        tokio::time::sleep(PAUSE).await;
        fixture.cluster.servers[3].signal("CONT");
        tokio::time::sleep(PAUSE).await;
    }
    fixture.wait_for_success(&plan).await;
    let (epochs, actions) = (fixture.epoch().await - before, fixture.actions(&plan).await);
    // Two epochs for the plan and its node, plus one each for the start and the end of every action.
    assert!(epochs <= 2 + 2 * actions, "{epochs} epochs for {actions} actions");
    assert_eq!(fixture.resumed(), 0, "the rollout must not block");
    fixture.finish().await;
}
