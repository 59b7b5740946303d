//! A plan says what applications will notice, and only if they will.

use std::process::Command;

use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on};

use super::{Fixture, check, controller};
use crate::e2e::cli_json;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};

/// A module that only registers its name.
const MODULE: &str = r#"
int RedisModule_OnLoad(void *context) {
    int (*get_api)(const char *, void *) = *(void **)context;
    void (*describe)(void *, const char *, int, int);
    get_api("RedisModule_SetModuleAttribs", &describe);
    describe(context, "empty", 1, 1);
    return 0;
}"#;

fn has_check(plan: &Value, name: &str) -> bool {
    plan["checks"].as_array().unwrap().iter().any(|check| check["code"] == name && check["level"] != "ok")
}

async fn classic_move_warns_of_crowded_slots_and_replica_reads(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { binary: flavor.binary(), durable: false, ..Options::default() };
    // Only Redis 8 moves atomically here, and only Valkey's replicas redirect.
    let config = if matches!(flavor, Flavor::Valkey) { "[redis]\nmigration_method = \"classic\"" } else { "" };
    let fixture =
        Fixture { cluster: Cluster::start(dir.path(), 2, 1, &options), member: controller(dir.path(), config).await };
    fixture.import(0).await;
    let servers = &fixture.cluster.servers;
    // The hash tag is in slot 866.
    let fill = "for n = 1, 2000 do redis.call('SET', KEYS[1] .. n, n) end";
    for batch in 0..50 {
        servers[0].query(&["EVAL", fill, "1", &format!("{{hello}}{batch}:")]);
    }
    let propose = |last: u16| fixture.propose(json!({"move_slots": {"ranges": [[860, last]], "to": servers[1].id()}}));
    let mut reader = servers[2].connect().unwrap();
    reader.call(&["READONLY"]).unwrap();
    let plan = propose(865).await;
    assert!(!has_check(&plan, "crowded-slot") && !has_check(&plan, "replica-reads"), "{}", plan["checks"]);

    reader.call(&["GET", "{hello}0:1"]).unwrap();
    let plan = propose(870).await;
    assert_eq!(has_check(&plan, "replica-reads"), !matches!(flavor, Flavor::Valkey), "{}", plan["checks"]);
    if matches!(flavor, Flavor::Redis8) {
        assert!(!has_check(&plan, "crowded-slot"), "{}", plan["checks"]);
    } else {
        assert!(check(&plan, "crowded-slot").to_string().contains("slot 866 "), "{}", plan["checks"]);
    }

    // The client has not found the other shard's replica yet.
    let plan = fixture.propose(json!({"move_slots": {"ranges": [[12000, 12010]], "to": servers[0].id()}})).await;
    assert_eq!(has_check(&plan, "replica-reads"), !matches!(flavor, Flavor::Valkey), "{}", plan["checks"]);
}
test_on!(classic_move_warns_of_crowded_slots_and_replica_reads: redis7, redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn rollout_warns_of_a_reader_that_came_after_the_plan() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 2, 1, &Options { durable: false, ..Options::default() });
    let fixture = Fixture { cluster, member: controller(dir.path(), "").await };
    fixture.import(0).await;
    let servers = &fixture.cluster.servers;
    let plan = fixture.propose(json!({"move_slots": {"ranges": [[0, 5]], "to": servers[1].id()}})).await;
    assert!(!has_check(&plan, "replica-reads"), "{}", plan["checks"]);
    let mut reader = servers[2].connect().unwrap();
    reader.call(&["READONLY"]).unwrap();
    reader.call(&["GET", "hello"]).unwrap();
    fixture.approve(&plan).await;
    let id = plan["id"].as_str().unwrap();
    fixture.member.cli_ok(&["plan", "start", id, "--yes", "--watch"]);
    let rollout = crate::e2e::cli_json(&fixture.member, &["rollout", "show", id]);
    assert!(rollout["warnings"].to_string().contains("replica-reads"), "{rollout}");
}

/// A client that prefers replicas shows that only once the emptied server has become one.
async fn drain_warns_if_the_emptied_server_will_become_a_replica(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { binary: flavor.binary(), durable: false, ..Options::default() };
    let fixture =
        Fixture { cluster: Cluster::start(dir.path(), 2, 0, &options), member: controller(dir.path(), "").await };
    fixture.import(0).await;
    let servers = &fixture.cluster.servers;
    servers[1].query(&["CONFIG", "SET", "cluster-allow-replica-migration", "yes"]);
    for (rule, is_warned, slots_per_move) in [("+config|set", false, 64), ("-config|set", true, 63)] {
        servers[1].query(&["ACL", "SETUSER", "default", rule]);
        let drain = json!({"drain_shards": [servers[1].id()], "limits": {"slots_per_move": slots_per_move}});
        let plan = fixture.propose(drain).await;
        assert_eq!(has_check(&plan, "replica-reads"), is_warned, "{}", plan["checks"]);
    }
}
test_on!(drain_warns_if_the_emptied_server_will_become_a_replica: redis7; matrix: redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn move_warns_of_subscriptions_that_stay_on_its_source() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { binary: Flavor::Redis7.binary(), durable: false, ..Options::default() };
    let fixture =
        Fixture { cluster: Cluster::start(dir.path(), 2, 0, &options), member: controller(dir.path(), "").await };
    fixture.import(0).await;
    let [source, target] = [0, 1].map(|index| &fixture.cluster.servers[index]);
    let cases = [
        (target, "CLIENT TRACKING ON", false),
        (source, "CLIENT TRACKING ON", true),
        (source, "SSUBSCRIBE hello", true),
        (source, "SUBSCRIBE news", false),
        (source, "CONFIG SET notify-keyspace-events Ex", false),
        (source, "PSUBSCRIBE __keyevent@*", true),
    ];
    for ((server, command, expected), last) in cases.into_iter().zip(870..) {
        let mut client = server.connect().unwrap();
        client.call(&command.split(' ').collect::<Vec<_>>()).unwrap();
        let plan = fixture.propose(json!({"move_slots": {"ranges": [[860, last]], "to": target.id()}})).await;
        assert_eq!(has_check(&plan, "subscribers"), expected, "{command}: {}", plan["checks"]);
        client.call(&["RESET"]).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_a_module_needs_an_acknowledgement() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("empty.c"), MODULE).unwrap();
    let compiler =
        Command::new("cc").args(["-shared", "-fPIC", "-o", "empty.so", "empty.c"]).current_dir(&dir).status();
    assert!(compiler.unwrap().success());
    let extra_args = vec!["--loadmodule".to_owned(), dir.path().join("empty.so").display().to_string()];
    let options = Options { extra_args, ..Options::default() };
    let fixture =
        Fixture { cluster: Cluster::start(dir.path(), 2, 0, &options), member: controller(dir.path(), "").await };
    fixture.import(0).await;
    let [source, target] = [0, 1].map(|index| &fixture.cluster.servers[index]);
    let needs_ack =
        |plan: &Value| has_check(plan, "missing-module") && check(plan, "missing-module")["needs_ack"] == true;
    let bare = Server::start(dir.path(), &Options::default());
    for role in ["weight=1".to_owned(), format!("replica-of={}", source.address())] {
        let added = cli_json(&fixture.member, &["plan", "create", "--add", &format!("{},{role}", bare.address())]);
        assert!(needs_ack(&added["plan"]), "{role}: {}", added["plan"]["checks"]);
    }
    assert!(!needs_ack(&fixture.propose(json!({"move_slots": {"ranges": [[0, 0]], "to": target.id()}})).await));
}
