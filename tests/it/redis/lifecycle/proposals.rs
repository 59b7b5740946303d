//! Proposing, previewing and rejecting a plan only read from the servers.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::json;
use slotkeeper_test_support::{Flavor, test_on};

use super::{CLUSTER, Fixture, controller};
use crate::e2e::cli_json;
use crate::redis::cluster::Cluster;
use crate::redis::resp::Reply;
use crate::redis::server::{Options, Server};

/// The commands that change no key, setting or cluster state, according to the Redis command reference.
const READS: &str = "acl|dryrun acl|getuser acl|list acl|users acl|whoami client|list client|setinfo \
    client|setname cluster|countkeysinslot cluster|getkeysinslot cluster|getslotmigrations cluster|help cluster|info \
    cluster|myid cluster|nodes cluster|slot-stats command|info command|list config|get config|resetstat \
    function|dump function|list hello info memory|usage monitor ping replconf script|exists select";
/// The controller asks whether a server accepts writes with these commands. One has no key, and the other no effect.
/// The third only lists tasks, but the statistics count it together with the subcommands that start one.
const PROBES: [&str; 3] = [
    r#""migrate" "127.0.0.1" "0" "" "0" "1" "keys""#,
    r##""eval" "#!lua flags=allow-oom\nreturn 0" "0""##,
    r#""cluster" "migration" "status" "all""#,
];
/// The start of the script that counts stray keys. `MONITOR` lists the commands of a script too.
const COUNT_SCRIPT: &str = r#""eval" "local function read(section, pattern) "#;
/// Marks the end of a recording.
const LAST_COMMAND: &str = r#""ping" "last""#;

/// Records the commands that a server executes.
pub(super) struct Recorder<'a> {
    server: &'a Server,
    monitor: TcpStream,
}

impl<'a> Recorder<'a> {
    pub(super) fn start(server: &'a Server) -> Self {
        server.query(&["CONFIG", "RESETSTAT"]);
        let mut monitor = TcpStream::connect(server.address()).unwrap();
        monitor.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        monitor.write_all(b"MONITOR\r\n").unwrap();
        monitor.read_exact(&mut [0; b"+OK\r\n".len()]).unwrap();
        Self { server, monitor }
    }

    /// Returns the commands that are neither reads nor probes. `MONITOR` leaves out administrative commands such as
    /// `CLUSTER MEET`, so the command statistics are read too.
    pub(super) fn finish(mut self) -> Vec<String> {
        let statistics = self.server.query(&["INFO", "commandstats"]).text();
        self.server.query(&["PING", "last"]);
        let mut text = String::new();
        while !text.contains(LAST_COMMAND) {
            let mut buffer = [0; 4096];
            let length = self.monitor.read(&mut buffer).unwrap();
            assert!(length > 0, "{} closed the connection", self.server.address());
            text += &String::from_utf8_lossy(&buffer[..length]).to_lowercase();
        }
        // The last read can end in the middle of a later command.
        text.truncate(text.find(LAST_COMMAND).unwrap() + LAST_COMMAND.len());
        assert!(text.contains(r#""cluster" "nodes""#), "the controller did not query {}", self.server.address());
        let is_read = |name: &str| READS.split_whitespace().any(|read| read == name);
        let monitored = text.lines().filter_map(|line| Some(line.split_once("] ")?.1)).filter(|command| {
            let words: Vec<&str> = command.split(' ').take(2).map(|word| word.trim_matches('"')).collect();
            !is_read(words[0])
                && !is_read(&words.join("|"))
                && !PROBES.contains(command)
                && !command.starts_with(COUNT_SCRIPT)
        });
        let counted = statistics.lines().filter_map(|line| Some(line.strip_prefix("cmdstat_")?.split_once(':')?.0));
        let counted = counted.filter(|name| !is_read(name) && !["migrate", "eval", "cluster|migration"].contains(name));
        let tasks = self.server.call(&["CLUSTER", "MIGRATION", "STATUS", "ALL"]).unwrap();
        assert!(!matches!(&tasks, Reply::Array(tasks) if !tasks.is_empty()), "{tasks:?}");
        monitored.chain(counted).map(str::to_owned).collect()
    }
}

async fn proposals_send_no_command_that_changes_a_server(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { binary: flavor.binary(), ..Options::default() };
    let cluster = Cluster::start(dir.path(), 3, 1, &options);
    let fixture = Fixture { member: controller(dir.path(), "").await, cluster };
    fixture.import(0).await;
    let (member, servers) = (&fixture.member, &fixture.cluster.servers);
    servers[0].query(&["SET", "{06S}", "value"]);
    let new = [(); 3].map(|()| Server::start(dir.path(), &options));
    let [primary, its_replica, replica] = [0, 1, 2].map(|index| new[index].address().to_string());
    let topology = fixture.topology().await;
    let recorders: Vec<Recorder<'_>> = servers.iter().chain(&new).map(Recorder::start).collect();

    let add = json!({"add": [{"host": "127.0.0.1", "port": new[0].port}]});
    member.post(&format!("{CLUSTER}/plans?dry_run=true"), add).await.expect(200);
    member.cli_ok(&["plan", "create", "--add", &format!("{replica},replica-of={}", servers[1].id())]);
    let add = json!([primary, {"address": its_replica, "replica_of": primary}]);
    let plan = &fixture.propose(json!({"add": add, "drain": [servers[2].id()]})).await;
    assert!(plan["checks"].as_array().unwrap().iter().all(|check| check["level"] != "fail"), "{plan}");
    let addresses = fixture.topology().await.to_string();
    assert!(new.iter().all(|server| !addresses.contains(&server.id())), "clients see no server that has not joined");
    fixture.wait_for_drift(&[]).await;
    fixture.approve(plan).await;
    member.cli_ok(&["plan", "withdraw", plan["id"].as_str().unwrap()]);
    for command in [&["node", "remove", &servers[3].id(), "--yes"][..], &["plan", "create", "--add", &primary]] {
        let plan = cli_json(member, command)["plan"]["id"].clone();
        member.cli_ok(&["plan", "reject", plan.as_str().unwrap()]);
    }
    let changes: Vec<String> = recorders.into_iter().flat_map(Recorder::finish).collect();
    assert_eq!(changes, Vec::<String>::new());
    assert_eq!(fixture.topology().await["shards"], topology["shards"]);

    // The same recorder sees what an approved plan does.
    let recorder = Recorder::start(&new[2]);
    fixture.apply(&["plan", "create", "--add", &format!("{replica},replica-of={}", servers[1].id())]).await;
    assert!(recorder.finish().contains(&"cluster|replicate".to_owned()));
}
test_on!(proposals_send_no_command_that_changes_a_server: redis7, redis8; matrix: valkey);
