//! From `apply` to a controller group: `init` and `cluster adopt`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use serde_json::{Value, json};
use slotkeeper_test_support::{eventually, free_port};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::e2e::cli_json;
use crate::e2e::formats::{erase_format, read_files};
use crate::redis::lifecycle::controller;
use crate::support::harness::Member;

/// Starts the member of `host` from the files of `init`, with its directory in place of those of the package.
fn start_member(group: &Path, host: &str) -> Member {
    let dir = group.join("hosts").join(host);
    let text = std::fs::read_to_string(dir.join("slotkeeper.toml")).unwrap();
    let text = text.replace("/etc/slotkeeper", dir.to_str().unwrap());
    let config = dir.join("local.toml");
    std::fs::write(&config, text.replace("/var/lib/slotkeeper", dir.join("data").to_str().unwrap())).unwrap();
    let args = ["serve", "--config", config.to_str().unwrap()].map(str::to_owned).to_vec();
    let mut member = Member::spawn(args, Vec::new(), dir.join("log"), format!("http://{host}:7373"));
    member.use_tls(dir.join("tls/ca.pem"));
    member
}

/// Returns the weight and the zone of each server of `user` in the cluster `name`.
fn read_placement(user: &User, member: &Member, name: &str) -> Value {
    let topology = cli_json(member, &["topology", "show", "--cluster", name]);
    let shards = topology["shards"].as_array().unwrap().iter();
    let by_id: BTreeMap<_, _> = shards
        .map(|shard| (shard["primary"]["id"].as_str().unwrap(), json!([shard["weight"], shard["primary"]["zone"]])))
        .collect();
    user.cluster.servers.iter().map(|server| by_id[server.id().as_str()].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_init_lead_to_a_reviewed_plan() {
    let access = Access { password: Some("of-the-default-user".to_owned()), ..Access::default() };
    let extra_args = format!("--user mover on >{PASSWORD} ~* &* +@all").split(' ').map(str::to_owned).collect();
    let user = User::with_cluster(3, 0, &Options { access, extra_args, ..options(Flavor::Redis7) });
    // The ports are fixed, so a reserved port number makes each address unique.
    let hosts = [(); 3].map(|()| free_port().to_be_bytes()).map(|[high, low]| format!("127.73.{high}.{low}"));
    std::fs::write(user.home.path().join("password"), PASSWORD).unwrap();
    let redis = "--redis-network 127.0.0.0/8 --redis-user mover --redis-password-file password";
    let init = format!("init --dir group --host {} {redis}", hosts.join(","));
    user.run(&init, 0);
    let group = user.home.path().join("group");
    let read_secrets = || ["admin.token", "tls/ca.key"].map(|name| std::fs::read(group.join(name)).unwrap());
    let secrets = read_secrets();
    assert_contains(&user.run(&init, 2), "already exists");
    assert_eq!(read_secrets(), secrets);
    assert!(hosts.iter().all(|host| !group.join("hosts").join(host).join("tls/ca.key").exists()));

    let members = hosts.each_ref().map(|host| start_member(&group, host));
    let client = "--client-config group/client.toml";
    eventually("the group accepts the token", || async {
        user.command(&format!("token list {client}")).output().unwrap().status.success()
    })
    .await;
    user.run(&format!("cluster adopt prod --seed {} {client}", user.address(0)), 0);
    let token = user.command(&format!("token create bob --role approver {client}")).output().unwrap().stdout;
    let create = format!("plan create --weight {}=2 -o json {client}", user.address(0));
    let created: Value = serde_json::from_slice(&user.command(&create).output().unwrap().stdout).unwrap();
    let [id, digest] = ["id", "digest"].map(|field| created["plan"][field].as_str().unwrap());
    let mut approve = user.command(&format!("plan approve {id} --digest {digest} {client}"));
    approve.env("SLOTKEEPER_TOKEN", String::from_utf8(token).unwrap().trim());
    assert_contains(&user.spawn(&mut approve).finish(0), "is approved");

    // A renewal keeps the CA.
    let read_certificate = || std::fs::read(group.join("tls/server.pem")).unwrap();
    let certificate = read_certificate();
    user.run(&format!("init --certs-only --dir group --host {}", hosts.join(",")), 0);
    assert_eq!(read_secrets(), secrets);
    assert_ne!(read_certificate(), certificate);
    drop(members);
}

#[tokio::test(flavor = "multi_thread")]
async fn adoption_keeps_the_weights_and_zones_of_the_state_or_the_file() {
    let user = User::with_empty_servers(3, &options(Flavor::Redis7));
    let [a, b, c] = [0, 1, 2].map(|index| user.address(index));
    let shards = |weights: [u32; 3]| {
        let tables = [&a, &b, &c].into_iter().zip(weights);
        tables.map(|(node, weight)| format!("[[shard]]\nnodes = ['{node}']\nweight = {weight}\n")).collect::<Vec<_>>()
    };
    user.write_file(&format!("{}[zones]\neast = ['{a}', '{b}']\nwest = ['{c}']", shards([1, 2, 3]).concat()));
    user.run("apply -f cluster.toml --yes", 0);
    let member = controller(user.home.path(), "").await;
    let adopt =
        |rest: &str, code| user.run(&format!("cluster adopt {rest} --seed {a} --endpoint {}", member.url), code);

    assert_contains(&adopt("state", 0), "kept the weights of 3 shards and the zones of 3 nodes");
    assert_eq!(read_placement(&user, &member, "state"), json!([[1, "east"], [2, "east"], [3, "west"]]));
    assert_contains(&adopt("state", 3), "already has 3 shards");
    assert_eq!(read_placement(&user, &member, "state")[1], json!([2, "east"]));

    user.write_file(&format!("{}[zones]\nnorth = ['{a}', '{b}']", shards([5, 1, 7])[..2].concat()));
    std::fs::write(user.home.path().join("zones.csv"), format!("{b},south")).unwrap();
    adopt("mixed -f cluster.toml --zones zones.csv", 0);
    assert_eq!(read_placement(&user, &member, "mixed"), json!([[5, "north"], [1, "south"], [3, "west"]]));

    user.run_until_killed(&format!("apply --seed {a} --drain {c} --yes"), "before-import:1");
    assert_contains(&adopt("busy", 3), "has an unfinished rollout");
    assert_eq!(member.get("/v1/clusters/busy").await.status, 404);
}

/// Forwards connections to `address`, but withholds the request with the number `last` and all later ones. Returns its
/// URL, and a flag that is set once a request is withheld.
async fn start_proxy(address: String, last: usize) -> (String, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let is_withholding = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_withholding);
    let requests = Arc::new(AtomicUsize::new(0));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_member, mut to_member) = TcpStream::connect(&address).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_member, &mut to_client).await });
            let (flag, requests) = (Arc::clone(&flag), Arc::clone(&requests));
            tokio::spawn(async move {
                let mut buffer = vec![0; 65536];
                while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                    let begins = String::from_utf8_lossy(&buffer[..length]).matches(" HTTP/1.1\r\n").count();
                    if requests.fetch_add(begins, Ordering::SeqCst) + begins >= last {
                        flag.store(true, Ordering::SeqCst);
                    } else {
                        to_member.write_all(&buffer[..length]).await.unwrap();
                    }
                }
            });
        }
    });
    (url, is_withholding)
}

#[tokio::test(flavor = "multi_thread")]
async fn adoption_that_is_killed_before_any_request_can_be_repeated() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let [a, b, c] = [0, 1, 2].map(|index| user.address(index));
    user.write_file(&format!(
        "shard = [{{nodes = ['{a}'], weight = 2}}, {{nodes = ['{b}']}}, {{nodes = ['{c}']}}]\n[zones]\neast = ['{b}']"
    ));
    let member = controller(user.home.path(), "").await;
    for last in 1.. {
        let name = format!("killed-{last}");
        let adopt = format!("cluster adopt {name} --seed {a} -f cluster.toml --timeout 10m --endpoint");
        let (proxy, is_withholding) = start_proxy(member.url.replace("http://", ""), last).await;
        let mut run = user.spawn(&mut user.command(&format!("{adopt} {proxy}")));
        let was_killed = until("the command ends or waits for a reply", || {
            let has_ended = run.child.try_wait().unwrap().is_some();
            (has_ended || is_withholding.load(Ordering::SeqCst)).then_some(!has_ended)
        });
        if was_killed {
            run.child.kill().unwrap();
            let cluster = member.get(&format!("/v1/clusters/{name}")).await;
            let is_imported = cluster.status == 200 && cluster.body["nodes"] != 0;
            user.run(&format!("{adopt} {}", member.url), if is_imported { 3 } else { 0 });
        }
        assert_eq!(read_placement(&user, &member, &name), json!([[2, null], [1, "east"], [1, null]]), "{name}");
        if !was_killed {
            assert!(last > 4, "the command looks for the cluster, creates it, and imports it after a dry run");
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_adoption_keeps_the_cluster_that_another_run_has_imported() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    let adopt = format!("cluster adopt prod --endpoint {} --seed", member.url);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let failing = user.spawn(&mut user.command(&format!("{adopt} {}", silent.local_addr().unwrap())));
    let connection = silent.accept().await.unwrap();
    // The first run has created the cluster. It learns of its failure only after the second run.
    let pid = rustix::process::Pid::from_child(&failing.child);
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    user.run(&format!("{adopt} {}", user.address(0)), 0);
    drop((silent, connection));
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    assert_contains(&failing.finish(6), "node-unreachable");
    assert_eq!(member.get("/v1/clusters/prod").await.expect(200)["nodes"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn import_refuses_two_weights_for_one_shard() {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    let [primary, replica] = ["a", "b"].map(|digit| digit.repeat(40));
    let text = format!(
        "{primary} 10.0.0.1:6379@16379 myself,master - 0 0 1 connected 0-16383\n\
         {replica} 10.0.0.2:6379@16379 slave {primary} 0 0 1 connected\n"
    );
    let import = async |weights: Value| {
        member.post("/v1/clusters/default/adopt", json!({"nodes_text": text, "weights": weights})).await
    };
    let refused = import(json!({&primary: 2, "10.0.0.2:6379": 3})).await.expect(422);
    assert_contains(&refused.to_string(), "are in one shard, but have different weights");
    let imported = import(json!({"10.0.0.2:6379": 3, "10.0.0.9:6379": 1})).await.expect(200);
    assert_contains(&imported["notes"].to_string(), "weights specified for unknown nodes: 10.0.0.9:6379");
    assert_eq!(member.get(&format!("/v1/clusters/default/shards/{primary}")).await.expect(200)["weight"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_another_format_is_refused_untouched() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let flags = format!("--seed {} --state-dir states", user.address(0));
    let apply = format!("apply {flags} --drain {} --yes", user.address(2));
    user.run_until_killed(&apply, "before-import:1");
    let state = std::fs::read_dir(user.home.path().join("states")).unwrap().next().unwrap().unwrap().path();
    let store = state.join("store");
    erase_format(&store);
    let before = read_files(&store);
    let member = controller(user.home.path(), "").await;
    let adopt = format!("cluster adopt prod {flags} --endpoint {}", member.url);
    for command in [&apply, &adopt] {
        assert_contains(&user.run(command, 3), "`cluster export`");
        assert!(read_files(&store) == before, "{command} changed the state");
    }
    std::fs::remove_dir_all(state).unwrap();
    user.run(&adopt, 0);
}
