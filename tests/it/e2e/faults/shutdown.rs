//! Graceful shutdown with pending long polls.

use slotkeeper_test_support::http_client;

use super::*;

/// In-flight requests get 2 s to finish. The remainder allows for a slow machine.
const MAX_SHUTDOWN_TIME: Duration = Duration::from_secs(6);

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_completes_pending_long_polls() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    let topology = member.get("/v1/clusters/default/topology?consistency=linearizable").await.expect(200);
    let url = format!(
        "{}/v1/clusters/default/topology?after={}.{}&wait=50",
        member.url, topology["generation"], topology["epoch"]
    );
    let client = http_client().build().unwrap();
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..200 {
        waiting.spawn(client.get(&url).send());
    }
    eventually("all long polls are pending", || async {
        (member.get("/v1/status").await.expect(200)["waiting"] == 200).then_some(())
    })
    .await;
    let started = Instant::now();
    let status = tokio::task::spawn_blocking(move || member.terminate()).await.unwrap();
    let took = started.elapsed();
    assert!(status.success(), "{status}");
    assert!(took < MAX_SHUTDOWN_TIME, "{took:?}");
    let responses = waiting.join_all().await;
    for response in responses {
        assert_eq!(response.expect("connection closed without a response").status(), 204);
    }
}
