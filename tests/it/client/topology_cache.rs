//! Tests the SDK's topology cache against a mock server.

use std::time::Duration;

use slotkeeper_client::{CacheError, CacheOptions, Client, ClientError, TopologyCache};
use slotkeeper_core::domain::{ClusterId, ClusterName, Version};
use slotkeeper_test_support::use_idle_clock;
use tokio::time::Instant;

use crate::support::mock_server::{DEADLINE, MockServer, PendingRequest, topology, unused_address, within};

fn cache<const N: usize>(endpoints: [&str; N]) -> TopologyCache {
    let client = Client::new(endpoints).unwrap();
    TopologyCache::start(
        &client,
        &ClusterName::new("default").unwrap(),
        CacheOptions { spread: false, ..CacheOptions::default() },
    )
}

/// Returns a cache at version 7.5 that routes to port 1, and its server.
async fn ready_cache() -> (TopologyCache, MockServer) {
    let mut server = MockServer::start().await;
    let cache = cache([&server.address]);
    server.next_request().await.reply(200, &topology("c", 7, 5, 1));
    cache.ready(DEADLINE).await.unwrap();
    (cache, server)
}

/// Expects the request with which a cache asks another member about its first response.
async fn await_survey(server: &mut MockServer, after: &str) -> PendingRequest {
    let request = server.next_request().await;
    assert_eq!(request.target, format!("/v1/clusters/default/topology?after={after}&wait=0ms"));
    request
}

fn version(text: &str) -> Version {
    text.parse().unwrap()
}

async fn wait_for_version(cache: &TopologyCache, text: &str) {
    let mut versions = cache.watch();
    within(versions.wait_for(|now| *now == Some(version(text)))).await.unwrap();
}

fn port(cache: &TopologyCache) -> u16 {
    cache.route(b"any").unwrap().port
}

/// A delta between two epochs of generation 7 that changes the port.
fn delta(from: u64, to: u64, port: u16) -> serde_json::Value {
    let mut shard = topology("c", 7, 1, port)["shards"][0].clone();
    shard.as_object_mut().unwrap().remove("ranges");
    serde_json::json!({
        "kind": "delta", "cluster_id": "c", "generation": 7, "from": from, "to": to,
        "shards": [shard], "removed": [], "ranges": [], "moving": [],
    })
}

#[tokio::test]
async fn loads_the_topology_and_polls_for_updates() {
    use_idle_clock();
    let mut server = MockServer::start().await;
    let cache = cache([&server.address]);
    assert!(cache.route(b"any").is_none() && cache.version().is_none());
    let first = server.next_request().await;
    assert_eq!(first.target, "/v1/clusters/default/topology?max_stale=10s");
    first.reply(200, &topology("c", 7, 5, 1));
    assert_eq!(cache.ready(DEADLINE).await.unwrap().version(), version("7.5"));
    assert_eq!(port(&cache), 1);
    for _ in 0..2 {
        let poll = server.next_request().await;
        assert_eq!(poll.target, "/v1/clusters/default/topology?after=7.5&wait=3000ms&delta=true&max_stale=10s");
        poll.reply_unchanged();
    }
    server.next_request().await.reply(200, &topology("c", 7, 6, 2));
    wait_for_version(&cache, "7.6").await;
    assert_eq!(port(&cache), 2);
    let poll = server.next_request().await;
    assert!(poll.target.contains("after=7.6"), "{}", poll.target);
    let status = cache.status();
    assert_eq!((status.version, status.error, status.failures), (Some(version("7.6")), None, 0));
}

#[tokio::test]
async fn cached_version_never_decreases() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    for (generation, epoch) in [(7, 4), (7, 5), (6, 99)] {
        server.next_request().await.reply(200, &topology("c", generation, epoch, 9));
        let next = server.next_request().await;
        assert!(next.target.contains("after=7.5"), "{}", next.target);
        let error = cache.status().error.unwrap();
        assert!(matches!(error, CacheError::NotNewer { .. }), "{error}");
        assert_eq!((port(&cache), cache.version()), (1, Some(version("7.5"))));
        next.reply_unchanged();
    }
    server.next_request().await.reply(200, &topology("c", 7, 8, 2));
    wait_for_version(&cache, "7.8").await;
    server.next_request().await.reply(200, &topology("c", 8, 1, 3));
    wait_for_version(&cache, "8.1").await;
    assert_eq!(port(&cache), 3, "a higher generation replaces everything");
    server.next_request().await.reply(200, &topology("c", 7, 1000, 9));
    server.next_request().await.reply_unchanged();
    assert_eq!((port(&cache), cache.version()), (3, Some(version("8.1"))));
}

#[tokio::test]
async fn rejects_another_cluster_until_accepted() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    let other = ClusterId::new("other").unwrap();
    server.next_request().await.reply(200, &topology("other", 9, 1, 9));
    let send_other =
        async |server: &mut MockServer| server.next_request().await.reply(200, &topology("other", 9, 1, 9));
    let (refreshed, ()) = tokio::join!(cache.refresh(), send_other(&mut server));
    let error = CacheError::OtherCluster { cached: ClusterId::new("c").unwrap(), offered: other.clone() };
    assert_eq!(refreshed, Err(error.clone()));
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cache.status().error, Some(error));
    assert!(!server.has_request(), "the cache must back off instead of refetching");
    assert_eq!(port(&cache), 1);

    // A topology of the original cluster is still accepted, and it ends the backoff.
    let (refreshed, ()) =
        tokio::join!(cache.refresh(), async { server.next_request().await.reply(200, &topology("c", 7, 6, 2)) });
    assert_eq!((refreshed, port(&cache)), (Ok(version("7.6")), 2));
    let start = Instant::now();
    server.next_request().await.reply(200, &topology("other", 9, 1, 9));
    assert!(start.elapsed() < Duration::from_secs(3), "{:?}", start.elapsed());
    let rejected = async {
        while cache.status().failures < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    within(rejected).await;

    let (accepted, ()) = tokio::join!(cache.accept(&other), send_other(&mut server));
    assert_eq!((accepted, port(&cache)), (Ok(version("9.1")), 9));
    let poll = server.next_request().await;
    assert!(poll.target.contains("after=9.1&wait="), "{}", poll.target);
    poll.reply(200, &topology("c", 10, 1, 1));
    let (refreshed, ()) =
        tokio::join!(cache.refresh(), async { server.next_request().await.reply(200, &topology("c", 10, 1, 1)) });
    assert!(matches!(refreshed, Err(CacheError::OtherCluster { .. })), "{refreshed:?}");
    assert_eq!(port(&cache), 9);
}

#[tokio::test]
async fn accept_fails_if_the_controller_still_has_the_old_cluster() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    let _poll = server.next_request().await;
    let other = "other".parse().unwrap();
    let (accepted, ()) =
        tokio::join!(cache.accept(&other), async { server.next_request().await.reply(200, &topology("c", 7, 6, 2)) });
    assert_eq!(accepted, Err(CacheError::NotSwitched { accepted: other }));
}

#[tokio::test]
async fn rejects_an_invalid_topology() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    let mut incomplete = topology("c", 7, 6, 9);
    incomplete["shards"][0]["ranges"] = serde_json::json!([[0, 100]]);
    server.next_request().await.reply(200, &incomplete);
    server.next_request().await.reply_unchanged();
    assert_eq!((port(&cache), cache.version()), (1, Some(version("7.5"))));
}

#[tokio::test]
async fn applies_deltas_and_refetches_after_a_gap() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    server.next_request().await.reply(200, &delta(5, 8, 4));
    wait_for_version(&cache, "7.8").await;
    assert_eq!(port(&cache), 4);
    // This delta starts at a version that the cache has not reached.
    server.next_request().await.reply(200, &delta(9, 11, 9));
    let full = server.next_request().await;
    assert_eq!(full.target, "/v1/clusters/default/topology?after=7.8&wait=3000ms&max_stale=10s");
    assert_eq!((port(&cache), cache.version()), (4, Some(version("7.8"))));
    full.reply(200, &topology("c", 7, 11, 2));
    wait_for_version(&cache, "7.11").await;
    assert_eq!(port(&cache), 2);
}

#[tokio::test]
async fn fails_over_to_the_next_endpoint() {
    use_idle_clock();
    let mut second = MockServer::start().await;
    let mut third = MockServer::start().await;
    let cache = cache([&unused_address().await, &second.address, &third.address]);
    second.next_request().await.reply_problem(503, "unavailable");
    third.next_request().await.reply(200, &topology("c", 7, 5, 1));
    await_survey(&mut second, "7.5").await.reply_problem(503, "unavailable");
    cache.ready(DEADLINE).await.unwrap();
    third.next_request().await.reply_problem(503, "unavailable");
    let poll = second.next_request().await;
    assert!(poll.target.contains("after=7.5"));
    poll.reply(200, &topology("c", 7, 6, 2));
    wait_for_version(&cache, "7.6").await;
    assert!(cache.status().endpoint.ends_with(&second.address));
    assert!(!third.has_request(), "the cache must keep the working endpoint");
}

#[tokio::test]
async fn keeps_the_topology_during_a_controller_restart() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    let address = server.address.clone();
    let poll = server.next_request().await;
    drop(server);
    poll.reply_text(500, "shutting down");
    let failed = within(async {
        loop {
            let status = cache.status();
            if status.failures >= 2 {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            assert_eq!(port(&cache), 1, "routes as before");
        }
    })
    .await;
    assert!(matches!(failed.error, Some(CacheError::Client(ClientError::Unreachable { .. }))), "{:?}", failed.error);
    let mut server = MockServer::at(&address).await;
    let poll = server.next_request().await;
    assert!(poll.target.contains("after=7.5"));
    poll.reply(200, &topology("c", 7, 6, 2));
    wait_for_version(&cache, "7.6").await;
    assert_eq!(cache.status().failures, 0);
}

#[tokio::test]
async fn refreshes_are_coalesced_and_rate_limited() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    let poll = server.next_request().await;
    let refresh = || {
        let cache = cache.clone();
        tokio::spawn(async move { cache.refresh().await })
    };
    let before = Instant::now();
    let callers: Vec<_> = (0..20).map(|_| refresh()).collect();
    let request = server.next_request().await;
    assert!(request.target.ends_with("/topology?after=7.5&delta=true&max_stale=10s"), "no wait: {}", request.target);
    assert_eq!(request.header("accept-encoding"), "gzip");
    request.reply(200, &topology("c", 7, 6, 2));
    for caller in callers {
        assert_eq!(within(caller).await.unwrap(), Ok(version("7.6")));
    }
    assert_eq!(port(&cache), 2);

    // Concurrent callers share the next rate-limited request and its error.
    let callers: Vec<_> = (0..20).map(|_| refresh()).collect();
    let request = server.next_request().await;
    assert!(before.elapsed() >= Duration::from_millis(200), "too early: {:?}", before.elapsed());
    request.reply_problem(404, "not-found");
    for caller in callers {
        let error = within(caller).await.unwrap().unwrap_err();
        assert!(matches!(&error, CacheError::Client(error) if error.code() == Some("not-found")), "{error}");
    }
    assert!(!server.has_request());
    assert_eq!(cache.version(), Some(version("7.6")));

    // It is not an error if the pending poll returns the version that the refresh already fetched.
    poll.reply(200, &topology("c", 7, 6, 2));
    server.next_request().await.reply_unchanged();
    assert_eq!(cache.status().error, None);
}

#[tokio::test]
async fn refresh_fetches_a_delta_from_the_polled_endpoint() {
    use_idle_clock();
    let (mut first, mut second) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&first.address, &second.address]);
    first.next_request().await.reply_problem(503, "unavailable");
    second.next_request().await.reply(200, &topology("c", 7, 5, 1));
    await_survey(&mut first, "7.5").await.reply_problem(503, "unavailable");
    cache.ready(DEADLINE).await.unwrap();
    let _poll = second.next_request().await;
    let (refreshed, ()) = tokio::join!(cache.refresh(), async { second.next_request().await.reply_unchanged() });
    assert_eq!(refreshed, Ok(version("7.5")), "nothing is newer");
    let (refreshed, ()) =
        tokio::join!(cache.refresh(), async { second.next_request().await.reply(200, &delta(5, 8, 4)) });
    assert_eq!((refreshed, port(&cache)), (Ok(version("7.8")), 4));
    // This delta does not start at the cached version.
    let respond = async {
        second.next_request().await.reply(200, &delta(7, 9, 5));
        let full = second.next_request().await;
        assert!(full.target.ends_with("/topology"), "{}", full.target);
        full.reply(200, &topology("c", 7, 9, 6));
    };
    let (refreshed, ()) = tokio::join!(cache.refresh(), respond);
    assert_eq!((refreshed, port(&cache)), (Ok(version("7.9")), 6));
    assert!(!first.has_request());
}

#[tokio::test]
async fn refresh_respects_the_request_timeout() {
    use_idle_clock();
    let mut server = MockServer::start().await;
    let client = Client::builder([&*server.address]).timeout(Duration::from_secs(2)).build().unwrap();
    let cache = TopologyCache::start(&client, &ClusterName::new("default").unwrap(), CacheOptions::default());
    server.next_request().await.reply(200, &topology("c", 7, 5, 1));
    cache.ready(DEADLINE).await.unwrap();
    let _poll = server.next_request().await;
    let start = Instant::now();
    // After a timeout, the cache retries once without the staleness limit.
    let hangs = async {
        server.next_request().await.wait_for_cancel().await;
        server.next_request().await.wait_for_cancel().await;
    };
    let (refreshed, ()) = tokio::join!(cache.refresh(), hangs);
    assert!(matches!(refreshed, Err(CacheError::Client(ClientError::Timeout { .. }))), "{refreshed:?}");
    assert!(start.elapsed() < Duration::from_millis(3500), "{:?}", start.elapsed());
}

#[tokio::test]
async fn ready_returns_the_last_error_on_timeout() {
    use_idle_clock();
    let mut server = MockServer::start().await;
    let cache = cache([&server.address]);
    let waiting = tokio::spawn({
        let cache = cache.clone();
        async move { cache.ready(Duration::from_millis(300)).await }
    });
    server.next_request().await.reply_problem(403, "forbidden");
    let error = within(waiting).await.unwrap().unwrap_err();
    assert!(matches!(&error, CacheError::Client(error) if error.status() == Some(403)), "{error}");
}

#[tokio::test]
async fn polling_stops_when_the_last_clone_is_dropped() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    let poll = server.next_request().await;
    let clone = cache.clone();
    drop(cache);
    poll.reply_unchanged();
    let poll = server.next_request().await;
    drop(clone);
    poll.wait_for_cancel().await;
}

#[tokio::test]
async fn fails_over_from_a_stale_member() {
    const STALE: &str = "&max_stale=10s";
    use_idle_clock();
    let (mut isolated, mut other) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&isolated.address, &other.address]);
    isolated.next_request().await.reply(200, &topology("c", 7, 5, 1));
    await_survey(&mut other, "7.5").await.reply_unchanged();
    cache.ready(DEADLINE).await.unwrap();
    let poll = isolated.next_request().await;
    assert!(poll.target.ends_with(&format!("after=7.5&wait=3000ms&delta=true{STALE}")), "{}", poll.target);
    poll.reply_problem(503, "stale-member");
    other.next_request().await.reply(200, &topology("c", 7, 6, 2));
    wait_for_version(&cache, "7.6").await;
    // If every member is stale, the cache accepts a stale topology.
    let poll = other.next_request().await;
    assert!(poll.target.ends_with(STALE), "{}", poll.target);
    poll.reply_problem(503, "stale-member");
    isolated.next_request().await.reply_problem(503, "stale-member");
    let poll = other.next_request().await;
    assert!(poll.target.ends_with("after=7.6&wait=2000ms&delta=true"), "{}", poll.target);
    // A refresh also drops the staleness limit after trying each member once.
    let respond = async {
        for _ in 0..2 {
            let request = tokio::select! { request = isolated.next_request() => request, request = other.next_request() => request };
            assert!(request.target.ends_with("max_stale=10s"), "{}", request.target);
            request.reply_problem(503, "stale-member");
        }
        let request =
            tokio::select! { request = isolated.next_request() => request, request = other.next_request() => request };
        assert!(request.target.ends_with("/topology?after=7.6&delta=true"), "{}", request.target);
        request.reply(200, &topology("c", 7, 6, 2));
    };
    let (refreshed, ()) = tokio::join!(cache.refresh(), respond);
    assert_eq!(refreshed.unwrap(), version("7.6"));
    // When the long poll ends, the cache requires a fresh member again.
    tokio::time::sleep(Duration::from_millis(150)).await;
    poll.reply_unchanged();
    let poll = other.next_request().await;
    assert!(poll.target.ends_with(&format!("wait=3000ms&delta=true{STALE}")), "{}", poll.target);
}

#[tokio::test]
async fn initial_load_prefers_a_fresh_member() {
    use_idle_clock();
    let (mut isolated, mut other) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&isolated.address, &other.address]);
    let first = isolated.next_request().await;
    assert_eq!(first.target, "/v1/clusters/default/topology?max_stale=10s");
    first.reply_problem(503, "stale-member");
    other.next_request().await.reply(200, &topology("c", 7, 6, 2));
    assert_eq!(cache.ready(DEADLINE).await.unwrap().version(), version("7.6"));
}

#[tokio::test]
async fn first_topology_is_the_newest_that_a_member_sends_in_time() {
    use_idle_clock();
    let (mut abandoned, mut current) = (MockServer::start().await, MockServer::start().await);
    let (mut foreign, mut hung) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&abandoned.address, &current.address, &foreign.address, &hung.address]);
    let mut versions = cache.watch();
    let poll = abandoned.next_request().await;
    // The first response is that of a refresh. The one of the poll must wait for the other members too.
    let respond = async {
        abandoned.next_request().await.reply(200, &topology("c", 7, 5, 1));
        await_survey(&mut current, "7.5").await.reply(200, &topology("c", 8, 1, 2));
        await_survey(&mut foreign, "7.5").await.reply(200, &topology("d", 9, 1, 3));
        let unanswered = await_survey(&mut hung, "7.5").await;
        poll.reply(200, &topology("c", 7, 5, 1));
        let started = Instant::now();
        within(versions.changed()).await.unwrap();
        assert_eq!(*versions.borrow(), Some(version("8.1")));
        assert!((500..1400).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
        unanswered.wait_for_cancel().await;
    };
    let (refreshed, ()) = tokio::join!(cache.refresh(), respond);
    assert_eq!((refreshed, port(&cache)), (Ok(version("8.1")), 2));
    assert!(abandoned.next_request().await.target.contains("after=8.1"));
    assert!(!current.has_request(), "the cache asks only once");
}

#[tokio::test]
async fn initial_load_succeeds_if_all_members_are_stale() {
    use_idle_clock();
    let mut isolated = MockServer::start().await;
    let cache = cache([&isolated.address]);
    isolated.next_request().await.reply_problem(503, "stale-member");
    let second = isolated.next_request().await;
    assert_eq!(second.target, "/v1/clusters/default/topology");
    second.reply(200, &topology("c", 7, 5, 1));
    assert_eq!(cache.ready(DEADLINE).await.unwrap().version(), version("7.5"));
}

/// Lets the pending long poll end without a change, and returns the next request.
async fn stay_idle(server: &mut MockServer, poll: PendingRequest) -> PendingRequest {
    assert!(poll.target.contains("/topology?after="), "{}", poll.target);
    tokio::time::sleep(Duration::from_millis(1600)).await;
    poll.reply_unchanged();
    server.next_request().await
}

/// Returns the request for the stream of a cache at version 7.5.
async fn await_stream(server: &mut MockServer) -> PendingRequest {
    let poll = server.next_request().await;
    let request = stay_idle(server, poll).await;
    assert_eq!(request.target, "/v1/clusters/default/topology/events?after=7.5&max_stale=10s&heartbeat=3000ms");
    assert_eq!(request.header("accept"), "text/event-stream");
    request
}

fn event(id: &str, data: &serde_json::Value) -> String {
    format!("event: topology\nid: {id}\ndata: {data}\n\n")
}

#[tokio::test]
async fn idle_cache_follows_the_stream_and_polls_after_an_unusable_event() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    let stream = await_stream(&mut server).await.reply_stream();
    stream.send("event: unknown\ndata: {}\n\n: heartbeat\n\n".to_owned()).unwrap();
    for piece in event("7.6", &delta(5, 6, 2)).as_bytes().chunks(7) {
        stream.send(String::from_utf8(piece.to_vec()).unwrap()).unwrap();
    }
    wait_for_version(&cache, "7.6").await;
    assert_eq!(port(&cache), 2);
    stream.send(event("7.4", &topology("c", 7, 4, 9)) + &event("7.8", &topology("c", 7, 8, 3))).unwrap();
    wait_for_version(&cache, "7.8").await;
    assert!(!server.has_request());

    let mut stream = stream;
    for unusable in [
        event("7.10", &delta(9, 10, 9)),
        event("9.1", &topology("other", 9, 1, 9)),
        "event: problem\ndata: {}\n\n".to_owned(),
    ] {
        stream.send(format!(": heartbeat\n\n{unusable}")).unwrap();
        let poll = server.next_request().await;
        assert!(poll.target.contains("after=7.8"), "{}", poll.target);
        assert_eq!((port(&cache), cache.status().error), (3, None));
        let request = stay_idle(&mut server, poll).await;
        assert!(request.target.contains("/events?after=7.8"), "{}", request.target);
        stream = request.reply_stream();
    }
}

#[tokio::test]
async fn cache_keeps_polling_a_member_that_refuses_the_stream() {
    use_idle_clock();
    let (cache, mut server) = ready_cache().await;
    await_stream(&mut server).await.reply_problem(400, "malformed");
    let poll = server.next_request().await;
    let next = stay_idle(&mut server, poll).await;
    assert!(next.target.contains("/topology?after=7.5"), "{}", next.target);
    assert_eq!(cache.status().error, None);
}

#[tokio::test]
async fn cache_streams_again_after_a_new_stream_was_closed() {
    use_idle_clock();
    let (_cache, mut server) = ready_cache().await;
    drop(await_stream(&mut server).await.reply_stream());
    await_stream(&mut server).await;
}

#[tokio::test]
async fn silent_stream_sends_the_cache_to_the_next_member() {
    use_idle_clock();
    let (mut first, mut second) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&first.address, &second.address]);
    first.next_request().await.reply(200, &topology("c", 7, 5, 1));
    await_survey(&mut second, "7.5").await.reply_unchanged();
    let stream = await_stream(&mut first).await.reply_stream();
    let opened = Instant::now();
    tokio::time::sleep(Duration::from_secs(2)).await;
    stream.send(": heartbeat\n\n".to_owned()).unwrap();
    let poll = second.next_request().await;
    assert!(opened.elapsed() >= Duration::from_millis(6500), "a heartbeat restarts the timeout");
    assert!(poll.target.contains("/topology?after=7.5"), "{}", poll.target);
    assert!(matches!(cache.status().error, Some(CacheError::Client(ClientError::Timeout { .. }))));
}
