//! Tests how the topology cache uses its copy on disk.

use std::path::Path;
use std::time::Duration;

use slotkeeper_client::{CacheOptions, Client, TopologyCache, read_topology_file, write_topology_file};
use slotkeeper_core::domain::{ClusterName, Topology};
use slotkeeper_core::wire::TopologyBody;
use tempfile::{NamedTempFile, TempPath};

use crate::support::harness::eventually;
use crate::support::mock_server::{DEADLINE, MockServer, topology};

/// Returns a file with version 7.5 of cluster `c`, which routes to port 1.
fn saved_file() -> TempPath {
    let path = NamedTempFile::new().unwrap().into_temp_path();
    let body: TopologyBody = serde_json::from_value(topology("c", 7, 5, 1)).unwrap();
    write_topology_file(&path, &Topology::try_from(body).unwrap()).unwrap();
    path
}

async fn start(file: &Path) -> (TopologyCache, MockServer) {
    let server = MockServer::start().await;
    let client = Client::new([&server.address]).unwrap();
    let options = CacheOptions { file: Some(file.to_owned()), ..CacheOptions::default() };
    (TopologyCache::start(&client, &ClusterName::new("default").unwrap(), options), server)
}

#[tokio::test]
async fn first_response_wins_unless_the_file_is_newer() {
    for (cluster, epoch, port) in [("c", 6, 2), ("c", 4, 1), ("recreated", 4, 2)] {
        let file = saved_file();
        let (cache, mut server) = start(&file).await;
        assert_eq!(cache.version(), None);
        server.next_request().await.reply(200, &topology(cluster, 7, epoch, 2));
        assert_eq!(cache.ready(DEADLINE).await.unwrap().route(b"any").unwrap().port, port, "{cluster} {epoch}");
    }
}

#[tokio::test]
async fn member_that_confirms_the_file_is_compared_with_the_others() {
    let file = saved_file();
    let (mut abandoned, mut current) = (MockServer::start().await, MockServer::start().await);
    let client = Client::new([&abandoned.address, &current.address]).unwrap();
    let options = CacheOptions { file: Some(file.to_path_buf()), spread: false, ..CacheOptions::default() };
    let cache = TopologyCache::start(&client, &ClusterName::new("default").unwrap(), options);
    abandoned.next_request().await.reply_problem(503, "unavailable");
    current.next_request().await.reply_problem(503, "unavailable");
    let poll = abandoned.next_request().await;
    assert!(poll.target.contains("after=7.5"), "{}", poll.target);
    poll.reply_unchanged();
    let survey = current.next_request().await;
    assert!(survey.target.ends_with("?after=7.5&wait=0ms"), "{}", survey.target);
    survey.reply(200, &topology("c", 8, 1, 2));
    assert!(abandoned.next_request().await.target.contains("after=8.1"));
    assert_eq!(cache.route(b"any").unwrap().port, 2);
}

#[tokio::test]
async fn ready_uses_the_file_if_the_controller_hangs() {
    let file = saved_file();
    let (cache, _server) = start(&file).await;
    assert_eq!(cache.ready(Duration::from_millis(10)).await.unwrap().version().to_string(), "7.5");
}

#[tokio::test]
async fn damaged_file_is_ignored_with_a_warning_and_replaced() {
    let (file, log) = (saved_file(), NamedTempFile::new().unwrap());
    let _subscriber =
        tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish());
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace("\"epoch\":5", "\"epoch\":9")).unwrap();
    let (cache, mut server) = start(&file).await;
    assert!(std::fs::read_to_string(log.path()).unwrap().contains("ignoring the topology file"));
    cache.ready(Duration::from_millis(10)).await.unwrap_err();
    server.next_request().await.reply(200, &topology("c", 7, 6, 2));
    let saved = eventually("the file is replaced", || async { read_topology_file(&file).ok() }).await;
    assert_eq!(saved.version.to_string(), "7.6");
}
