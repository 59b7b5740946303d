//! Requests beside the leftovers of earlier ones, on a cache cluster with automatic approval.

use futures::future::join_all;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{cli_json, find_shard};
use crate::support::harness::Member;

const NODES: &str = "/v1/clusters/default/nodes";
const PLANS: &str = "/v1/clusters/default/plans";

struct Fleet {
    member: Member,
    dir: TempDir,
}

impl Fleet {
    /// Starts with shards on the ports 1 and 2.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fleet = Self { member: Member::dev(dir.path()), dir };
        fleet.member.ready().await;
        fleet.run("cluster set --auto-approve-max-slots 16384 --overlap 0s --probe off", 0);
        fleet.run("cluster set --slots-per-second 100000 --slots-per-move 1024", 0);
        fleet.run("apply --add 127.0.0.1:1 127.0.0.1:2 --yes", 0);
        fleet
    }

    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let output = self.member.cli(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Proposes a plan and returns its ID.
    fn propose(&self, options: &str) -> String {
        let response: Value = serde_json::from_str(&self.run(&format!("plan create {options} -o json"), 0)).unwrap();
        response["plan"]["id"].as_str().unwrap().to_owned()
    }

    fn roll_out(&self, options: &str) -> String {
        let id = self.propose(options);
        self.run(&format!("plan start {id} --yes --watch"), 0);
        id
    }

    fn count_slots(&self, address: &str) -> Value {
        let node = cli_json(&self.member, &["node", "show", address]);
        find_shard(&self.member, node["shard"].as_str().unwrap())["slots"].take()
    }

    fn assert_export_changes_nothing(&self) {
        self.preview_export(0);
    }

    fn preview_export(&self, exit: i32) -> Value {
        let file = self.dir.path().join("cluster.toml");
        std::fs::write(&file, self.run("cluster export", 0)).unwrap();
        let command = format!("apply -f {} --dry-run --detailed-exitcode -o json", file.display());
        serde_json::from_str(&self.run(&command, exit)).unwrap()
    }
}

#[tokio::test]
async fn unrelated_request_leaves_a_half_drained_shard() {
    let fleet = Fleet::start().await;
    // Without --keep, the request would be done although the node could not leave.
    fleet.run("plan create --drain 127.0.0.1:1 --max-moves 192", 3);
    fleet.roll_out("--drain 127.0.0.1:1 --max-moves 192 --keep");
    fleet.run("apply --add 127.0.0.1:2 --yes --detailed-exitcode", 0);
    fleet.roll_out("--add 127.0.0.1:3,replica-of=127.0.0.1:2");
    assert_eq!(fleet.count_slots("127.0.0.1:1"), 8000);
    fleet.roll_out("--drain 127.0.0.1:1 --keep");
    assert_eq!(fleet.count_slots("127.0.0.1:1"), 0);
    fleet.assert_export_changes_nothing();
}

#[tokio::test]
async fn export_leaves_out_a_drained_replica_that_is_kept() {
    let fleet = Fleet::start().await;
    fleet.roll_out("--add 127.0.0.1:3,replica-of=127.0.0.1:2");
    fleet.run("apply --drain 127.0.0.1:3 --keep --yes --detailed-exitcode", 10);
    fleet.assert_export_changes_nothing();
}

#[tokio::test]
async fn unrelated_request_leaves_a_reverted_shard_empty() {
    let fleet = Fleet::start().await;
    let added = fleet.roll_out("--add 127.0.0.1:3");
    fleet.roll_out(&format!("--revert {added}"));
    fleet.run("apply --add 127.0.0.1:2 --yes --detailed-exitcode", 0);
    // The file keeps the shard empty by giving it the weight 0.
    let preview = fleet.preview_export(10);
    assert_eq!((&preview["plan"], preview["changes"].as_array().unwrap().len()), (&Value::Null, 1));
    fleet.run("apply --add 127.0.0.1:3 --yes --detailed-exitcode", 10);
}

#[tokio::test]
async fn revert_is_refused_unless_all_slots_return() {
    let fleet = Fleet::start().await;
    let first = fleet.roll_out("--add 127.0.0.1:3");
    let second = fleet.roll_out("--add 127.0.0.1:4");
    let revert = format!("plan create --revert {first}");
    fleet.run(&revert, 3);
    fleet.roll_out(&format!("--revert {second}"));
    fleet.roll_out(&format!("--revert {first}"));
    assert_eq!([fleet.count_slots("127.0.0.1:1"), fleet.count_slots("127.0.0.1:2")], [8192, 8192]);
    fleet.run(&revert, 0);
}

#[tokio::test]
async fn change_without_a_plan_is_shown_and_confirmed() {
    let fleet = Fleet::start().await;
    fleet.roll_out("--add 127.0.0.1:3,replica-of=127.0.0.1:2");
    let drain = fleet.propose("--drain-shard 127.0.0.1:2");
    assert!(fleet.run("apply --add 127.0.0.1:2", 0).contains(&format!("your plan {drain} stays open")));
    fleet.run("node undrain 127.0.0.1:2", 3);
    fleet.run("apply --drain 127.0.0.1:3 --dry-run --detailed-exitcode", 10);
    fleet.run("apply --drain 127.0.0.1:3", 8);
    fleet.run("node show 127.0.0.1:3", 0);
    for code in [10, 0] {
        fleet.run("apply --drain 127.0.0.1:3 --yes --detailed-exitcode", code);
    }
    fleet.run("node show 127.0.0.1:3", 5);
}

#[tokio::test]
async fn concurrent_additions_all_succeed() {
    let Fleet { member, dir: _dir } = Fleet::start().await;
    for (ports, start) in [([3, 4, 5, 6], false), ([7; 4], true)] {
        let calls = ports.map(|port| member.post(NODES, json!({"host": "127.0.0.1", "port": port, "start": start})));
        for response in join_all(calls).await {
            assert!(response.status.is_success(), "{}", response.body);
        }
    }
    assert_eq!(member.get(NODES).await.expect(200)["items"].as_array().unwrap().len(), 3);
    let plans = cli_json(&member, &["plan", "list", "--state", "approved"]);
    assert_eq!(plans.as_array().unwrap().len(), 4, "{plans}");
}

#[tokio::test]
async fn repeating_an_aborted_addition_plans_the_rest() {
    let fleet = Fleet::start().await;
    let id = fleet.propose("--add 127.0.0.1:3 --slots-per-second 16 --slots-per-move 16");
    fleet.run(&format!("plan start {id} --yes"), 0);
    slotkeeper_test_support::eventually("a slot moves", || async {
        (fleet.count_slots("127.0.0.1:3") != 0).then_some(())
    })
    .await;
    fleet.run("rollout abort --yes", 0);
    fleet.run(&format!("rollout watch {id}"), 7);
    fleet.roll_out("--add 127.0.0.1:3");
    assert_eq!(fleet.count_slots("127.0.0.1:3"), 5461);
}

#[tokio::test]
async fn second_name_of_a_server_adds_no_node() {
    let fleet = Fleet::start().await;
    fleet.run("apply --add localhost:2 --yes --detailed-exitcode", 0);
    fleet.run("apply --add localhost:3 --yes", 0);
    for add in ["localhost:1", "127.0.0.1:3"] {
        let response = fleet.member.post(PLANS, json!({"add": [add]})).await.expect(200);
        assert!(response["plan"].is_null(), "{add}: {response}");
    }
    fleet.member.post(PLANS, json!({"add": ["localhost:4", "127.0.0.1:4"]})).await.expect(409);
    fleet.run("node set 127.0.0.1:1 --host localhost --port 2", 3);
    fleet.run("node set 127.0.0.1:1 --host localhost", 0);
    assert_eq!(fleet.member.get(NODES).await.expect(200)["items"].as_array().unwrap().len(), 3);
}

#[tokio::test]
async fn servers_without_a_probe_result_are_no_success() {
    let fleet = Fleet::start().await;
    fleet.run("cluster set --probe tcp --probe-interval 500ms", 0);
    fleet.run("apply --add 127.0.0.1:2 --yes", 3);
}
