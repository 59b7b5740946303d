//! Workers on the Rust SDK, with a real controller: the hand-over, stops, and lists under review.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use slotkeeper_client::domain::Slot;
use slotkeeper_client::{CallbackError, Client, SlotCallbacks, WorkerRange};
use slotkeeper_test_support::free_port;
use tempfile::TempDir;

use crate::support::harness::{Member, eventually};
use crate::support::worker::{Ledger, Style, TestWorker};

const CLUSTER: &str = "/v1/clusters/default";
/// Long enough that a new owner which did not wait would always start first.
const SLOW: Style = Style::HandsOver(Duration::from_millis(200));
/// Redis gives this key the slot 12739.
const KEY: &[u8] = b"123456789";
const SLOT: usize = 12739;

struct Fleet {
    member: Member,
    client: Client,
    ledger: Ledger,
    _dir: TempDir,
}

impl Fleet {
    /// Creates a probed cluster without reviews, and then applies `policy`. The timeout allows for a busy machine.
    async fn new(policy: Value) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let member = Member::dev_with(dir.path(), &["--driver", "none"]);
        member.ready().await;
        let base = json!({"approvals": 0, "health": {"probe": "http", "interval": "200ms", "timeout": "20s"}});
        for policy in [base, policy] {
            member.patch(CLUSTER, json!({"policy": policy})).await.expect(200);
        }
        let token = member.post("/v1/tokens", json!({"name": "worker", "role": "client"})).await.expect(201);
        let client = Client::builder([member.url.clone()]).token(token["secret"].as_str().unwrap()).build().unwrap();
        Self { member, client, ledger: Ledger::new(), _dir: dir }
    }

    async fn start_at(&self, port: u16, cluster: &str, style: Style) -> TestWorker {
        let worker = TestWorker::start(&self.client, cluster, port, &self.ledger, style).await;
        eventually("the worker is ready", || async { worker.worker.check_health(None).ok() }).await;
        worker
    }

    async fn start(&self, style: Style) -> TestWorker {
        self.start_at(free_port(), "default", style).await
    }

    async fn request(&self, mut body: Value) -> Value {
        body["start"] = json!(true);
        self.member.post(&format!("{CLUSTER}/plans"), body).await.body
    }

    async fn list(&self, workers: &[&TestWorker]) -> Value {
        self.request(list_of(workers.iter().map(|worker| worker.address.to_string()).collect())).await
    }

    async fn move_slots(&self, first: u16, last: u16, to: &TestWorker) {
        let moved = self.request(json!({"move_slots": {"ranges": [[first, last]], "to": to.address}})).await;
        assert_eq!(moved["plan"]["state"], "done", "{moved}");
    }

    async fn wait_for_share(&self, worker: &TestWorker, slots: usize) {
        let has_share = || async { (self.ledger.count_held(worker.address.port) == slots).then_some(()) };
        eventually("the worker has its share", has_share).await;
    }

    async fn topology(&self) -> Value {
        self.member.get(&format!("{CLUSTER}/topology")).await.expect(200)
    }

    async fn list_problems(&self) -> String {
        self.member.get(CLUSTER).await.expect(200)["health"]["problems"].to_string()
    }

    /// Starts two workers, and gives the slot of `KEY` to the first.
    async fn start_pair(&self) -> (TestWorker, TestWorker) {
        let (first, second) = (self.start(SLOW).await, self.start(SLOW).await);
        self.list(&[&first, &second]).await;
        self.wait_for_share(&first, 8192).await;
        self.wait_for_share(&second, 8192).await;
        if self.ledger.find_holder(Slot::at(SLOT)) == Some(first.address.port) {
            (first, second)
        } else {
            (second, first)
        }
    }
}

fn list_of(addresses: Vec<String>) -> Value {
    let mut list = json!({"desired": {"prune": true}, "rebalance": {"by": "slots"}});
    list["desired"]["nodes"] = addresses.into();
    list
}

#[tokio::test(flavor = "multi_thread")]
async fn no_slot_has_two_workers_however_quickly_plans_follow() {
    let fleet = Fleet::new(json!({})).await;
    let (a, b) = fleet.start_pair().await;
    let (c, d) = (fleet.start(SLOW).await, fleet.start(SLOW).await);
    // Slots move on, and return, before their releases have ended.
    for workers in [&[&a, &b, &c][..], &[&a, &b], &[&c, &d], &[&a, &c], &[&a, &b, &c, &d]] {
        assert_eq!(fleet.list(workers).await["plan"]["state"], "done");
    }
    eventually("all slots are released", || async { fleet.topology().await["releasing"].is_null().then_some(()) })
        .await;
    for worker in [&a, &b, &c, &d] {
        fleet.wait_for_share(worker, 4096).await;
    }
    assert_eq!(fleet.ledger.list_shared(), [0; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn job_in_progress_holds_only_its_own_slot() {
    let fleet = Fleet::new(json!({"health": {"release_timeout": "10m"}})).await;
    let (old, new) = fleet.start_pair().await;
    let job = old.worker.guard(KEY).await.unwrap();
    assert_eq!(fleet.list(&[&new]).await["plan"]["state"], "done");
    fleet.wait_for_share(&new, 16383).await;
    let expected =
        json!([{"host": "127.0.0.1", "port": old.address.port, "ranges": [[12739, 12739]], "timeout_ms": 600_000}]);
    assert_eq!(fleet.topology().await["releasing"], expected);
    assert_eq!(old.worker.guard(KEY).await.unwrap_err().owner.as_ref(), Some(&new.address));
    assert_eq!(new.worker.find_ownership(KEY), None);
    let check = fleet.member.cli_ok(&["check"]);
    assert!(check.contains(&format!("slots 12739 are not served until {} has released", old.address)), "{check}");

    let former_number = job.ownership;
    let (held, ()) = tokio::join!(biased; new.worker.guard(KEY), async { drop(job) });
    assert!(held.unwrap().ownership > former_number);
    assert_eq!(fleet.ledger.list_shared(), [0; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_job_times_out_and_is_counted() {
    let fleet = Fleet::new(json!({"health": {"release_timeout": "2s"}})).await;
    let (old, new) = fleet.start_pair().await;
    let _job = old.worker.guard(KEY).await.unwrap();
    fleet.move_slots(12739, 12739, &new).await;
    eventually("the timeout is counted", || async {
        let metrics = fleet.member.get("/metrics").await.expect(200);
        metrics.as_str()?.contains(r#"cluster_release_timeouts{cluster="default"} 1"#).then_some(())
    })
    .await;
    fleet.wait_for_share(&new, 8193).await;
    let announcement = format!("has not released its slots in time cluster=default worker={}", old.address);
    eventually("it is announced", || async { fleet.member.log_text().contains(&announcement).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_command_ends_only_after_the_release() {
    let fleet = Fleet::new(json!({"health": {"release_timeout": "10m"}})).await;
    let (old, _new) = fleet.start_pair().await;
    let job = old.worker.guard(KEY).await.unwrap();
    let mut apply = fleet.member.command(&["apply", "--drain", &old.address.to_string(), "--yes"]).spawn().unwrap();
    let holds_one_slot = || async { (fleet.ledger.count_held(old.address.port) == 1).then_some(()) };
    eventually("the idle slots are released", holds_one_slot).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(apply.try_wait().unwrap(), None);
    drop(job);
    assert!(apply.wait().unwrap().success());
    assert_eq!(fleet.ledger.count_held(old.address.port), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_command_fails_if_the_release_times_out() {
    let fleet = Fleet::new(json!({"health": {"release_timeout": "10s"}})).await;
    let (old, _new) = fleet.start_pair().await;
    let _job = old.worker.guard(KEY).await.unwrap();
    let output = fleet.member.cli(&["apply", "--drain", &old.address.to_string(), "--yes"]);
    let error = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(output.status.code(), Some(7), "{error}");
    assert!(error.contains(&format!("without the latest state of {}", old.address)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_owner_starts_by_its_own_clock_without_controllers() {
    let mut fleet = Fleet::new(json!({"health": {"release_timeout": "5s"}})).await;
    let (old, new) = fleet.start_pair().await;
    let _job = old.worker.guard(KEY).await.unwrap();
    fleet.move_slots(12739, 12739, &new).await;
    new.worker.wait_for_version(fleet.topology().await["version"].as_str().unwrap().parse().unwrap()).await;
    fleet.member.kill_9();
    assert_eq!(new.worker.guard(KEY).await.unwrap().slot.index(), SLOT);
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_waits_for_a_dead_worker_or_one_without_a_report() {
    let fleet = Fleet::new(json!({"health": {"release_timeout": "10m"}})).await;
    let (dead, heir) = fleet.start_pair().await;
    let old = fleet.start(Style::OnlyChecksHealth).await;
    fleet.list(&[&dead, &heir, &old]).await;
    eventually("the old worker has its share", || async {
        let held = fleet.ledger.count_held(dead.address.port) + fleet.ledger.count_held(heir.address.port);
        (held <= 16384 - 5461).then_some(())
    })
    .await;
    dead.kill().await;
    fleet.list(&[&heir]).await;
    fleet.wait_for_share(&heir, 16384).await;
}

/// The policy has reviews and only reports problems, as by default. Only the worker's request causes a probe.
#[tokio::test(flavor = "multi_thread")]
async fn stopping_worker_hands_over_and_returns_without_a_person() {
    let fleet = Fleet::new(json!({})).await;
    let (leaving, staying) = fleet.start_pair().await;
    let set_interval =
        |interval| fleet.member.patch(CLUSTER, json!({"policy": {"approvals": 1, "health": {"interval": interval}}}));
    set_interval("10m").await.expect(200);
    assert!(leaving.worker.stop(Duration::from_secs(120)).await.unwrap());
    assert_eq!(fleet.ledger.count_held(leaving.address.port), 0);
    fleet.wait_for_share(&staying, 16384).await;
    assert_eq!(fleet.list_problems().await, "[]");

    let port = leaving.address.port;
    leaving.kill().await;
    let restarted = fleet.start_at(port, "default", SLOW).await;
    set_interval("200ms").await.expect(200);
    fleet.wait_for_share(&restarted, 8192).await;
    let node = fleet.member.get(&format!("{CLUSTER}/nodes/{}", restarted.address)).await.expect(200);
    assert_eq!((&node["health"]["outages"], fleet.ledger.list_shared()), (&json!(0), Vec::new()));
    let audit = fleet.member.cli_ok(&["audit", "list", "-o", "wide"]);
    let (there, back) = (&restarted.address, &staying.address);
    assert!(audit.contains(&format!("from {there} to {back} (failover)")), "{audit}");
    assert!(audit.contains(&format!("from {back} to {there} (addition)")), "{audit}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_worker_takes_over_again_from_its_former_replica() {
    let fleet = Fleet::new(json!({})).await;
    let (first, second) = (fleet.start(SLOW).await, fleet.start(SLOW).await);
    fleet
        .request(json!({"add": [{"address": first.address}, {"address": second.address, "replica_of": first.address}]}))
        .await;
    fleet.wait_for_share(&first, 16384).await;
    assert!(first.worker.stop(Duration::from_secs(120)).await.unwrap());
    let port = first.address.port;
    first.kill().await;
    let restarted = fleet.start_at(port, "default", SLOW).await;
    assert!(second.worker.stop(Duration::from_secs(120)).await.unwrap());
    fleet.wait_for_share(&restarted, 16384).await;
    assert_eq!(fleet.ledger.list_shared(), [0; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_that_a_short_list_omits_returns_without_a_review() {
    let fleet = Fleet::new(json!({"approvals": 1, "auto_approve_workers": {"min": 2, "max": 3}})).await;
    let (leaving, staying) = fleet.start_pair().await;
    assert!(leaving.worker.stop(Duration::from_secs(120)).await.unwrap());
    let port = leaving.address.port;
    leaving.kill().await;
    assert_eq!(fleet.list(&[&staying]).await["plan"], Value::Null);
    fleet.wait_for_share(&fleet.start_at(port, "default", SLOW).await, 8192).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_worker_releases_its_slots_before_it_exits() {
    let fleet = Fleet::new(json!({})).await;
    let last = fleet.start(SLOW).await;
    fleet.list(&[&last]).await;
    fleet.wait_for_share(&last, 16384).await;
    assert!(!last.worker.stop(Duration::from_millis(500)).await.unwrap());
    assert_eq!(fleet.ledger.count_held(last.address.port), 0);
    assert_eq!(last.worker.guard(KEY).await.unwrap_err().owner, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_callbacks_are_repeated_although_nobody_waits() {
    struct FailsTheFirstTime(Mutex<Vec<&'static str>>);
    impl FailsTheFirstTime {
        fn note(&self, call: &'static str) -> Result<(), CallbackError> {
            let mut calls = self.0.lock();
            let is_repeated = calls.contains(&call);
            calls.push(call);
            if is_repeated { Ok(()) } else { Err("the database is down".into()) }
        }
    }
    impl SlotCallbacks for FailsTheFirstTime {
        async fn acquire(&self, _: &[WorkerRange]) -> Result<(), CallbackError> {
            self.note("acquire")
        }
        async fn release(&self, _: &[WorkerRange]) -> Result<(), CallbackError> {
            self.note("release")
        }
    }

    let fleet = Fleet::new(json!({})).await;
    let last = fleet.start(Style::OnlyChecksHealth).await;
    let calls = Arc::new(FailsTheFirstTime(Mutex::default()));
    let worker = last.worker.clone().with_callbacks(Arc::clone(&calls));
    fleet.list(&[&last]).await;
    worker.wait_for_version(fleet.topology().await["version"].as_str().unwrap().parse().unwrap()).await;
    drop(worker.guard(KEY).await.unwrap());
    assert!(!worker.stop(Duration::ZERO).await.unwrap());
    assert_eq!(*calls.0.lock(), [["acquire"; 1 + 16], ["release"; 1 + 16]].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_of_another_cluster_gets_no_slots() {
    let fleet = Fleet::new(json!({})).await;
    fleet.member.post("/v1/clusters", json!({"name": "games", "driver": "none"})).await.expect(201);
    let (own, other) = (fleet.start(SLOW).await, fleet.start_at(free_port(), "games", SLOW).await);
    let response = fleet.list(&[&own, &other]).await;
    assert!(response["notes"].to_string().contains("belongs to another cluster"), "{response}");
    fleet.wait_for_share(&own, 16384).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_plain_list_within_the_range_needs_no_review() {
    let fleet = Fleet::new(json!({"approvals": 1, "auto_approve_workers": {"min": 2, "max": 3}})).await;
    let (a, b) = fleet.start_pair().await;
    let (c, d) = (fleet.start(SLOW).await, fleet.start(SLOW).await);
    assert_eq!(fleet.list(&[&b, &c, &d]).await["plan"]["state"], "done");

    let [a, b, c, d] = [&a, &b, &c, &d].map(|worker| worker.address.to_string());
    let within = list_of(vec![a.clone(), b.clone()]);
    let with = |field: &str, value: Value| {
        let mut request = json!({"desired": within["desired"]});
        request[field] = value;
        request
    };
    for request in [
        list_of(vec![b.clone()]),
        list_of(vec![a.clone(), b.clone(), c.clone(), d]),
        // The controller's own address is outside the networks that it allows.
        list_of(vec![a.clone(), b.clone(), fleet.member.url.replace("http://", "")]),
        with("reweight", json!({&b: 5})),
        with("desired", json!({"nodes": [a, b]})),
        with("desired", json!({"shards": [{"nodes": [a], "weight": 9}, {"nodes": [b]}], "prune": true})),
        json!({"move_slots": {"ranges": [[0, 16383]], "to": b}}),
        json!({"drain": [c]}),
    ] {
        let response = fleet.request(request.clone()).await;
        assert_eq!(response["plan"]["state"], "proposed", "{request} gives {response}");
    }
    assert_eq!(fleet.request(within).await["plan"]["state"], "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_names_the_plan_that_waits_for_its_review() {
    let fleet = Fleet::new(json!({"healing": "automatic"})).await;
    let (old, new) = (fleet.start(SLOW).await, fleet.start(SLOW).await);
    fleet.list(&[&old]).await;
    fleet.member.patch(CLUSTER, json!({"policy": {"approvals": 1}})).await.expect(200);
    let plan = fleet.list(&[&new]).await["plan"]["id"].as_str().unwrap().to_owned();
    old.kill().await;
    let problems = eventually("the outage shows", || async {
        Some(fleet.list_problems().await).filter(|problems| problems.contains("unhealthy"))
    })
    .await;
    assert!(problems.contains(&plan) && !problems.contains("network"), "{problems}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_list_keeps_an_operators_layout_until_a_worker_leaves() {
    let fleet = Fleet::new(json!({})).await;
    let (a, b) = fleet.start_pair().await;
    let hot: Vec<_> = (0..100).map(|slot| json!({"slot": slot, "ops": 10})).collect();
    let now = slotkeeper_client::wire::Timestamp(slotkeeper_client::domain::Instant(
        std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap(),
    ));
    let by_load =
        fleet.request(json!({"rebalance": {"by": "ops"}, "statistics": {"taken_at": now, "slots": hot}})).await;
    assert_eq!(by_load["plan"]["state"], "done", "{by_load}");
    assert_eq!(fleet.list(&[&a, &b]).await["plan"], Value::Null);
    fleet.move_slots(0, 16000, &a).await;
    assert_eq!(fleet.list(&[&a, &b]).await["plan"], Value::Null);

    let pinned = fleet.request(json!({"bounds": {a.address.to_string(): {"pinned": [[5, 5]]}}})).await;
    assert!(pinned["code"].is_null(), "{pinned}");
    let c = fleet.start(SLOW).await;
    let replaced = fleet.list(&[&b, &c]).await;
    assert!(replaced["notes"].to_string().contains("no longer pinned"), "{replaced}");
    fleet.wait_for_share(&b, 8192).await;
    fleet.wait_for_share(&c, 8192).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_workers_do_not_leave_all_slots_to_a_quick_one() {
    let fleet = Fleet::new(json!({"health": {"timeout": "3s"}})).await;
    let quick = fleet.start(SLOW).await;
    // The kernel accepts their connections, and nothing replies.
    let late = [(); 2].map(|()| std::net::TcpListener::bind(("127.0.0.1", free_port())).unwrap());
    let mut addresses: Vec<_> = late.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
    addresses.push(quick.address.to_string());
    let refused = fleet.request(list_of(addresses.clone())).await;
    assert!(refused["detail"].as_str().is_some_and(|text| text.contains("2 of the 3 listed workers")), "{refused}");

    drop(late);
    fleet.request(list_of(addresses)).await;
    fleet.wait_for_share(&quick, 16384).await;
}
