//! The SDK's topology cache against a controller that answers what the test tells it to.

use std::time::Duration;

use slotkeeper::client::{CacheError, CacheOptions, Client, ClientError, TopologyCache};
use slotkeeper::domain::{ClusterId, ClusterName, Version};
use tokio::time::Instant;

use crate::support::mock_server::{DEADLINE, MockServer, topology, unused_address, within};

fn cache<const N: usize>(endpoints: [&str; N]) -> TopologyCache {
    let client = Client::new(endpoints).unwrap();
    TopologyCache::start(
        &client,
        &ClusterName::new("default").unwrap(),
        CacheOptions { spread: false, ..CacheOptions::default() },
    )
}

/// A cache that holds version 7.5 with port 1, and its controller.
async fn holding() -> (TopologyCache, MockServer) {
    let mut server = MockServer::start().await;
    let cache = cache([&server.address]);
    server.next_request().await.reply(200, &topology("c", 7, 5, 1));
    cache.ready(DEADLINE).await.unwrap();
    (cache, server)
}

fn version(text: &str) -> Version {
    text.parse().unwrap()
}

async fn reaches(cache: &TopologyCache, text: &str) {
    let mut versions = cache.watch();
    within(versions.wait_for(|now| *now == Some(version(text)))).await.unwrap();
}

fn port(cache: &TopologyCache) -> u16 {
    cache.route(b"any").unwrap().port
}

/// What changed between two epochs of generation 7: the port.
fn delta(from: u64, to: u64, port: u16) -> serde_json::Value {
    let mut shard = topology("c", 7, 1, port)["shards"][0].clone();
    shard.as_object_mut().unwrap().remove("ranges");
    serde_json::json!({
        "kind": "delta", "cluster_id": "c", "generation": 7, "from": from, "to": to,
        "shards": [shard], "removed": [], "ranges": [], "moving": [], "hot": [],
    })
}

#[tokio::test]
async fn takes_the_first_map_and_waits_for_the_next() {
    let mut server = MockServer::start().await;
    let cache = cache([&server.address]);
    assert!(cache.route(b"any").is_none() && cache.version().is_none());
    let first = server.next_request().await;
    assert_eq!(first.target, "/v1/clusters/default/topology?max_stale=10000");
    first.reply(200, &topology("c", 7, 5, 1));
    assert_eq!(cache.ready(DEADLINE).await.unwrap().version(), version("7.5"));
    assert_eq!(port(&cache), 1);
    for _ in 0..2 {
        let poll = server.next_request().await;
        assert_eq!(poll.target, "/v1/clusters/default/topology?after=7.5&wait=30000ms&delta=1&max_stale=10000");
        poll.reply_unchanged();
    }
    server.next_request().await.reply(200, &topology("c", 7, 6, 2));
    reaches(&cache, "7.6").await;
    assert_eq!(port(&cache), 2);
    let poll = server.next_request().await;
    assert!(poll.target.contains("after=7.6"), "{}", poll.target);
    let status = cache.status();
    assert_eq!((status.version, status.error, status.failures), (Some(version("7.6")), None, 0));
}

#[tokio::test]
async fn never_goes_back() {
    let (cache, mut server) = holding().await;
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
    reaches(&cache, "7.8").await;
    server.next_request().await.reply(200, &topology("c", 8, 1, 3));
    reaches(&cache, "8.1").await;
    assert_eq!(port(&cache), 3, "a higher generation replaces everything");
    server.next_request().await.reply(200, &topology("c", 7, 1000, 9));
    server.next_request().await.reply_unchanged();
    assert_eq!((port(&cache), cache.version()), (3, Some(version("8.1"))));
}

#[tokio::test]
async fn refuses_the_map_of_another_cluster_until_it_is_accepted() {
    let (cache, mut server) = holding().await;
    let other = ClusterId::new("other").unwrap();
    server.next_request().await.reply(200, &topology("other", 9, 1, 9));
    let refuse = async |server: &mut MockServer| server.next_request().await.reply(200, &topology("other", 9, 1, 9));
    let (refreshed, ()) = tokio::join!(cache.refresh(), refuse(&mut server));
    let error = CacheError::OtherCluster { cached: ClusterId::new("c").unwrap(), offered: other.clone() };
    assert_eq!(refreshed, Err(error.clone()));
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cache.status().error, Some(error));
    assert!(!server.has_request(), "each answer would be a whole map");
    assert_eq!(port(&cache), 1);

    // The one that is followed is taken as before, and then there is no reason to pause.
    let (refreshed, ()) =
        tokio::join!(cache.refresh(), async { server.next_request().await.reply(200, &topology("c", 7, 6, 2)) });
    assert_eq!((refreshed, port(&cache)), (Ok(version("7.6")), 2));
    let begun = Instant::now();
    server.next_request().await.reply(200, &topology("other", 9, 1, 9));
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    let refused = async {
        while cache.status().failures < 2 {
            tokio::task::yield_now().await;
        }
    };
    within(refused).await;

    let (accepted, ()) = tokio::join!(cache.accept(&other), refuse(&mut server));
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
async fn refuses_a_map_that_is_not_sound() {
    let (cache, mut server) = holding().await;
    let mut holed = topology("c", 7, 6, 9);
    holed["shards"][0]["ranges"] = serde_json::json!([[0, 100]]);
    server.next_request().await.reply(200, &holed);
    server.next_request().await.reply_unchanged();
    assert_eq!((port(&cache), cache.version()), (1, Some(version("7.5"))));
}

#[tokio::test]
async fn takes_what_changed_and_asks_for_all_where_that_does_not_fit() {
    let (cache, mut server) = holding().await;
    server.next_request().await.reply(200, &delta(5, 8, 4));
    reaches(&cache, "7.8").await;
    assert_eq!(port(&cache), 4);
    // From a version that it has not got to.
    server.next_request().await.reply(200, &delta(9, 11, 9));
    let all = server.next_request().await;
    assert_eq!(all.target, "/v1/clusters/default/topology?after=7.8&wait=30000ms&max_stale=10000");
    assert_eq!((port(&cache), cache.version()), (4, Some(version("7.8"))));
    all.reply(200, &topology("c", 7, 11, 2));
    reaches(&cache, "7.11").await;
    assert_eq!(port(&cache), 2);
}

#[tokio::test]
async fn goes_on_with_the_next_endpoint() {
    let mut second = MockServer::start().await;
    let mut third = MockServer::start().await;
    let cache = cache([&unused_address().await, &second.address, &third.address]);
    second.next_request().await.reply_problem(503, "unavailable");
    third.next_request().await.reply(200, &topology("c", 7, 5, 1));
    cache.ready(DEADLINE).await.unwrap();
    third.next_request().await.reply_problem(503, "unavailable");
    let poll = second.next_request().await;
    assert!(poll.target.contains("after=7.5"));
    poll.reply(200, &topology("c", 7, 6, 2));
    reaches(&cache, "7.6").await;
    assert!(cache.status().endpoint.ends_with(&second.address));
    assert!(!third.has_request(), "the endpoint that answers is kept");
}

#[tokio::test]
async fn keeps_the_map_while_the_controller_restarts() {
    let (cache, mut server) = holding().await;
    let address = server.address.clone();
    let poll = server.next_request().await;
    drop(server);
    poll.reply_text(500, "the last words of a dying server");
    let gone = within(async {
        loop {
            let status = cache.status();
            if status.failures >= 2 {
                return status;
            }
            tokio::task::yield_now().await;
            assert_eq!(port(&cache), 1, "routes as before");
        }
    })
    .await;
    assert!(matches!(gone.error, Some(CacheError::Client(ClientError::Unreachable { .. }))), "{:?}", gone.error);
    let mut server = MockServer::at(&address).await;
    let poll = server.next_request().await;
    assert!(poll.target.contains("after=7.5"));
    poll.reply(200, &topology("c", 7, 6, 2));
    reaches(&cache, "7.6").await;
    assert_eq!(cache.status().failures, 0);
}

#[tokio::test]
async fn refreshes_in_one_flight_and_not_too_often() {
    let (cache, mut server) = holding().await;
    let poll = server.next_request().await;
    let refresh = || {
        let cache = cache.clone();
        tokio::spawn(async move { cache.refresh().await })
    };
    let before = Instant::now();
    let callers: Vec<_> = (0..20).map(|_| refresh()).collect();
    let asked = server.next_request().await;
    assert!(asked.target.ends_with("/topology?after=7.5&delta=1&max_stale=10000"), "no wait: {}", asked.target);
    assert_eq!(asked.header("accept-encoding"), "gzip");
    asked.reply(200, &topology("c", 7, 6, 2));
    for caller in callers {
        assert_eq!(within(caller).await.unwrap(), Ok(version("7.6")));
    }
    assert_eq!(port(&cache), 2);

    // They wait together for the next that may be sent, and share its fault as well.
    let callers: Vec<_> = (0..20).map(|_| refresh()).collect();
    let asked = server.next_request().await;
    assert!(before.elapsed() >= Duration::from_millis(200), "too early: {:?}", before.elapsed());
    asked.reply_problem(404, "not-found");
    for caller in callers {
        let error = within(caller).await.unwrap().unwrap_err();
        assert!(matches!(&error, CacheError::Client(error) if error.code() == Some("not-found")), "{error}");
    }
    assert!(!server.has_request());
    assert_eq!(cache.version(), Some(version("7.6")));

    // The poll that was under way brings what the refresh brought already: no fault.
    poll.reply(200, &topology("c", 7, 6, 2));
    server.next_request().await.reply_unchanged();
    assert_eq!(cache.status().error, None);
}

#[tokio::test]
async fn a_refresh_goes_where_the_cache_follows_and_brings_what_changed() {
    let (mut first, mut second) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&first.address, &second.address]);
    first.next_request().await.reply_problem(503, "unavailable");
    second.next_request().await.reply(200, &topology("c", 7, 5, 1));
    cache.ready(DEADLINE).await.unwrap();
    let _poll = second.next_request().await;
    let (refreshed, ()) = tokio::join!(cache.refresh(), async { second.next_request().await.reply_unchanged() });
    assert_eq!(refreshed, Ok(version("7.5")), "nothing is newer");
    let (refreshed, ()) =
        tokio::join!(cache.refresh(), async { second.next_request().await.reply(200, &delta(5, 8, 4)) });
    assert_eq!((refreshed, port(&cache)), (Ok(version("7.8")), 4));
    // From a version that is not held.
    let answers = async {
        second.next_request().await.reply(200, &delta(7, 9, 5));
        let all = second.next_request().await;
        assert!(all.target.ends_with("/topology"), "{}", all.target);
        all.reply(200, &topology("c", 7, 9, 6));
    };
    let (refreshed, ()) = tokio::join!(cache.refresh(), answers);
    assert_eq!((refreshed, port(&cache)), (Ok(version("7.9")), 6));
    assert!(!first.has_request());
}

#[tokio::test]
async fn a_refresh_takes_no_longer_than_a_request_may() {
    let mut server = MockServer::start().await;
    let client = Client::builder([&*server.address]).timeout(Duration::from_secs(2)).build().unwrap();
    let cache = TopologyCache::start(&client, &ClusterName::new("default").unwrap(), CacheOptions::default());
    server.next_request().await.reply(200, &topology("c", 7, 5, 1));
    cache.ready(DEADLINE).await.unwrap();
    let _poll = server.next_request().await;
    let begun = Instant::now();
    // One that hangs is asked once more, whatever it has.
    let hangs = async {
        server.next_request().await.wait_for_cancel().await;
        server.next_request().await.wait_for_cancel().await;
    };
    let (refreshed, ()) = tokio::join!(cache.refresh(), hangs);
    assert!(matches!(refreshed, Err(CacheError::Client(ClientError::Timeout { .. }))), "{refreshed:?}");
    assert!(begun.elapsed() < Duration::from_millis(3500), "{:?}", begun.elapsed());
}

#[tokio::test]
async fn says_why_there_is_no_map() {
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
async fn ends_with_its_last_clone() {
    let (cache, mut server) = holding().await;
    let poll = server.next_request().await;
    let clone = cache.clone();
    drop(cache);
    poll.reply_unchanged();
    let poll = server.next_request().await;
    drop(clone);
    poll.wait_for_cancel().await;
}

#[tokio::test]
async fn leaves_a_member_that_is_cut_off_for_another() {
    const STALE: &str = "&max_stale=10000";
    let (mut alone, mut other) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&alone.address, &other.address]);
    alone.next_request().await.reply(200, &topology("c", 7, 5, 1));
    cache.ready(DEADLINE).await.unwrap();
    let poll = alone.next_request().await;
    assert!(poll.target.ends_with(&format!("after=7.5&wait=30000ms&delta=1{STALE}")), "{}", poll.target);
    poll.reply_problem(503, "stale-member");
    other.next_request().await.reply(200, &topology("c", 7, 6, 2));
    reaches(&cache, "7.6").await;
    // Where nobody hears of the group, a member with an old map is better than none.
    let poll = other.next_request().await;
    assert!(poll.target.ends_with(STALE), "{}", poll.target);
    poll.reply_problem(503, "stale-member");
    alone.next_request().await.reply_problem(503, "stale-member");
    let poll = other.next_request().await;
    assert!(poll.target.ends_with("after=7.6&wait=2000ms&delta=1"), "{}", poll.target);
    // And who asks for the map at once gets it when each was asked once.
    let answers = async {
        for _ in 0..2 {
            let asked = tokio::select! { asked = alone.next_request() => asked, asked = other.next_request() => asked };
            assert!(asked.target.ends_with("max_stale=10000"), "{}", asked.target);
            asked.reply_problem(503, "stale-member");
        }
        let asked = tokio::select! { asked = alone.next_request() => asked, asked = other.next_request() => asked };
        assert!(asked.target.ends_with("/topology?after=7.6&delta=1"), "{}", asked.target);
        asked.reply(200, &topology("c", 7, 6, 2));
    };
    let (refreshed, ()) = tokio::join!(cache.refresh(), answers);
    assert_eq!(refreshed.unwrap(), version("7.6"));
    // It waited, as a long poll does; then one that hears of the group is looked for again.
    tokio::time::sleep(Duration::from_millis(150)).await;
    poll.reply_unchanged();
    let poll = other.next_request().await;
    assert!(poll.target.ends_with(&format!("wait=30000ms&delta=1{STALE}")), "{}", poll.target);
}

#[tokio::test]
async fn starts_with_the_map_of_a_member_that_is_not_cut_off() {
    let (mut alone, mut other) = (MockServer::start().await, MockServer::start().await);
    let cache = cache([&alone.address, &other.address]);
    let first = alone.next_request().await;
    assert_eq!(first.target, "/v1/clusters/default/topology?max_stale=10000");
    first.reply_problem(503, "stale-member");
    other.next_request().await.reply(200, &topology("c", 7, 6, 2));
    assert_eq!(cache.ready(DEADLINE).await.unwrap().version(), version("7.6"));
}

#[tokio::test]
async fn starts_with_an_old_map_where_all_are_cut_off() {
    let mut alone = MockServer::start().await;
    let cache = cache([&alone.address]);
    alone.next_request().await.reply_problem(503, "stale-member");
    let second = alone.next_request().await;
    assert_eq!(second.target, "/v1/clusters/default/topology");
    second.reply(200, &topology("c", 7, 5, 1));
    assert_eq!(cache.ready(DEADLINE).await.unwrap().version(), version("7.5"));
}
