//! Puts a real server into each condition, and reads that from a follower through REST, the CLI and the console.

use std::path::Path;
use std::time::Instant;

use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on};

use self::Step::{Call, Kill, KillClone, Restart, Send, Signal, SpoilSnapshot, StartClone};
use super::CLUSTER;
use crate::redis::cluster::Cluster;
use crate::redis::resp::{Connection, Reply};
use crate::redis::server::{Options, Server};
use crate::support::console::sign_in_to_console;
use crate::support::harness::{Group, Member, eventually};

/// The servers of the first shard.
const PRIMARY: usize = 0;
const REPLICA: usize = 2;

/// Changes a server. The words of a command are separated by spaces, and `_` is an empty word.
#[derive(Clone, Copy)]
enum Step {
    /// Runs a command on a connection that was opened before the case began.
    Call(usize, &'static str),
    /// Sends a command to the primary on a new connection, and does not wait for the reply.
    Send(&'static [&'static str]),
    Signal(&'static str),
    Kill,
    Restart,
    /// Creates or removes a directory where the primary saves its snapshot.
    SpoilSnapshot(bool),
    /// Starts a second server from the primary's `nodes.conf`.
    StartClone,
    KillClone,
}

struct Case {
    condition: &'static str,
    node: usize,
    /// Text in the evidence and in the hint. An empty hint must be absent.
    detail: &'static str,
    hint: &'static str,
    enter: &'static [Step],
    leave: &'static [Step],
}

const fn case(
    (condition, node): (&'static str, usize),
    (detail, hint): (&'static str, &'static str),
    enter: &'static [Step],
    leave: &'static [Step],
) -> Case {
    Case { condition, node, detail, hint, enter, leave }
}

const CASES: [Case; 16] = [
    case(
        ("out-of-memory", PRIMARY),
        ("maxmemory of 1 MiB", "raise maxmemory"),
        &[Call(PRIMARY, "CONFIG SET maxmemory 1mb")],
        &[Call(PRIMARY, "CONFIG SET maxmemory 0")],
    ),
    case(
        ("refusing-writes", PRIMARY),
        ("min-replicas-to-write is 2, but it has 1 good replica", "accepts writes again"),
        &[Call(PRIMARY, "CONFIG SET min-replicas-to-write 2")],
        &[Call(PRIMARY, "CONFIG SET min-replicas-to-write 1")],
    ),
    case(
        ("replication-down", REPLICA),
        ("lost the link", "log says why"),
        &[
            Call(PRIMARY, "CONFIG SET min-replicas-to-write 0"),
            Call(REPLICA, "CONFIG SET masteruser nobody masterauth wrong"),
            Call(PRIMARY, "CLIENT KILL TYPE replica"),
        ],
        &[Call(REPLICA, "CONFIG SET masteruser _ masterauth _")],
    ),
    case(
        ("synchronizing", REPLICA),
        ("copying", "wait until"),
        &[
            Call(PRIMARY, "CONFIG SET repl-diskless-sync-delay 1000"),
            Call(PRIMARY, "DEBUG CHANGE-REPL-ID"),
            Call(PRIMARY, "CLIENT KILL TYPE replica"),
        ],
        &[Call(PRIMARY, "CONFIG SET repl-diskless-sync-delay 0")],
    ),
    case(
        ("refusing-writes", PRIMARY),
        ("MISCONF", "accepts writes again"),
        &[SpoilSnapshot(true), Send(&["CONFIG", "SET", "save", "100000 1"]), Call(PRIMARY, "BGSAVE")],
        &[SpoilSnapshot(false), Call(PRIMARY, "CONFIG SET save _")],
    ),
    case(
        ("loading", PRIMARY),
        ("still loading", "wait until"),
        &[Call(PRIMARY, "CONFIG SET key-load-delay 100000"), Send(&["DEBUG", "RELOAD"])],
        &[Call(PRIMARY, "CONFIG SET key-load-delay 0")],
    ),
    case(
        ("busy", PRIMARY),
        ("BUSY", "current command or script"),
        &[Call(PRIMARY, "CONFIG SET lua-time-limit 10"), Send(&["EVAL", "while true do end", "0"])],
        &[Call(PRIMARY, "SCRIPT KILL")],
    ),
    case(("busy", PRIMARY), ("did not reply", "check its process"), &[Signal("STOP")], &[Signal("CONT")]),
    // In each of the next two pairs, the first case leaves the controller's connections open.
    case(
        ("refusing-connections", PRIMARY),
        ("max", "close client connections"),
        &[Call(PRIMARY, "CONFIG SET maxclients 1")],
        &[Call(PRIMARY, "CONFIG SET maxclients 100")],
    ),
    case(
        ("refusing-connections", PRIMARY),
        ("max number of clients", "close client connections"),
        &[Call(PRIMARY, "CONFIG SET maxclients 1"), Call(PRIMARY, "CLIENT KILL TYPE normal")],
        &[Call(PRIMARY, "CONFIG SET maxclients 100")],
    ),
    case(
        ("authentication-failed", PRIMARY),
        ("NOAUTH", "password"),
        &[Call(PRIMARY, "CONFIG SET requirepass secret"), Call(PRIMARY, "AUTH secret")],
        &[Call(PRIMARY, "CONFIG SET requirepass _")],
    ),
    case(
        ("authentication-failed", PRIMARY),
        ("NOAUTH", "password"),
        &[
            Call(PRIMARY, "CONFIG SET requirepass secret"),
            Call(PRIMARY, "AUTH secret"),
            Call(PRIMARY, "CLIENT KILL TYPE normal"),
        ],
        &[Call(PRIMARY, "CONFIG SET requirepass _")],
    ),
    case(
        ("unknown", PRIMARY),
        ("rejected INFO: NOPERM", ""),
        &[Call(PRIMARY, "ACL SETUSER default -info")],
        &[Call(PRIMARY, "ACL SETUSER default +info")],
    ),
    case(("unreachable", PRIMARY), ("cannot be reached", "start the node"), &[Kill], &[Restart]),
    case(("wrong-identity", PRIMARY), ("has its node ID", "compares the server"), &[StartClone], &[KillClone]),
    case(
        ("wrong-identity", REPLICA),
        ("reports node ID", "compares the server"),
        &[Call(REPLICA, "CLUSTER RESET HARD")],
        &[],
    ),
];

struct Servers {
    cluster: Cluster,
    connections: Vec<Connection>,
    clone: Option<Server>,
}

impl Servers {
    fn start(dir: &Path, flavor: Flavor) -> Self {
        let arguments = "--enable-debug-command yes --loading-process-events-interval-bytes 1024 --rdbcompression no";
        let extra_args = arguments.split(' ').map(str::to_owned).collect();
        // No case lasts long enough for a failover.
        let node_timeout_ms = 600_000;
        let options =
            Options { binary: flavor.binary(), durable: false, node_timeout_ms, extra_args, ..Options::default() };
        let cluster = Cluster::start(dir, 2, 1, &options);
        let fill = "for n = 1, 2000 do redis.call('set', KEYS[1] .. n, string.rep('x', 1024)) end return 1";
        cluster.servers[PRIMARY].query(&["EVAL", fill, "1", "{06S}"]);
        cluster.skip_final_check("the last case resets a replica");
        Self { cluster, connections: Vec::new(), clone: None }
    }

    fn run(&mut self, step: Step) {
        let primary = &mut self.cluster.servers[PRIMARY];
        match step {
            Call(node, command) => {
                let words: Vec<&str> = command.split(' ').map(|word| if word == "_" { "" } else { word }).collect();
                let reply = self.connections[node].call(&words).unwrap();
                assert!(!matches!(reply, Reply::Error(_)), "{command}: {reply:?}");
            }
            Send(command) => {
                let mut connection = primary.connect().unwrap();
                connection.send(&[command]).unwrap();
                self.connections.push(connection);
            }
            Signal(name) => primary.signal(name),
            Kill => primary.kill_9(),
            Restart => primary.restart(),
            SpoilSnapshot(true) => {
                drop(std::fs::remove_file(primary.dir.join("dump.rdb")));
                std::fs::create_dir(primary.dir.join("dump.rdb")).unwrap();
            }
            SpoilSnapshot(false) => std::fs::remove_dir(primary.dir.join("dump.rdb")).unwrap(),
            StartClone => {
                let clone = self.clone.insert(Server::start(&primary.dir, &self.cluster.options));
                clone.kill_9();
                std::fs::copy(primary.dir.join("nodes.conf"), clone.dir.join("nodes.conf")).unwrap();
                clone.restart();
            }
            KillClone => {
                self.clone = None;
                // The replica has switched between the two servers. Redis can crash if that happens while it loads a
                // snapshot, and the next case needs the replica.
                self.cluster.servers[REPLICA].kill_9();
                self.cluster.servers[REPLICA].restart();
            }
        }
    }
}

async fn get_page(member: &Member, cookie: &str, path: &str) -> String {
    let path = format!("/ui/clusters/default{path}");
    let response = member.request_with(Method::GET, &path, None, &[("cookie", cookie)]).await.unwrap();
    response.expect(200).as_str().unwrap().to_owned()
}

async fn wait_until_healthy(member: &Member) -> Vec<Value> {
    eventually("four healthy nodes", || async {
        let nodes = member.get(&format!("{CLUSTER}/nodes")).await.expect(200)["items"].as_array().unwrap().clone();
        nodes.iter().all(|node| node["status"]["condition"] == "healthy").then_some(nodes)
    })
    .await
}

/// Waits until `read` returns a text with every phrase. A busy machine can make any single poll time out.
async fn expect_text(what: &str, phrases: &[&str], read: impl AsyncFn() -> String) {
    eventually(&format!("{phrases:?} in {what}"), || async {
        let text = read().await;
        let is_complete = phrases.iter().all(|phrase| text.contains(phrase));
        if !is_complete {
            eprintln!("{what}: {text:.1500}");
        }
        is_complete.then_some(())
    })
    .await;
}

async fn check_case(member: &Member, case: &Case, address: &str) {
    let Case { condition, detail, hint, .. } = *case;
    let cli = |args: &[&str]| String::from_utf8_lossy(&member.cli(args).stdout).into_owned();
    let line_of_node = |text: String, prefix: &str| {
        text.lines().find(|line| line.starts_with(prefix) && line.contains(address)).unwrap_or_default().to_owned()
    };
    let rest = async || member.get(&format!("{CLUSTER}/nodes/{address}")).await.expect(200)["status"].to_string();
    expect_text("REST", &[&format!(r#""condition":"{condition}""#), detail, hint], rest).await;
    assert!(!hint.is_empty() || !rest().await.contains("hint"), "an unknown cause gets no hint");
    expect_text("node list", &[condition], async || line_of_node(cli(&["node", "list"]), "")).await;
    expect_text("node show", &[condition, detail, hint], async || cli(&["node", "show", address])).await;
    expect_text("shard list", &[condition], async || cli(&["shard", "list"])).await;
    expect_text("status", &[&format!("1 {condition}")], async || cli(&["status"])).await;
    let label =
        if condition == "synchronizing" { "warn  replica-lag".to_owned() } else { format!("FAIL  {condition}: ") };
    expect_text("check", &[address], async || line_of_node(cli(&["check"]), &label)).await;
    let metrics = async || member.get("/metrics").await.expect(200).as_str().unwrap().to_owned();
    let metric = async || line_of_node(metrics().await, "slotkeeper_node_condition");
    expect_text("the metrics", &[&format!(r#"condition="{condition}"}} 1"#)], metric).await;
    let badge = format!("{}{}</span>", condition[..1].to_uppercase(), condition[1..].replace('-', " "));
    let cookie = sign_in_to_console(&member.url, &member.token).await.unwrap();
    let node_page = async || get_page(member, &cookie, &format!("/nodes/{address}")).await;
    expect_text("the node page", &[&badge, detail, hint], node_page).await;
    expect_text("the cluster page", &[&badge], async || get_page(member, &cookie, "").await).await;
}

/// Ten viewers on each member cause at most one reading per half second.
async fn check_shared_readings(group: &Group, server: &Server) {
    let path = format!("{CLUSTER}/drift");
    server.query(&["CONFIG", "RESETSTAT"]);
    let started = Instant::now();
    for response in join_all(group.members.iter().cycle().take(30).map(|member| member.get(&path))).await {
        assert_eq!(response.expect(200)["drift"], json!([]));
    }
    let readings_max = 1 + started.elapsed().as_millis() / 500;
    // The leader's polls do not send this command.
    let stats = server.query(&["INFO", "commandstats"]).text();
    let (_, rest) = stats.split_once("acl|whoami:calls=").unwrap();
    let readings: u128 = rest.split(',').next().unwrap().parse().unwrap();
    assert!(readings <= readings_max, "{readings} readings instead of {readings_max}");
}

test_on!(every_condition_is_shown_everywhere: redis7; matrix: redis8, valkey);
async fn every_condition_is_shown_everywhere(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = Servers::start(dir.path(), flavor);
    let mut group = Group::start(dir.path(), [0, 1, 2]).await;
    let follower = (group.leader().await + 1) % 3;
    let member = &group.members[follower];
    let primary = servers.cluster.servers[PRIMARY].address().to_string();
    member.post(&format!("{CLUSTER}/adopt"), json!({"seed": primary})).await.expect(200);
    wait_until_healthy(member).await;
    check_shared_readings(&group, &servers.cluster.servers[PRIMARY]).await;
    for case in &CASES {
        wait_until_healthy(member).await;
        servers.connections = servers.cluster.servers.iter().map(|server| server.connect().unwrap()).collect();
        case.enter.iter().for_each(|step| servers.run(*step));
        check_case(member, case, &servers.cluster.servers[case.node].address().to_string()).await;
        if let Some(clone) = &servers.clone {
            let added = member.cli(&["plan", "create", "--add", &clone.address().to_string()]);
            let error = String::from_utf8_lossy(&added.stderr);
            assert!(error.contains(&format!("it is a duplicate of {primary}")), "{error}");
        }
        case.leave.iter().for_each(|step| servers.run(*step));
    }

    for index in (0..3).filter(|index| *index != follower) {
        group.members[index].kill_9();
    }
    let path = format!("{CLUSTER}/nodes/{primary}?consistency=local");
    let status = &group.members[follower].get(&path).await.expect(200)["status"];
    assert_eq!(*status, json!({"condition": "unknown", "detail": "no leader has replied"}));
    group.members[follower].get(&format!("{CLUSTER}/drift?consistency=local")).await.expect(200);
}
