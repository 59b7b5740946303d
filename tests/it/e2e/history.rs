//! The moves of a slot, and the words in which a plain table is shown.

use super::*;

const NODES: [&str; 4] = ["10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000", "node-2:9000"];
/// Redis gives this key the slot 12739.
const KEY: &str = "123456789";

async fn start_table(dir: &std::path::Path) -> Member {
    let member = Member::dev_with(dir, &["--driver", "none"]);
    member.ready().await;
    configure(&member, json!({"policy": {"approvals": 0}})).await;
    run(&member, json!({"add": [NODES[0]]})).await;
    member
}

async fn run(member: &Member, mut request: Value) -> Value {
    request["start"] = json!(true);
    let plan = propose(member, request).await;
    assert_eq!(plan["state"], "done", "{plan}");
    plan
}

async fn list_moves(member: &Member) -> Vec<Value> {
    let explained = member.get(&format!("{CLUSTER}/explain?key={KEY}")).await.expect(200);
    assert_eq!(explained["slot"], 12739);
    explained["moves"].as_array().unwrap().clone()
}

fn summarize(moves: &[Value]) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    moves.iter().map(|entry| ["cause", "from", "to"].map(|field| text(&entry[field])).join(" ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn moves_outlast_their_plans_and_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = start_table(dir.path()).await;
    let [a, b, c, _] = NODES;
    let drain = run(&member, json!({"add": [b], "drain": [a], "reason": "retire node-1"})).await;
    run(&member, json!({"add": [c], "move_slots": {"ranges": [[12739, 12739]], "to": c}})).await;
    run(&member, json!({"drain": [c], "lost": true})).await;
    member.cli_ok(&["node", "set", b, "--port", "9001"]);
    // These plans leave the slot alone, and push the others out of the cluster's last 100.
    run(&member, json!({"add": [a], "move_slots": {"ranges": [[0, 0]], "to": a}})).await;
    for slot in 1..=100 {
        run(&member, json!({"move_slots": {"ranges": [[slot, slot]], "to": a}})).await;
    }
    member.get(&format!("{CLUSTER}/plans/{}", drain["id"].as_str().unwrap())).await.expect(404);
    member.kill_9();
    member.start();
    member.ready().await;

    let moves = list_moves(&member).await;
    let expected = [
        format!("readdress {b} 10.0.0.2:9001"),
        format!("failover {c} {b}"),
        format!("move {b} {c}"),
        format!("drain {a} {b}"),
        format!("assignment - {a}"),
    ];
    assert_eq!(summarize(&moves), expected);
    assert_eq!([&moves[3]["plan"], &moves[3]["author"]], [&drain["id"], &drain["author"]]);
    assert_eq!(cli_json(&member, &["slot", "show", "12739"])["moves"], json!(moves));
    let text = member.cli_ok(&["slot", "show", "--as-key", KEY]);
    assert!(text.starts_with("key \"123456789\" is in slot 12739\nslot 12739 is on 10.0.0.2:9001\n"), "{text}");
    assert!(text.contains(&format!("drain  {a} -> {b}\n")) && text.contains("reason: retire node-1\n"), "{text}");
    assert_eq!(member.cli(&["slot", "show", KEY]).status.code(), Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn move_names_its_approver_and_belongs_to_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_table(dir.path()).await;
    configure(&member, json!({"policy": {"approvals": 1, "author_may_approve": true}})).await;
    let plan = propose(&member, json!({"add": [NODES[1]], "drain": [NODES[0]]})).await;
    assert_eq!(list_moves(&member).await.len(), 1);
    // A newer plan that leaves the slot alone does not hide the one that moves it.
    let other = propose(&member, json!({"add": [NODES[2]], "move_slots": {"ranges": [[1, 1]], "to": NODES[2]}})).await;
    assert_eq!(cli_json(&member, &["slot", "show", "12739"])["plan"], plan["id"]);
    member.cli_ok(&["plan", "withdraw", other["id"].as_str().unwrap()]);
    approve_and_start(&member, &member, &plan).await;
    let moves = list_moves(&member).await;
    assert_eq!([&moves[0]["approvers"], &moves[1]["approvers"]], [&json!([plan["author"]]), &json!([])]);

    let refusal = member.post(&format!("{CLUSTER}/plans"), json!({"revert": plan["id"]})).await.expect(409);
    assert!(refusal["detail"].as_str().unwrap().contains(": slots cannot be returned to 10.0.0.1:9000,"), "{refusal}");

    member.cli_ok(&["cluster", "delete", "default", "--yes"]);
    member.post("/v1/clusters", json!({"name": "default", "driver": "none"})).await.expect(201);
    assert_eq!(list_moves(&member).await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_names_who_asked_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    set_limits(&member, json!({"slots_per_move": 1, "slots_per_second": 1})).await;
    let plan = propose(&member, json!({"move_slots": {"ranges": [[12739, 13000]], "to": "127.0.0.1:21000"}})).await;
    approve_and_start(&member, &member, &plan).await;
    let count_moves = async |count| (list_moves(&member).await.len() == count).then_some(());
    eventually("the move", || count_moves(2)).await;
    let token = member.post("/v1/tokens", json!({"name": "on-call", "role": "operator"})).await.expect(201);
    let mut rollback = member.command(&["rollout", "rollback", "--yes", "--reason", "too slow"]);
    assert!(rollback.env("SLOTKEEPER_TOKEN", token["secret"].as_str().unwrap()).status().unwrap().success());
    eventually("the move back", || count_moves(3)).await;

    let moves = list_moves(&member).await;
    assert_eq!(summarize(&moves)[0], "rollback 127.0.0.1:21000 127.0.0.1:21002");
    let people = [&moves[0]["author"]["name"], &moves[0]["approvers"], &moves[0]["reason"], &moves[1]["author"]];
    assert_eq!(people, [&json!("on-call"), &json!([]), &json!("too slow"), &plan["author"]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_table_is_shown_by_addresses_and_without_what_it_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_table(dir.path()).await;
    let [a, b, c, like_an_id] = NODES;
    let mut shown = String::new();
    let mut show = |command: &str| {
        let output = member.cli(&command.split(' ').collect::<Vec<_>>());
        assert!(matches!(output.status.code(), Some(0 | 3)), "{command}: {output:?}");
        shown.extend(["$ ", command, "\n", &String::from_utf8_lossy(&[output.stdout, output.stderr].concat())]);
    };
    show(&format!("apply --add {b} --add {like_an_id} --yes"));
    configure(&member, json!({"policy": {"approvals": 1}})).await;
    let plan = propose(&member, json!({"add": [c], "drain": [b]})).await;
    let id = plan["id"].as_str().unwrap();
    for options in ["", " --full", " --slot 9000", " --slot 16000"] {
        show(&format!("plan show {id}{options}"));
    }
    show("slot show 9000");
    show(&format!("apply --drain {a} --dry-run -o markdown"));
    configure(&member, json!({"policy": {"approvals": 0}})).await;
    for change in [format!("--drain {b} --lost"), format!("--add {c}"), "--rebalance".to_owned()] {
        show(&format!("apply {change} --yes"));
    }
    show(&format!("plan show {id}"));
    show(&format!("node set {a} --zone east"));
    show(&format!("node show {a}"));
    for command in ["plan list", "node list", "check", "cluster show", "topology show", "rollout show", "audit list"] {
        show(command);
    }

    assert!(shown.contains(like_an_id), "{shown}");
    // Only `node show` has the ID, as a field of its own.
    let text = shown.replace(like_an_id, "").replace("id         node-1", "").to_lowercase();
    for word in ["node-", "shard", "wave", "eta ", "rollback", " keys", "bytes"] {
        let lines: Vec<&str> = text.lines().filter(|line| line.contains(word)).collect();
        assert!(lines.is_empty(), "{word:?} is in {lines:#?}\n{shown}");
    }
}
