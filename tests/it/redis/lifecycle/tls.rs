//! Import, observation and migration (`MIGRATE ... AUTH2`) on servers that require TLS and an ACL user.

use serde_json::{Value, json};

use super::{CLUSTER, Fixture, controller};
use crate::redis::cluster::Cluster;
use crate::redis::resp::{Access, certificate};
use crate::redis::server::Options;

const KEYS: i64 = 200;

#[tokio::test(flavor = "multi_thread")]
async fn import_and_migration_work_with_tls_and_acl_user() {
    let dir = tempfile::tempdir().unwrap();
    let access = Access { user: Some("mover".to_owned()), password: Some("canary-9".to_owned()), tls: true };
    // With the default user disabled, `MIGRATE` must authenticate too.
    let extra_args = "--user mover on >canary-9 ~* &* +@all --user default off";
    let extra_args = extra_args.split(' ').map(str::to_owned).collect();
    let options = Options { access, durable: false, extra_args, ..Options::default() };
    let cluster = Cluster::start(dir.path(), 3, 0, &options);
    for number in 0..KEYS {
        // Slot 0, which the first server owns.
        cluster.servers[0].query(&["SET", &format!("{{06S}}:{number}"), "kept"]);
    }
    let file = dir.path().join("password");
    std::fs::write(&file, "canary-9\n").unwrap();
    std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let credentials = format!("username = \"mover\"\npassword_file = {:?}\n", file.display());
    let seed = json!({"seed": cluster.servers[1].address().to_string()});

    let unencrypted = controller(dir.path(), &format!("[redis]\n{credentials}")).await;
    let refused = unencrypted.post(&format!("{CLUSTER}/adopt"), seed.clone()).await.expect(409);
    assert_eq!(refused["code"], "node-unreachable", "{refused}");
    assert!(refused["detail"].as_str().unwrap().contains("the server requires TLS: set tls in [redis]"), "{refused}");
    let import = ["cluster", "adopt", "--seed", seed["seed"].as_str().unwrap()];
    assert_eq!(unencrypted.cli(&import).status.code(), Some(6), "the seed cannot be reached");
    drop(unencrypted);

    let ca = certificate("ca.pem");
    // Configure the credentials and TLS for this network only.
    let scoped_access = format!(
        "[[redis.access]]\nservers = [\"127.0.0.0/8\"]\n{credentials}[redis.access.tls]\nca = {:?}\n",
        ca.display()
    );
    let member = controller(dir.path(), &format!("[redis]\nobserve_interval = '1s'\n{scoped_access}")).await;
    let mut fixture = Fixture { member, cluster };
    fixture.import(1).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
    let added = fixture.cluster.add_server();
    let address = fixture.cluster.servers[added].address().to_string();
    let drained = fixture.cluster.servers[0].id();
    let plan =
        fixture.propose(json!({"add": [address], "drain": [drained], "keep": true, "reason": "decommission"})).await;
    assert_eq!(super::check(&plan, "acl-permissions")["level"], "ok", "{plan}");
    fixture.execute(&plan).await;
    fixture.cluster.assert_clean();
    let key_counts: Vec<i64> =
        fixture.cluster.servers.iter().map(|server| server.query(&["DBSIZE"]).number()).collect();
    assert_eq!((key_counts[0], key_counts.iter().sum::<i64>()), (0, KEYS), "{key_counts:?}");
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
    fixture.apply(&["node", "remove", &drained, "--reason", "decommission the host", "--yes"]).await;
    let (mut audit_log, mut after) = (String::new(), 0);
    loop {
        let page = fixture.member.get(&format!("/v1/audit?after={after}&limit=100")).await.expect(200);
        let Some(last) = page["items"].as_array().unwrap().last() else { break };
        after = last["seq"].as_u64().unwrap();
        audit_log += &page.to_string();
    }
    assert!(
        audit_log.contains("left the cluster") && audit_log.contains("decommission the host"),
        "{}",
        audit_log.len()
    );
    assert!(!(audit_log + &fixture.member.log_text()).contains("canary-9"));
}
