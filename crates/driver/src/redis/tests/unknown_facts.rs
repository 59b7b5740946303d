//! A query that a real server refuses or does not answer is not taken for a safe answer.

use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, driver, key_in};
use crate::Driver as _;
use crate::nodes::Depth;
use crate::redis::Settings;

async fn server_that_does_not_list_its_migrations_may_have_one(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let topology = cluster.topology();
    let rule = if matches!(flavor, Flavor::Redis8) { "-cluster|migration" } else { "-cluster|getslotmigrations" };
    let driver = driver(Settings::default());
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
    let survey = driver(Settings::default()).nodes().unwrap().survey(&cluster.topology(), Depth::Keys).await;
    assert_eq!(survey.report(&holder.id()).unwrap().facts.stray_keys, 1);
}
test_on!(stray_keys_are_counted_without_scripts: redis7, redis8; matrix: valkey);
