//! Sizes that a small sample misses, and targets that evict keys.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::surprises::start_and_interfere;
use super::*;
use crate::redis::client::slot_of;
use crate::redis::cluster::NodeLine;

const MB: u64 = 1_000_000;

fn start_cache(flavor: Flavor) -> User {
    let mut options = options(flavor);
    options.extra_args.extend(["--maxmemory", "200mb", "--maxmemory-policy", "allkeys-lru"].map(str::to_owned));
    User::with_cluster(3, 0, &options)
}

fn read_number(server: &Server, name: &str) -> u64 {
    let info = server.query(&["INFO"]).text();
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap().parse().unwrap()
}

fn leave_room(server: &Server, bytes: u64) {
    server.query(&["CONFIG", "SET", "maxmemory", &(read_number(server, "used_memory") + bytes).to_string()]);
}

/// Writes those of `keys` that the server owns.
fn write(server: &Server, keys: impl Iterator<Item = String>, bytes: u64) {
    let value = "x".repeat(usize::try_from(bytes).unwrap());
    let mut connection = server.connect().unwrap();
    for keys in keys.collect::<Vec<_>>().chunks(500) {
        let commands: Vec<[&str; 3]> = keys.iter().map(|key| ["SET", key, &value]).collect();
        connection.send(&commands.iter().map(|command| &command[..]).collect::<Vec<_>>()).unwrap();
        for _ in keys {
            connection.receive().unwrap();
        }
    }
}

/// Returns `count` keys of the third shard.
fn name_keys(prefix: &str, count: usize) -> impl Iterator<Item = String> {
    let keys = (0..u32::MAX).map(move |number| format!("{prefix}:{number}"));
    keys.filter(|key| slot_of(key.as_bytes()) > 11_000).take(count)
}

/// Gives the third shard ten values of 2 MB among many newer small ones.
fn hide_large_values(user: &User) {
    write(&user.cluster.servers[2], name_keys("large", 10), 2 * MB);
    write(&user.cluster.servers[2], name_keys("small", 20_000), 50);
}

fn drain(user: &User) -> String {
    format!("apply --seed {} --drain {} --yes", user.address(0), user.address(2))
}

fn run_json(user: &User, line: &str, code: i32) -> Value {
    let output = user.command(&format!("{line} -o json")).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn find_check<'a>(plan: &'a Value, name: &str) -> Option<&'a Value> {
    plan["checks"].as_array().unwrap().iter().find(|check| check["code"] == name)
}

fn plan_drain(user: &User) -> Value {
    run_json(user, &format!("{} --dry-run", drain(user)), 0)["plan"].take()
}

fn planned_bytes(plan: &Value) -> u64 {
    plan["summary"]["bytes_est"].as_u64().unwrap_or_else(|| panic!("{}", plan["summary"]))
}

fn count_keys(servers: &[Server]) -> i64 {
    servers.iter().map(|server| server.query(&["DBSIZE"]).number()).sum()
}

async fn plan_counts_values_that_the_sample_misses(flavor: Flavor) {
    let user = start_cache(flavor);
    let servers = &user.cluster.servers;
    let empty_bytes = read_number(&servers[2], "used_memory");
    hide_large_values(&user);
    let written_bytes = read_number(&servers[2], "used_memory") - empty_bytes;
    servers[..2].iter().for_each(|target| leave_room(target, 6 * MB));
    let plan = plan_drain(&user);
    assert!(planned_bytes(&plan).abs_diff(written_bytes) < 3 * MB, "{written_bytes}: {}", plan["summary"]);
    assert_eq!(find_check(&plan, "memory").unwrap()["needs_ack"], true);
}
test_on!(plan_counts_values_that_the_sample_misses: redis7, valkey; matrix: redis8);

#[test]
fn plan_warns_of_memory_that_it_cannot_measure() {
    let user = start_cache(Flavor::Redis7);
    // Redis 7 lists the newest keys of a slot first. These two slots go to different targets.
    for tag in ["{foo}", "{a}"] {
        write(&user.cluster.servers[2], name_keys(&format!("{tag}large"), 5), 2 * MB);
        write(&user.cluster.servers[2], name_keys(&format!("{tag}small"), 12_000), 50);
    }
    // Each target has room for half of the data, but not for all of it.
    user.cluster.servers[..2].iter().for_each(|target| leave_room(target, 17 * MB));
    let plan = plan_drain(&user);
    assert!(planned_bytes(&plan) > 20 * MB, "{}", plan["summary"]);
    for name in ["unsampled", "memory"] {
        assert_eq!(find_check(&plan, name).unwrap()["level"], "warn", "{name}");
    }
}

async fn replication_backlog_is_not_data(flavor: Flavor) {
    let user = User::with_cluster(3, 1, &options(flavor));
    let source = &user.cluster.servers[2];
    source.query(&["CONFIG", "SET", "repl-backlog-size", "30mb"]);
    write(source, std::iter::repeat_n("a".to_owned(), 2000), 10_000);
    assert!(read_number(source, "used_memory") > 20 * MB);
    let line = format!("apply --seed {0} --drain-shard {0} --dry-run", user.address(2));
    let plan = &run_json(&user, &line, 0)["plan"];
    assert!(planned_bytes(plan) < MB, "{}", plan["summary"]);
    assert_eq!(find_check(plan, "unsampled"), None);
}
test_on!(replication_backlog_is_not_data: redis7; matrix: valkey, redis8);

/// Runs a drain whose source grows after the checks, until it stops. Returns the number of keys in the cluster.
fn drain_until_full(user: &mut User, flavor: Flavor, grow: fn(&User)) -> i64 {
    user.cluster.servers[..2].iter().for_each(|target| leave_room(target, 8 * MB));
    let failpoint = if matches!(flavor, Flavor::Redis7) { "before-import" } else { "before-ask" };
    let line = drain(user);
    let mut keys = 0;
    let run = start_and_interfere(user, &line, failpoint, |user| {
        grow(user);
        keys = count_keys(&user.cluster.servers);
    });
    assert_contains(&run.finish(7), "--ack memory");
    assert_eq!(run_json(user, &drain(user), 7)["rollout"]["cause"]["code"], "target-full");
    assert_eq!(user.cluster.open_slots(), [""; 0]);
    assert!(user.cluster.servers.iter().all(|server| read_number(server, "evicted_keys") == 0));
    keys
}

async fn rollout_stops_until_a_full_target_has_room(flavor: Flavor) {
    let mut user = start_cache(flavor);
    let keys = drain_until_full(&mut user, flavor, hide_large_values);
    let targets = &user.cluster.servers[..2];
    for target in targets {
        leave_room(target, 40 * MB);
    }
    let rollout = &run_json(&user, &drain(&user), 0)["rollout"];
    assert_eq!(count_keys(targets), keys);
    assert!(rollout["warnings"][0].is_null(), "{rollout}");
    assert!((18 * MB..30 * MB).contains(&rollout["progress"]["bytes_moved"].as_u64().unwrap()), "{rollout}");
}
test_on!(rollout_stops_until_a_full_target_has_room: redis7, valkey; matrix: redis8);

async fn rollout_stops_for_one_large_field_among_many(flavor: Flavor) {
    drain_until_full(&mut start_cache(flavor), flavor, |user| {
        let script = "for field = 1, 5000 do redis.call('HSET', KEYS[1], field, 'x') end \
                      return redis.call('HSET', KEYS[1], 'large', string.rep('x', 12000000))";
        user.cluster.servers[2].query(&["EVAL", script, "1", "foo"]);
    });
}
test_on!(rollout_stops_for_one_large_field_among_many: redis7; matrix: valkey, redis8);

async fn acknowledged_evictions_are_named_in_the_result(flavor: Flavor) {
    let mut user = start_cache(flavor);
    drain_until_full(&mut user, flavor, hide_large_values);
    let result = run_json(&user, &format!("{} --ack memory", drain(&user)), 0);
    let warning = result["rollout"]["warnings"].as_array().unwrap().last().unwrap();
    assert_eq!(warning["code"], "keys-evicted", "{result}");
    let target = user.cluster.servers.iter().max_by_key(|server| read_number(server, "evicted_keys")).unwrap();
    let named = group::word_after(warning["message"].as_str().unwrap(), &format!("{} evicted ", target.address()));
    // Any later connection can make a full server evict a few more keys.
    let evicted = read_number(target, "evicted_keys");
    assert!((evicted / 2..=evicted).contains(&named.parse().unwrap()), "{warning}: {evicted}");
}
test_on!(acknowledged_evictions_are_named_in_the_result: redis7, valkey; matrix: redis8);

/// Runs `line` until it waits for memory and offers the flags in `hint`. Then makes room, and checks that no key is lost.
fn finish_without_evictions(user: &User, line: &str, hint: &str) {
    let servers = &user.cluster.servers;
    let keys = count_keys(servers);
    let run = user.start(line);
    run.wait_for(&format!("{hint} --ack memory`"));
    for server in servers {
        leave_room(server, 100 * MB);
    }
    run.finish(0);
    assert_eq!(count_keys(servers), keys);
}

async fn continued_move_waits_for_a_target_that_has_filled_up(flavor: Flavor) {
    let user = start_cache(flavor);
    // Slot 10923 moves first.
    write(&user.cluster.servers[2], (0..2000).map(|number| format!("{{18948}}{number}")), 4000);
    let failpoint = if matches!(flavor, Flavor::Redis7) { "before-drain" } else { "before-ask" };
    user.run_until_killed(&drain(&user), failpoint);
    user.cluster.servers[..2].iter().for_each(|target| leave_room(target, 3 * MB));
    finish_without_evictions(&user, &drain(&user), &format!("--drain {}", user.address(2)));
}
test_on!(continued_move_waits_for_a_target_that_has_filled_up: redis7, valkey; matrix: redis8);

async fn rollback_waits_for_a_source_that_has_filled_up(flavor: Flavor) {
    let mut user = start_cache(flavor);
    drain_until_full(&mut user, flavor, |user| write(&user.cluster.servers[2], name_keys("page", 5000), 4000));
    leave_room(&user.cluster.servers[2], 2 * MB);
    finish_without_evictions(&user, &format!("apply --seed {} --rollback --yes", user.address(0)), "--rollback");
}
test_on!(rollback_waits_for_a_source_that_has_filled_up: redis7; matrix: valkey, redis8);

async fn full_cache_scales_out_under_writes(flavor: Flavor) {
    let mut user = start_cache(flavor);
    let line = format!("apply --seed {} --add {} --yes --moves-per-target 1", user.address(0), user.add_server());
    let fill = |server: &Server| {
        let mut keys = (0..u32::MAX).map(|number| format!("page:{number}"));
        let nodes = server.query(&["CLUSTER", "NODES"]).text();
        let owned = NodeLine::parse(nodes.lines().find(|line| line.contains("myself")).unwrap()).slots;
        while read_number(server, "evicted_keys") == 0 {
            write(server, keys.by_ref().filter(|key| owned.contains(&slot_of(key.as_bytes()))).take(100), 4000);
        }
    };
    for server in &user.cluster.servers {
        server.query(&["CONFIG", "SET", "maxmemory", "16mb"]);
    }
    user.cluster.servers[..3].iter().for_each(fill);
    let mut client = user.client();
    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let stop = std::sync::Arc::clone(&is_done);
    let writer = std::thread::spawn(move || {
        for number in (0..u32::MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let key = format!("new:{number}");
            client.call(key.as_bytes(), &["SET", &key, &"x".repeat(4000)]);
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    });
    // Clients fill the new server long before it has all of its slots.
    let run = start_and_interfere(&mut user, &line, mid_move(flavor), |user| fill(&user.cluster.servers[3]));
    let output = run.finish(0);
    is_done.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    assert_contains(&output, &format!("{} evicted", user.address(3)));
    assert_eq!(user.layout(0), [(4096, 0); 4]);
}
test_on!(full_cache_scales_out_under_writes: redis7, valkey; matrix: redis8);

/// Gives the third shard sorted sets of about 3 KB, which take several times as much on the other servers.
fn write_compact_sets(user: &User, keys: impl Iterator<Item = String>) {
    let script = "for member = 1, 300 do redis.call('ZADD', KEYS[1], member, 'm' .. member) end";
    let source = &user.cluster.servers[2];
    source.query(&["CONFIG", "SET", "zset-max-listpack-entries", "1000"]);
    for key in keys {
        source.query(&["EVAL", script, "1", &key]);
    }
    user.cluster.servers[..2].iter().for_each(|target| leave_room(target, 5 * MB));
}

async fn rollout_stops_before_growing_keys_fill_a_target(flavor: Flavor) {
    let user = start_cache(flavor);
    write_compact_sets(
        &user,
        (0..1800).map(|number| format!("set:{number}")).filter(|key| slot_of(key.as_bytes()) > 10_922),
    );
    let keys = count_keys(&user.cluster.servers);
    // The second command must know the growth that the first has measured.
    for _ in 0..2 {
        assert_eq!(run_json(&user, &drain(&user), 7)["rollout"]["cause"]["code"], "target-full");
    }
    assert_eq!(user.cluster.open_slots(), [""; 0]);
    user.cluster.servers[..2].iter().for_each(|target| leave_room(target, 100 * MB));
    user.run(&drain(&user), 0);
    assert_eq!(count_keys(&user.cluster.servers), keys);
}
test_on!(rollout_stops_before_growing_keys_fill_a_target: valkey; matrix: redis7, redis8);

async fn first_move_waits_if_its_own_keys_grow_too_much(flavor: Flavor) {
    let user = start_cache(flavor);
    let keys = (0..u32::MAX).map(|number| format!("set:{number}"));
    write_compact_sets(&user, keys.filter(|key| (10_923..10_950).contains(&slot_of(key.as_bytes()))).take(500));
    finish_without_evictions(&user, &drain(&user), &format!("--drain {}", user.address(2)));
}
test_on!(first_move_waits_if_its_own_keys_grow_too_much: redis7, valkey; matrix: redis8);

#[test]
fn evictions_during_and_after_the_moves_block_until_acknowledged() {
    for failpoint in ["before-import:5", "before-reset"] {
        let mut user = start_cache(Flavor::Redis7);
        let line = drain(&user);
        let run = start_and_interfere(&mut user, &line, failpoint, |user| {
            let target = &user.cluster.servers[0];
            target.query(&["CONFIG", "SET", "maxmemory", "1"]);
            until("the target evicts", || (read_number(target, "evicted_keys") > 0).then_some(()));
            target.query(&["CONFIG", "SET", "maxmemory", "200mb"]);
        });
        assert_contains(&run.finish(7), "--ack memory");
        user.cluster.servers[0].query(&["CONFIG", "RESETSTAT"]);
        assert_eq!(run_json(&user, &line, 7)["rollout"]["cause"]["code"], "keys-evicted");
        let result = run_json(&user, &format!("{line} --ack memory"), 0);
        assert_eq!(result["rollout"]["warnings"].as_array().unwrap().last().unwrap()["code"], "keys-evicted");
    }
}

async fn keys_are_only_sampled_for_a_target_with_ample_memory(flavor: Flavor) {
    const KEYS: usize = 150_000;
    let user = start_cache(flavor);
    let source = &user.cluster.servers[2];
    write(source, name_keys("page", KEYS), 200);
    user.cluster.servers[..2].iter().for_each(|target| leave_room(target, 80 * MB));
    user.run(&format!("{} --keep", drain(&user)), 0);
    let stats = source.query(&["INFO", "commandstats"]).text();
    let (_, counters) = stats.split_once("cmdstat_memory|usage:calls=").unwrap();
    let calls: usize = counters.split(',').next().unwrap().parse().unwrap();
    assert!(calls < KEYS / 2, "{calls}");
}
test_on!(keys_are_only_sampled_for_a_target_with_ample_memory: valkey; matrix: redis8);
