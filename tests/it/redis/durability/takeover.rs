//! A leader that loses access to the servers is replaced by a member that has access.

use serde_json::json;

use super::fixture::CrashFixture;
use super::load::DataSize;
use crate::plan_state::has_succeeded;
use crate::redis::server::Options;
use crate::support::harness::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn member_with_access_finishes_the_rollout() {
    let mut fixture = CrashFixture::new(DataSize { keys: 3000, big_mb: 0 }, &Options::default(), None).await;
    fixture.use_separate_users().await;
    let goal = json!({"max_moves": 256});
    let source = fixture.cluster.servers[0].id();
    let plan = fixture
        .start(json!({"drain": [source], "keep": true, "rebalance": goal, "limits": {"slots_per_second": 64}}))
        .await;
    let leader = fixture.group.leader().await;
    for server in &fixture.cluster.servers {
        server.query(&["ACL", "DELUSER", &format!("member-{}", leader + 1)]);
    }
    eventually("the rollout succeeds without an operator", || async {
        has_succeeded(&fixture.rollout(&plan).await?).then_some(())
    })
    .await;
    assert_ne!(fixture.group.leader().await, leader);
    fixture.finish().await;
}
