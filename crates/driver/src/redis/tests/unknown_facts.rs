//! A query that a real server refuses or does not answer is not taken for a safe answer.

use std::sync::mpsc::{self, TryRecvError};
use std::thread;

use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, driver, key_in};
use crate::Driver as _;
use crate::nodes::Depth;
use crate::redis::RedisSettings;

async fn server_that_does_not_list_its_migrations_may_have_one(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let topology = cluster.topology();
    let rule = if matches!(flavor, Flavor::Redis8) { "-cluster|migration" } else { "-cluster|getslotmigrations" };
    let driver = driver(RedisSettings::default());
    let nodes = driver.nodes().unwrap();
    let survey = nodes.survey(&topology, Depth::Full).await;
    assert_eq!(nodes.find_other_migrations(&topology).await.into_obstacles(&survey).len(), 0);
    cluster.servers[0].call(&["ACL", "SETUSER", "default", rule]);
    assert_eq!(nodes.find_other_migrations(&topology).await.into_obstacles(&survey).len(), 1);
}
test_on!(server_that_does_not_list_its_migrations_may_have_one: redis8, valkey);

async fn stray_keys_are_counted_without_scripts(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let [owner, holder] = [0, 1].map(|index| &cluster.servers[index]);
    holder.call(&["CLUSTER", "SETSLOT", "100", "IMPORTING", owner.id().as_str()]);
    let mut writes = redis::pipe();
    writes.cmd("ASKING").set(key_in(100, 0), 1).set(key_in(16_000, 0), 1);
    writes.exec(&mut holder.connect().unwrap()).unwrap();
    holder.call(&["CLUSTER", "SETSLOT", "100", "STABLE"]);
    holder.call(&["ACL", "SETUSER", "default", "-@scripting"]);
    let survey = driver(RedisSettings::default()).nodes().unwrap().survey(&cluster.topology(), Depth::Keys).await;
    assert_eq!(survey.report(&holder.id()).unwrap().facts.stray_keys.found(), 1);
}
test_on!(stray_keys_are_counted_without_scripts: redis7, redis8; matrix: valkey);

async fn stray_keys_are_counted_in_short_steps_and_only_after_a_change(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let [owner, holder] = [0, 1].map(|index| &cluster.servers[index]);
    let driver = driver(RedisSettings::default());
    let count = async |depth| {
        let survey = driver.nodes().unwrap().survey(&cluster.topology(), depth).await;
        let facts = &survey.report(&holder.id()).unwrap().facts;
        assert_eq!(facts.find_uncounted_keys(), None);
        facts.stray_keys.found()
    };
    let read_calls = |name: &str| -> u64 {
        let stats: String = redis::cmd("INFO").arg("commandstats").query(&mut holder.connect().unwrap()).unwrap();
        let (_, rest) = stats.split_once(&format!("{name}:calls=")).unwrap();
        rest.split(',').next().unwrap().parse().unwrap()
    };
    redis::cmd("INCR").arg(key_in(16_000, 0)).exec(&mut holder.connect().unwrap()).unwrap();
    assert_eq!(count(Depth::ChangedKeys).await, 0);
    let counted_slots = read_calls("countkeysinslot");
    assert!(counted_slots < 500 * read_calls("eval"));

    // A client keeps creating and deleting keys at both ends of the holder's slots.
    let (_running, end) = mpsc::channel::<()>();
    let mut client = holder.connect().unwrap();
    let keys = [key_in(8_200, 1), key_in(16_383, 1)];
    thread::spawn(move || {
        let writes = ["INCR", "DEL"].into_iter().flat_map(|name| keys.iter().map(move |key| (name, key))).cycle();
        let mut writes = writes.take_while(|_| end.try_recv() == Err(TryRecvError::Empty));
        writes.try_for_each(|(name, key)| redis::cmd(name).arg(key).exec(&mut client))
    });
    assert_eq!(count(Depth::ChangedKeys).await, 0);
    assert_eq!(read_calls("countkeysinslot"), counted_slots);
    assert_eq!(count(Depth::Keys).await, 0);
    assert!(read_calls("countkeysinslot") > counted_slots, "a plan always counts");

    holder.call(&["CLUSTER", "SETSLOT", "100", "IMPORTING", owner.id().as_str()]);
    owner.call(&["CLUSTER", "SETSLOT", "100", "MIGRATING", holder.id().as_str()]);
    redis::pipe().cmd("ASKING").set(key_in(100, 0), 1).exec(&mut holder.connect().unwrap()).unwrap();
    assert_eq!(count(Depth::ChangedKeys).await, 0, "clients reach a key that has moved");
    for server in [owner, holder] {
        server.call(&["CLUSTER", "SETSLOT", "100", "STABLE"]);
    }
    assert_eq!(count(Depth::ChangedKeys).await, 1);
}
test_on!(stray_keys_are_counted_in_short_steps_and_only_after_a_change: redis7, redis8; matrix: valkey);
