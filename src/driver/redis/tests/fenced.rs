//! A leader that stood still while another took over: it makes nobody a member, and nobody forget one. The users that shut it out.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::fixture::{Cluster, Server, driver, topology_from};
use super::forbidden_commands::parse;
use crate::domain::{Address, ClusterName, Node, NodeState};
use crate::driver::nodes::{Candidate, LeaseGuard, NodesError};
use crate::driver::redis::{Credentials, Failpoints, Redis, Secret, Settings};
use crate::driver::{Driver as _, Lease};

fn address(server: &Server) -> Address {
    format!("127.0.0.1:{}", server.port).parse().unwrap()
}

fn mandate(cluster: &Cluster, lease: Lease) -> LeaseGuard {
    LeaseGuard { cluster: cluster.name.clone(), lease }
}

/// How many nodes each server knows, itself included.
fn known(servers: &[Server]) -> Vec<usize> {
    servers.iter().map(|server| server.text(&["CLUSTER", "NODES"]).lines().count()).collect()
}

/// As a user of these servers that may make others.
fn fencing<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Settings {
    for server in servers {
        server.ask(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
    }
    let admin = Credentials { username: Some("admin".to_owned()), password: Secret::new("canary") };
    Settings { credentials: Some(admin), fence_with_acl: true, ..Settings::default() }
}

/// A driver whose lease ends at a place, and its lease.
pub(super) fn that_stands_still_at(place: &'static str) -> (Redis, Lease) {
    let holds = Arc::new(AtomicBool::new(true));
    let lease = Lease::new(4, {
        let holds = Arc::clone(&holds);
        move || holds.load(Ordering::Relaxed)
    });
    let failpoints = Failpoints::new(move |reached| {
        if reached == place {
            holds.store(false, Ordering::Relaxed);
        }
        Box::pin(std::future::ready(()))
    });
    (driver(Settings { failpoints, ..Settings::default() }), lease)
}

#[tokio::test(flavor = "multi_thread")]
async fn whose_lease_is_over_meets_nobody_and_has_nobody_forgotten() {
    // The last one owns nothing.
    let cluster = Cluster::start(3, 1, 0, &[]);
    let (mut topology, stranger) = (cluster.topology(), Server::start(&[]));
    let over = |answer: Result<(), NodesError>| {
        assert!(matches!(&answer, Err(NodesError::Unavailable(why)) if why.contains("leader lease")), "{answer:?}");
    };
    let (driver, lease) = that_stands_still_at("before-meet");
    let newcomer: Candidate = driver.nodes().unwrap().inspect(&topology, &address(&stranger), &[]).await.unwrap();
    over(driver.nodes().unwrap().admit(&mandate(&cluster, lease), &topology, &newcomer, None).await);
    assert_eq!((known(&cluster.servers), known(std::slice::from_ref(&stranger))), (vec![4; 4], vec![1]));

    let leaving = cluster.servers[3].id();
    let (driver, lease) = that_stands_still_at("before-reset");
    over(driver.nodes().unwrap().forget(&mandate(&cluster, lease), &topology, &leaving).await.map(drop));
    assert_eq!(known(&cluster.servers), [4; 4]);
    let (driver, lease) = that_stands_still_at("before-forget");
    over(driver.nodes().unwrap().forget(&mandate(&cluster, lease), &topology, &leaving).await.map(drop));
    // It was told to forget the others before; they were not told to forget it.
    assert_eq!(known(&cluster.servers[..3]), [4; 3]);
    topology.shards.retain(|shard| shard.primary.id != leaving);

    let (driver, lease) = that_stands_still_at("before-replicate");
    let shard = &topology.shards[0].primary.id;
    over(driver.nodes().unwrap().admit(&mandate(&cluster, lease), &topology, &newcomer, Some(shard)).await);
    assert!(stranger.is_master(), "it was met, and does not copy anybody");
    // The next leader goes on from there.
    let driver = super::fixture::driver(Settings::default());
    let mandate = mandate(&cluster, Lease::new(5, || true));
    driver.nodes().unwrap().admit(&mandate, &topology, &newcomer, Some(shard)).await.unwrap();
    assert!(!stranger.is_master());
    cluster.ends_damaged("a node has forgotten the others, and they know it");
}

#[tokio::test(flavor = "multi_thread")]
async fn whose_user_is_gone_meets_nobody_and_has_nobody_forgotten_whatever_it_believes() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let (topology, stranger) = (cluster.topology(), Server::start(&[]));
    let settings = fencing(cluster.servers.iter().chain([&stranger]));
    let (old, new) = (driver(settings.clone()), driver(settings));
    // Both believe that they lead: the old one has not woken up to it.
    let (lease, next) = (Lease::new(4, || true), Lease::new(5, || true));
    old.fence(&cluster.name, &topology, &lease).await.unwrap();
    let candidate = old.nodes().unwrap().inspect(&topology, &address(&stranger), &[]).await.unwrap();
    let leaving = cluster.servers[3].id();
    new.fence(&cluster.name, &topology, &next).await.unwrap();

    let (before, after) = (mandate(&cluster, lease), mandate(&cluster, next));
    for _ in 0..2 {
        // On a connection that it had, and on a new one.
        let met = old.nodes().unwrap().admit(&before, &topology, &candidate, None).await;
        assert!(matches!(met, Err(NodesError::Unavailable(_))), "{met:?}");
        let forgotten = old.nodes().unwrap().forget(&before, &topology, &leaving).await;
        assert!(matches!(forgotten, Err(NodesError::Unavailable(_))), "{forgotten:?}");
    }
    assert_eq!((known(&cluster.servers), known(std::slice::from_ref(&stranger))), (vec![4; 4], vec![1]));
    assert!(!format!("{:?}", stranger.ask(&["ACL", "USERS"])).contains("-t4"));

    new.nodes().unwrap().admit(&after, &topology, &candidate, None).await.unwrap();
    cluster.wait("all know it", || known(&cluster.servers) == [5; 4]);
    new.nodes().unwrap().forget(&after, &topology, &leaving).await.unwrap();
    cluster.wait("nobody knows it", || known(&cluster.servers[..3]) == [4; 3]);
    // The fence is made once in a term: the second one changes nothing, and ends no connection.
    // Servers list subcommands in the order of a hash table that may be growing.
    let users = || {
        let told = format!("{:?}", cluster.servers[0].ask(&["ACL", "GETUSER", "slotkeeper-live-t5"]));
        let words = told.split(|c: char| !c.is_alphanumeric() && !"|+-@~*&".contains(c)).map(str::to_owned);
        let mut words: Vec<String> = words.collect();
        words.sort();
        words
    };
    let first = users();
    new.fence(&cluster.name, &topology, &after.lease).await.unwrap();
    assert_eq!(users(), first);
}

/// That server does not know the controller's user.
#[tokio::test(flavor = "multi_thread")]
async fn whoever_has_the_address_of_a_lost_node_by_now_is_not_fenced() {
    let (cluster, stranger) = (Cluster::start(3, 0, 0, &[]), Server::start(&[]));
    let settings = fencing(&cluster.servers);
    for (state, fenced) in [(NodeState::Active, false), (NodeState::Lost, true)] {
        let mut topology = cluster.topology();
        let home = &mut topology.shards[0];
        let gone = Node { id: stranger.id(), port: stranger.port, state, ..home.primary.clone() };
        home.replicas.push(gone);
        let answer = driver(settings.clone()).fence(&cluster.name, &topology, &Lease::new(4, || true)).await;
        assert_eq!(answer.is_ok(), fenced, "{answer:?}");
    }
}

/// What Redis 6.2 answers to rights of which it does not know one: none of them counts then. Of `+config|get` it looks at no more than the
/// command (`ACLSetUser` in its `acl.c`; the commands are those of its `server.c`).
fn refused_by_redis_6(rights: &[&str]) -> Option<String> {
    let known = include_str!("../../../../tests/fixtures/redis/6.2.14.commands.txt");
    let is_known = |command: &str| known.split_whitespace().any(|name| name == command);
    let unknown = |right: &&&str| {
        let command = right.strip_prefix('+').and_then(|name| name.split('|').next());
        command.is_some_and(|command| !is_known(command))
    };
    let unknown = rights.iter().find(unknown)?;
    Some(format!("-ERR Error in ACL SETUSER modifier '{unknown}': Unknown command or category name in ACL\r\n"))
}

/// A server that makes users as Redis 6.2 does, and nothing else: its port, and whom it has made.
fn redis_6() -> (u16, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (port, users) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new(Vec::new())));
    let made = Arc::clone(&users);
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let (mut bytes, mut piece) = (Vec::new(), [0; 4096]);
            while let Ok(count @ 1..) = client.read(&mut piece) {
                bytes.extend_from_slice(&piece[..count]);
                while let Some((command, used)) = parse(&bytes) {
                    bytes.drain(..used);
                    let words: Vec<&str> = command.iter().map(|word| std::str::from_utf8(word).unwrap()).collect();
                    let answer = match words.as_slice() {
                        ["ACL", "USERS"] => "*1\r\n$7\r\ndefault\r\n".to_owned(),
                        ["ACL", "SETUSER", name, rights @ ..] => refused_by_redis_6(rights).unwrap_or_else(|| {
                            made.lock().unwrap().push((*name).to_owned());
                            "+OK\r\n".to_owned()
                        }),
                        _ => "+OK\r\n".to_owned(),
                    };
                    client.write_all(answer.as_bytes()).unwrap();
                }
            }
        }
    });
    (port, users)
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_6_takes_the_user_of_a_term() {
    let (port, users) = redis_6();
    let nodes = format!("{} 127.0.0.1:{port}@1 myself,master - 0 0 1 connected 0-16383\n", "a".repeat(40));
    let driver = driver(Settings { fence_with_acl: true, ..Settings::default() });
    let (cluster, lease) = (ClusterName::new("live").unwrap(), Lease::new(4, || true));
    driver.fence(&cluster, &topology_from(&nodes), &lease).await.unwrap();
    assert_eq!(*users.lock().unwrap(), ["slotkeeper-live-t4"]);
}

/// The first command of `docs/redis.md`, in both its forms.
#[test]
fn servers_take_the_user_that_is_documented_for_them() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/redis.md")).unwrap();
    let commands = page.lines().map(str::trim_start).filter(|line| line.starts_with("ACL SETUSER slotkeeper "));
    let commands: Vec<Vec<&str>> = commands.map(|line| line.split(' ').collect()).collect();
    let [usual, of_redis_6] = commands.as_slice() else { panic!("{commands:?}") };
    Server::start(&[]).ask(usual);
    assert_eq!(refused_by_redis_6(&of_redis_6[3..]), None);
    assert!(refused_by_redis_6(&usual[3..]).is_some());
}
