//! Explanations of load and slot plans over HTTP and the CLI.

use super::*;

const FIRST: &str = "127.0.0.1:21000";
const LAST: &str = "127.0.0.1:21002";
const LAST_ID: &str = "3ff99ba2b5e26e3974d67804ec06fc2106c86fea";

/// Slots 0 to 9 have a hundred times the operations and a hundredth of the bytes of any other.
fn statistics() -> String {
    let row = |slot| if slot < 10 { format!("{slot},1000,1\n") } else { format!("{slot},10,100\n") };
    "slot,ops,bytes\n".to_owned() + &(0..16384).map(row).collect::<String>()
}

/// Returns the explanation from the HTTP API after asserting that the CLI prints the same text.
async fn explain(member: &Member, plan: &str, kind: &str, subject: &str) -> Vec<String> {
    let path = format!("{CLUSTER}/explain?plan={plan}&{kind}={subject}");
    let response = member.get(&path).await.expect(200);
    assert_eq!((response["plan"].as_str(), response[kind].to_string().trim_matches('"')), (Some(plan), subject));
    let cli_output = cli_json(member, &["plan", "show", plan, &format!("--{kind}"), subject]);
    assert_eq!(cli_output["explanation"], response["explanation"]);
    let text = member.cli_ok(&["plan", "show", plan, &format!("--{kind}"), subject, "-o", "wide"]);
    let lines: Vec<String> = serde_json::from_value(response["explanation"].clone()).unwrap();
    for sentence in &lines {
        assert!(text.contains(sentence), "{sentence:?} is not in\n{text}");
    }
    assert!(
        member.cli_ok(&["plan", "show", plan, &format!("--{kind}"), subject]).lines().all(|l| l.chars().count() <= 94)
    );
    lines
}

#[tokio::test(flavor = "multi_thread")]
async fn http_and_cli_explain_load_and_slot_plans_identically() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    let m = &member;
    import(m, "01-3m3r.nodes.txt").await;
    let stats = temp_dir.path().join("stats.csv");
    std::fs::write(&stats, statistics()).unwrap();
    let stats = stats.to_str().unwrap();

    // The first shard has 64510 of 173740 ops. Its share is 57913.3, so the 1% band is 57335..=58492.
    let plan =
        cli_json(m, &["plan", "create", "--rebalance=ops", "--tolerance", "1", "--stats", stats])["plan"].clone();
    let id = plan["id"].as_str().unwrap();
    let moved = plan["moves"][0]["ranges"][0][0].to_string();
    let lines = explain(m, id, "slot", &moved).await;
    assert!(lines[0].starts_with(&format!("slot {moved} moves from {FIRST} to ")), "{lines:#?}");
    let load_line = format!("{FIRST} has 64510 ops, 6018 above its band 57335..=58492, and gives ");
    assert!(lines[1].starts_with(&load_line), "{lines:#?}");
    assert!(lines.contains(&format!("this slot of {FIRST} was selected by ops")), "{lines:#?}");
    let bound = lines.last().unwrap();
    let slots = plan["summary"]["slots"].as_u64().unwrap();
    assert!(bound.starts_with(&format!("{slots} slots move in total; no plan for ")), "{lines:#?}");
    let lines = explain(m, id, "shard", LAST_ID).await;
    assert_eq!(lines[0], format!("{LAST} has weight 1: its band is 57335..=58492 of 173740 ops"));
    let lines = explain(m, id, "slot", "16383").await;
    assert_eq!(lines[0], format!("slot 16383 stays with {LAST}"));
    // `slot show` includes the latest plan.
    let stdout = m.cli_ok(&["slot", "show", &moved, "-o", "wide"]);
    assert!(stdout.contains(&format!("plan {id} is proposed:")) && stdout.contains(&load_line), "{stdout}");

    m.cli_ok(&["plan", "withdraw", plan["id"].as_str().unwrap()]);
    let args = ["plan", "create", "--add", "127.0.0.1:21003,name=new-1", "--stats", stats];
    let plan = cli_json(m, &args)["plan"].clone();
    let id = plan["id"].as_str().unwrap();
    let moved = plan["moves"][0]["ranges"][0][0].to_string();
    let lines = explain(m, id, "slot", &moved).await;
    assert!(lines[0].contains(" to new-1 in action a-"), "{lines:#?}");
    assert!(lines.concat().contains("selected to minimize ranges"), "{lines:#?}");
    let lines = explain(m, id, "shard", "new-1").await;
    assert_eq!(lines[0], "new-1 has weight 1: its share is 4096 of 16384 slots, its band 4096..=4096");
    assert!(lines[1].ends_with("and receives 4096"), "{lines:#?}");

    for query in ["", "&slot=16384", "&slot=3&shard=new-1", "&slot=03", "&slot=-1", "&slot=3&slot=4", "&shard="] {
        let response = m.get(&format!("{CLUSTER}/explain?plan={id}{query}")).await;
        assert!(matches!(response.status.as_u16(), 400 | 422), "{query}: {} {}", response.status, response.body);
        assert!(response.body["detail"].is_string(), "{query}: {}", response.body);
    }
    for (path, missing) in [(format!("{id}&shard=missing"), "shard"), ("p-0&slot=1".to_owned(), "plan")] {
        let response = m.get(&format!("{CLUSTER}/explain?plan={path}")).await.expect(404);
        assert!(response["detail"].as_str().unwrap().contains(missing), "{response}");
    }
    let both = m.cli(&["plan", "show", id, "--slot", "1", "--shard", "new-1"]);
    assert_eq!(both.status.code(), Some(2));
    assert_eq!(m.cli(&["plan", "show", id, "--slot", "16384"]).status.code(), Some(2));
    assert_eq!(m.cli(&["plan", "show", id, "--shard", "missing"]).status.code(), Some(5));
}

/// Slots have 560 to 640 keys, and the largest ones are spread over the table.
#[tokio::test(flavor = "multi_thread")]
async fn load_plan_with_few_ranges_is_not_called_minimal() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    let stats = temp_dir.path().join("stats.csv");
    let rows: Vec<_> = (0..16384).map(|slot| format!("{slot},{}\n", 560 + slot * 37 % 81)).collect();
    std::fs::write(&stats, format!("slot,keys\n{}", rows.concat())).unwrap();
    let create = ["plan", "create", "--rebalance=keys", "--tolerance", "2", "--stats", stats.to_str().unwrap()];

    let plan = cli_json(&member, &[&create[..], &["--add", "127.0.0.1:21003"]].concat())["plan"].clone();
    let (id, summary) = (plan["id"].as_str().unwrap(), &plan["summary"]);
    assert_eq!(plan["intent"]["rebalance"], json!({"by": "keys", "tolerance_ppm": 20_000}));
    assert!((5..=30).contains(&summary["ranges_after"].as_u64().unwrap()), "{summary}");
    assert_eq!(summary["minimal"], false);
    let path = format!("{CLUSTER}/plans/{id}");
    let markdown = member.request_with(Method::GET, &path, None, &[("accept", "text/markdown")]).await.unwrap();
    for text in [member.cli_ok(&["plan", "show", id]), markdown.expect(200).as_str().unwrap().to_owned()] {
        assert!(!text.contains("the fewest possible"), "{text}");
    }
    assert!(!member.cli_ok(&["plan", "show", id, "-o", "html"]).contains("Minimal."));
}
