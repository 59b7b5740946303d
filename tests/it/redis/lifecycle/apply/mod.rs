//! `slotkeeper apply`, and the other commands that work with `--seed`, on real servers.

mod access;
mod adoption;
mod dead_target;
mod file;
mod group;
mod interruptions;
mod layout;
mod maintenance;
mod memory;
mod pace;
mod recovery;
mod refusals;
mod repairs;
mod replace;
mod requests;
mod rivals;
mod retries;
mod roll;
mod saves;
mod settings;
mod surprises;
mod switchover;
mod uneven;

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use slotkeeper_test_support::{Flavor, test_on, until};
use tempfile::TempDir;

use crate::redis::client::Client;
use crate::redis::cluster::Cluster;
use crate::redis::resp::{Access, certificate};
use crate::redis::server::{Options, Server};
use crate::support::harness::BINARY;

const KEYS: usize = 2000;
const PASSWORD: &str = "canary-41";

/// A user with a home directory, and the servers that they work on.
struct User {
    cluster: Cluster,
    home: TempDir,
}

/// A command that is running, with its stdout and stderr in one file.
struct Run {
    child: Child,
    output: PathBuf,
}

/// Returns options with the servers' own default for replica migration, which turns an emptied primary into a replica.
fn options(flavor: Flavor) -> Options {
    let extra_args = ["--cluster-allow-replica-migration", "yes"].map(str::to_owned).to_vec();
    Options { binary: flavor.binary(), durable: false, node_timeout_ms: 5000, extra_args, ..Options::default() }
}

impl User {
    /// Starts a cluster and writes the keys.
    fn with_cluster(primaries: usize, replicas: usize, options: &Options) -> Self {
        let home = tempfile::tempdir().unwrap();
        let user = Self { cluster: Cluster::start(home.path(), primaries, replicas, options), home };
        user.write_keys();
        user
    }

    /// Starts servers that know nothing of each other.
    fn with_empty_servers(count: usize, options: &Options) -> Self {
        let home = tempfile::tempdir().unwrap();
        Self { cluster: Cluster::unformed(home.path(), count, options), home }
    }

    fn address(&self, index: usize) -> String {
        self.cluster.servers[index].address().to_string()
    }

    /// Starts an empty server and returns its address.
    fn add_server(&mut self) -> String {
        let index = self.cluster.add_server();
        self.address(index)
    }

    /// Kills a server, and waits until the servers before it have marked it as failed.
    fn kill_and_wait_for_failure(&mut self, index: usize) {
        self.cluster.servers[index].kill_9();
        let has_marked = |other| self.cluster.view(other).iter().any(|line| line.flags.contains(&"fail".to_owned()));
        until("the others mark it as failed", || (0..index).all(has_marked).then_some(()));
    }

    fn client(&self) -> Client {
        let owners = self.cluster.primaries().into_iter().filter(|(_, line)| !line.slots.is_empty());
        let seeds = owners.map(|(index, _)| self.cluster.servers[index].address());
        Client::new(seeds.collect(), &self.cluster.options.access)
    }

    fn write_keys(&self) {
        let mut client = self.client();
        for number in 0..KEYS {
            let key = format!("key:{number}");
            assert_eq!(client.read(key.as_bytes(), &["SET", &key, &number.to_string()]).text(), "OK");
        }
    }

    /// Asserts that `redis-cli` finds no problem, that every key has its value, and that no other copy is left.
    fn assert_intact(&self) {
        self.cluster.assert_clean();
        let mut client = self.client();
        for number in 0..KEYS {
            let key = format!("key:{number}");
            assert_eq!(client.read(key.as_bytes(), &["GET", &key]).text(), number.to_string());
        }
        let primaries = self.cluster.primaries().into_iter();
        let total: i64 = primaries.map(|(index, _)| self.cluster.servers[index].query(&["DBSIZE"]).number()).sum();
        assert_eq!(total, i64::try_from(KEYS).unwrap());
    }

    /// Returns the slot count and the replica count of each primary that the server at `index` knows, sorted.
    fn layout(&self, index: usize) -> Vec<(usize, usize)> {
        let view = self.cluster.view(index);
        let replicas_of = |id: &String| view.iter().filter(|line| line.primary.as_ref() == Some(id)).count();
        let primaries = view.iter().filter(|line| line.primary.is_none());
        let mut layout: Vec<_> = primaries.map(|line| (line.slots.len(), replicas_of(&line.id))).collect();
        layout.sort_unstable();
        layout
    }

    /// Returns the indexes of the servers that call themselves primaries.
    fn primaries(&self) -> Vec<usize> {
        self.cluster.primaries().into_iter().map(|(index, _)| index).collect()
    }

    /// Asserts that no primary has paused its writes for an election that failed.
    fn assert_no_failed_election(&self) {
        for server in &self.cluster.servers {
            assert!(!server.log_text().contains("Manual failover timed out"), "{}", server.log_text());
        }
    }

    fn state_dir(&self) -> PathBuf {
        self.home.path().join(".local/state/slotkeeper")
    }

    fn read_log(&self, name: &str) -> String {
        let states = std::fs::read_dir(self.state_dir()).unwrap();
        states.filter_map(|state| std::fs::read_to_string(state.unwrap().path().join(name)).ok()).collect()
    }

    fn write_file(&self, text: &str) {
        std::fs::write(self.home.path().join("cluster.toml"), text).unwrap();
    }

    /// Builds a command in the user's environment. `line` has the arguments, separated by spaces.
    fn command_of(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(line.split_whitespace()).current_dir(self.home.path()).stdin(Stdio::null());
        command.env_clear().env("HOME", self.home.path()).env("PATH", std::env::var_os("PATH").unwrap());
        command.envs(self.cluster.options.access.password.iter().map(|password| ("REDISCLI_AUTH", password)));
        command
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.command_of(BINARY, line);
        if self.cluster.options.access.tls {
            command.arg("--tls").arg("--cacert").arg(certificate("ca.pem"));
        }
        command
    }

    fn spawn(&self, command: &mut Command) -> Run {
        let (file, output) = tempfile::NamedTempFile::new_in(self.home.path()).unwrap().keep().unwrap();
        let child = command.stdout(File::try_clone(&file).unwrap()).stderr(file).spawn().unwrap();
        Run { child, output }
    }

    fn start(&self, line: &str) -> Run {
        self.spawn(&mut self.command(line))
    }

    /// Runs slotkeeper without a terminal, asserts its exit code, and returns its output.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        self.start(line).finish(code)
    }

    /// Runs slotkeeper until it is killed with SIGKILL at a failpoint, given as `PLACE:N`.
    #[track_caller]
    fn run_until_killed(&self, line: &str, failpoint: &str) {
        let mut run = self.spawn(self.command(line).env("SLOTKEEPER_FAILPOINT", format!("{failpoint}:die")));
        let status = run.child.wait().unwrap();
        assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(9), "{status}\n{}", run.text());
    }
}

impl Run {
    fn text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.output).unwrap()).into_owned()
    }

    fn wait_for(&self, expected: &str) -> String {
        until(&format!("the output contains {expected:?}"), || {
            let text = self.text();
            if text.contains(expected) { Ok(text) } else { Err(text) }
        })
    }

    fn signal(&self, name: &str) {
        assert!(Command::new("kill").args(["-s", name, &self.child.id().to_string()]).status().unwrap().success());
    }

    #[track_caller]
    fn finish(mut self, code: i32) -> String {
        let status = self.child.wait().unwrap();
        let text = self.text();
        assert_eq!(status.code(), Some(code), "{text}");
        text
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    // Long messages are wrapped.
    let words: Vec<&str> = text.split_whitespace().collect();
    assert!(words.join(" ").contains(expected), "expected {expected:?} in:\n{text}");
}

/// Asserts that a server was reset and has left its cluster.
fn assert_removed(server: &Server) {
    assert_eq!(server.query(&["CLUSTER", "NODES"]).text().lines().count(), 1);
    assert_eq!(server.query(&["DBSIZE"]).number(), 0);
}

/// Returns a failpoint at which an action has moved data and is not finished.
const fn mid_move(flavor: Flavor) -> &'static str {
    if matches!(flavor, Flavor::Redis7) { "after-migrate:40" } else { "after-task:2" }
}

fn create_grow_shrink_and_repair(options: &Options, flavor: Flavor) -> User {
    let mut user = User::with_empty_servers(6, options);
    let nodes: Vec<String> = (0..6).map(|index| user.address(index)).collect();
    user.write_file(&format!("nodes = {nodes:?}\nreplicas = 1\n"));
    assert_contains(&user.run("apply -f cluster.toml --yes --detailed-exitcode", 10), "3 shards and 6 nodes");
    assert_eq!(user.layout(0), [(5461, 1), (5461, 1), (5462, 1)]);
    assert_contains(&user.run("apply -f cluster.toml --detailed-exitcode", 0), "No changes");
    user.write_keys();

    let (primary, replica) = (user.add_server(), user.add_server());
    let grow = format!("apply --seed {} --add {primary} --add {replica},replica-of={primary} --yes", nodes[1]);
    user.run_until_killed(&grow, mid_move(flavor));
    assert_contains(&user.run(&grow, 0), "A rollout is unfinished");
    assert_eq!(user.layout(0), [(4096, 1); 4]);
    user.assert_intact();
    assert_contains(&user.run(&format!("{grow} --detailed-exitcode"), 0), "No changes");

    // The seed itself leaves.
    let output = user.run(&format!("apply --seed {0} --drain-shard {0} --yes", nodes[2]), 0);
    assert!(!output.contains("\nFAIL "), "{output}");
    assert_eq!(user.layout(0), [(5461, 1), (5461, 1), (5462, 1)]);
    user.cluster.servers[2..4].iter().for_each(assert_removed);
    user.assert_intact();

    // A migration stopped halfway, and a slot with keys has lost its owner.
    let (source, target) = (&user.cluster.servers[0], &user.cluster.servers[4]);
    let owned = user.cluster.primaries().swap_remove(0).1.slots;
    let has_keys = |slot: &String| source.query(&["CLUSTER", "COUNTKEYSINSLOT", slot]).number() > 0;
    let open = owned.iter().map(ToString::to_string).find(has_keys).unwrap();
    target.query(&["CLUSTER", "SETSLOT", &open, "IMPORTING", &source.id()]);
    source.query(&["CLUSTER", "SETSLOT", &open, "MIGRATING", &target.id()]);
    let key = source.query(&["CLUSTER", "GETKEYSINSLOT", &open, "1"]).array().remove(0).text();
    let port = target.port.to_string();
    let mut migrate = vec!["MIGRATE", "127.0.0.1", &port, &key, "0", "5000"];
    migrate.extend(options.access.password.iter().flat_map(|password| ["AUTH", password]));
    source.query(&migrate);
    let uncovered = owned.iter().rev().map(ToString::to_string).find(has_keys).unwrap();
    for index in [0, 1, 4, 5, 6, 7] {
        user.cluster.servers[index].query(&["CLUSTER", "DELSLOTS", &uncovered]);
    }
    assert_contains(&user.run(&format!("check --seed {}", nodes[0]), 3), "open-slot");
    user.run(&format!("apply --seed {} --repair --yes --ack unknown-owner --ack stray-keys", nodes[0]), 0);
    user.assert_intact();
    let report = user.run(&format!("check --seed {}", nodes[5]), 0);
    assert_eq!(report.matches(" healthy ").count(), 6, "{report}");
    user
}

async fn one_command_each_changes_a_plain_cluster(flavor: Flavor) {
    create_grow_shrink_and_repair(&options(flavor), flavor);
}
test_on!(one_command_each_changes_a_plain_cluster: valkey; matrix: redis7, redis8);

async fn one_command_each_changes_a_cluster_with_a_password_and_tls(flavor: Flavor) {
    let access = Access { user: None, password: Some(PASSWORD.to_owned()), tls: true };
    let user = create_grow_shrink_and_repair(&Options { access, ..options(flavor) }, flavor);
    let search = user.command_of("grep", &format!("-r -l {PASSWORD}")).arg(user.state_dir()).output().unwrap();
    assert_eq!(search.status.code(), Some(1), "the password is in the state: {search:?}");
    let [log, debug_log] = ["slotkeeper.log", "debug.log"].map(|name| user.read_log(name));
    assert!(log.contains("CLUSTER RESET HARD") && !log.contains("CLUSTER SETSLOT"), "{log}");
    assert!(debug_log.contains("CLUSTER SETSLOT") && debug_log.contains("MIGRATE"));
    assert!(!debug_log.contains("key:") && !debug_log.contains("CLUSTER NODES\""));

    let check = format!("check --seed {}", user.address(0));
    assert_contains(&user.spawn(user.command(&check).env_remove("REDISCLI_AUTH")).finish(4), "set REDISCLI_AUTH");
    user.spawn(user.command(&check).env("REDISCLI_AUTH", "wrong").args(["-a", PASSWORD])).finish(0);
    assert_contains(&user.spawn(&mut user.command_of(BINARY, &check)).finish(6), "requires TLS: pass --tls");
    assert_contains(&user.spawn(&mut user.command_of(BINARY, &format!("{check} --tls"))).finish(6), "pass --cacert");
    user.spawn(&mut user.command_of(BINARY, &format!("{check} --tls --insecure"))).finish(0);
    user.run(&format!("{check} --sni elsewhere"), 6);
}
test_on!(one_command_each_changes_a_cluster_with_a_password_and_tls: redis7, valkey; matrix: redis8);

async fn removed_server_keeps_no_keys_on_disk(flavor: Flavor) {
    for durable in [true, false] {
        let mut user = User::with_cluster(4, 0, &Options { durable, ..options(flavor) });
        let apply = format!("apply --seed {} --yes", user.address(0));
        let replica = user.add_server();
        user.run(&format!("{apply} --add {replica},replica-of={}", user.address(1)), 0);
        user.run(&format!("{apply} --drain {} {replica}", user.address(3)), 0);
        for server in &mut user.cluster.servers[3..] {
            server.kill_9();
            server.restart();
            assert_removed(server);
        }
        user.assert_intact();
    }
}
test_on!(removed_server_keeps_no_keys_on_disk: redis7, valkey; matrix: redis8);

#[test]
fn replicas_of_two_nodes_of_one_shard_join_that_shard() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let (primary, replica) = (user.address(0), user.address(3).replace("127.0.0.1", "localhost"));
    let add = format!("{},replica-of={primary} {},replica-of={replica}", user.add_server(), user.add_server());
    user.run(&format!("apply --seed {primary} --add {add} --yes"), 0);
    assert_eq!(user.layout(0), [(5461, 1), (5461, 1), (5462, 3)]);
}
