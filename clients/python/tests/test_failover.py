"""Tests health checks and failover on real controllers and cache servers."""

import json
import socket
import subprocess
import sys
from collections import Counter
from contextlib import closing
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

import pymemcache
import pytest
import redis

from fleet import FAST_MOVES, TIMEOUT, CommandError, eventually, free_port
from slotkeeper import Node
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient

# A dead server refuses connections at once. The long timeout keeps a slow server healthy.
PROBES = ["--probe-interval=100ms", "--probe-timeout=60s", "--probe-recovery=200ms"]
KEY = "bar"  # Slot 5061, which the first of three nodes owns.


def get(fleet, path):
    token = fleet.token_file.read_text().strip()
    opener, url = build_opener(ProxyHandler({}), HTTPCookieProcessor()), fleet.urls[0]
    if path.startswith("/ui"):
        opener.open(Request(f"{url}/ui/sign-in", f"token={token}".encode(), {"Origin": url}), timeout=TIMEOUT).close()
    with opener.open(Request(url + path, headers={"Authorization": f"Bearer {token}"}), timeout=TIMEOUT) as reply:
        return reply.read().decode()


def health(fleet, node):
    return json.loads(get(fleet, f"/v1/clusters/default/nodes/{node}")).get("health")


def wait_for_status(fleet, status, *nodes):
    eventually(lambda: all(health(fleet, node)["status"] == status for node in nodes))


def plans(fleet):
    """Returns the plans, newest first."""
    return json.loads(get(fleet, "/v1/clusters/default/plans"))["items"]


def owners(cache):
    return list(map(cache.topology.node, range(16384)))


def connect(node, kind="memcached"):
    return closing(redis.Redis(*node) if kind == "redis" else pymemcache.Client(tuple(node), default_noreply=False))


def wait_for_probes(node):
    """Waits until a memcached server has received five more probes."""
    with connect(node) as server:
        start = server.stats()[b"total_connections"]
        eventually(lambda: server.stats()[b"total_connections"] >= start + 5)


def restart(fleet, node):
    fleet.servers[node].start()
    eventually(lambda: socket.create_connection(node)).close()


def start(fleet, *options, kind="memcached", members=1):
    fleet.start_controllers(members)
    nodes = [fleet.start_server(kind) for _ in range(3)]
    fleet.assign(*nodes)
    eventually(lambda: fleet.configure(f"--probe={kind}", "--healing=automatic", *PROBES, *options) is None)
    cache = fleet.cache()
    # The first document can predate the options, which decide under which names clients store their keys.
    fleet.catch_up(cache)
    eventually(lambda: set(owners(cache)) == set(nodes) and health(fleet, nodes[0]))
    wait_for_status(fleet, "healthy", *nodes)
    return nodes, cache


def test_first_plan_assigns_all_slots_in_one_epoch(fleet):
    fleet.start_controllers()
    epoch = fleet.cli("cluster", "show")["epoch"]
    plan = fleet.roll_out("plan", "create", *(f"--add=127.0.0.1:{port}" for port in (1, 2, 3)))
    cluster = fleet.cli("cluster", "show")
    assert (cluster["unassigned"], cluster["epoch"]) == (0, epoch + 1)
    eventually(lambda: fleet.has_succeeded(plan))
    assert fleet.cli("rollout", "show", plan)["progress"]["actions_total"] == 3


def test_plan_with_a_lost_node_still_paces_its_moves(fleet):
    fleet.start_controllers()
    lost, kept = Node("127.0.0.1", 1), Node("127.0.0.1", 2)
    fleet.assign(lost, kept)
    fleet.configure("--slots-per-second=1")
    cache = fleet.cache()
    eventually(lambda: lost in owners(cache))
    plan = fleet.roll_out("plan", "create", f"--drain={lost}", "--lost", "--add=127.0.0.1:3,weight=3")
    eventually(lambda: lost not in owners(cache))
    assert owners(cache).count(kept) > 7000
    assert fleet.cli("plan", "show", plan)["limits"]["slots_per_move"] == 16


def test_killed_node_is_ejected_and_reported(fleet):
    (dead, *others), cache = start(fleet)
    before, epoch = owners(cache), fleet.cli("cluster", "show")["epoch"]
    fleet.servers[dead].kill()
    eventually(lambda: dead not in owners(cache))
    assert Counter(owners(cache)) == dict.fromkeys(others, 8192)
    assert all(old in (new, dead) for old, new in zip(before, owners(cache), strict=True))
    assert fleet.cli("cluster", "show")["epoch"] == epoch + 1
    with closing(MemcachedClient(cache, timeout=TIMEOUT, connect_timeout=TIMEOUT)) as client:
        client.set(KEY, b"value")
        assert client.get(KEY) == b"value"

    assert [(plan["author"]["name"], plan["state"]) for plan in plans(fleet)] == [("failover", "done")]
    assert "approved by the leader" in get(fleet, "/v1/audit")
    assert f'address="{dead}",role="primary"}} 0' in get(fleet, "/metrics")
    for page in "/ui", "/ui/clusters/default":
        assert f"{dead} is unhealthy" in get(fleet, page)
    for command, status in (["node", "list"], 0), (["cluster", "show"], 0), (["check"], 3):
        result = subprocess.run(fleet.command(*command)[:-2], capture_output=True, text=True, env=fleet.env)
        assert result.returncode == status
        assert any(str(dead) in line and "unhealthy" in line for line in result.stdout.splitlines())


def test_new_leader_ejects_a_killed_node(fleet):
    nodes, cache = start(fleet, members=3)
    fleet.members[eventually(lambda: json.loads(get(fleet, "/v1/status"))["leader"]) - 1].kill()
    fleet.servers[nodes[0]].kill()
    eventually(lambda: set(owners(cache)) == set(nodes[1:]))


def test_flapping_node_stays_ejected_until_it_is_stable(fleet):
    (node, other, _), cache = start(fleet, *FAST_MOVES)
    before = owners(cache)
    for outage in 1, 2:
        fleet.configure("--probe-recovery=10m")
        for _ in range(3):
            fleet.servers[node].kill()
            wait_for_probes(other)
            restart(fleet, node)
            wait_for_probes(node)
        eventually(lambda: node not in owners(cache))
        assert (len(plans(fleet)), health(fleet, node)["outages"]) == (2 * outage - 1, outage)
        fleet.configure("--probe-recovery=200ms")
        eventually(lambda: owners(cache) == before and plans(fleet)[0]["state"] == "done")


def test_no_node_is_ejected_when_all_probes_fail(fleet):
    nodes, _ = start(fleet)
    # Stopping the controller makes the failures simultaneous from its point of view.
    with fleet.members[0].stopped():
        for node in nodes:
            fleet.servers[node].kill()
    wait_for_status(fleet, "unhealthy", *nodes)
    assert fleet.cli("cluster", "show")["health"]["failover_suspended"]
    assert 'cluster_failover_suspended{cluster="default"} 1' in get(fleet, "/metrics")
    restart(fleet, nodes[0])
    wait_for_status(fleet, "healthy", nodes[0])
    wait_for_probes(nodes[0])
    assert plans(fleet) == []
    restart(fleet, nodes[1])
    assert [plan["reason"] for plan in eventually(lambda: plans(fleet))] == [f"failover of {nodes[2]}"]


@pytest.mark.parametrize("mode", ["automatic", "report"])
@pytest.mark.parametrize("victim", [0, 3], ids=["source", "target"])
def test_dead_node_takes_priority_over_a_rollout(fleet, victim, mode):
    # The rate limit keeps the rollout busy with its slots.
    nodes, cache = start(fleet, "--overlap=1h", "--slots-per-second=64")
    fleet.configure(f"--healing={mode}")
    nodes.append(fleet.start_server("memcached"))
    scale_out = fleet.roll_out("plan", "create", "--add", nodes[3])
    eventually(lambda: nodes[3] in owners(cache))
    dead = nodes.pop(victim)
    fleet.servers[dead].kill()
    if mode == "report":
        fleet.roll_out("plan", "create", "--drain", dead, "--lost")
    eventually(lambda: set(owners(cache)) == set(nodes))
    assert dead not in map(cache.topology.previous_node, range(16384))
    if victim == 0:
        eventually(lambda: fleet.cli("cluster", "show")["active_plan"] == scale_out)
        assert fleet.cli("rollout", "show", scale_out)["state"] == "running"
    else:
        # Without its target, the rollout has neither slots nor values left to move.
        eventually(lambda: fleet.has_succeeded(scale_out))
        assert "values-left" in [warning["code"] for warning in fleet.cli("rollout", "show", scale_out)["warnings"]]


def test_overlaps_between_healthy_nodes_survive_a_failover(fleet):
    (dead, *_), cache = start(fleet, "--overlap=1h", *FAST_MOVES)
    client = fleet.enter_context(closing(MemcachedClient(cache, timeout=TIMEOUT)))
    values = {f"key-{number}": b"%d" % number for number in range(400)}
    client.set_many(values)
    before, added = cache.topology, fleet.start_server("memcached")
    fleet.roll_out("plan", "create", "--add", added)
    eventually(lambda: owners(cache).count(added) == 4096)
    moved = {key: value for key, value in values.items() if cache.route(key) == added and before.route(key) != dead}
    fleet.servers[dead].kill()
    eventually(lambda: dead not in owners(cache))
    assert client.get_many(moved) == moved != {}


@pytest.mark.parametrize("plain_keys", [False, True])
def test_drain_revives_no_deleted_value_unless_its_plan_warns(fleet, plain_keys):
    _, cache = start(fleet, f"--plain-keys={json.dumps(plain_keys)}", *FAST_MOVES)
    client = fleet.enter_context(closing(MemcachedClient(cache, timeout=TIMEOUT)))
    keys = [f"session:{number}" for number in range(400)]
    client.set_many(dict.fromkeys(keys, b"logged in"))
    fleet.finish("plan", "create", "--add", added := fleet.start_server("memcached"))
    topology = fleet.catch_up(cache)
    moved = [key for key in keys if topology.route(key) == added]
    client.delete_many(moved)
    plan = fleet.cli("plan", "show", fleet.finish("plan", "create", "--drain", added))
    fleet.catch_up(cache)
    warns = any(check["code"] == "stale-cache" and check["level"] == "warn" for check in plan["checks"])
    assert moved and bool(client.get_many(moved)) == warns == plain_keys


@pytest.mark.parametrize(("kind", "flush"), [("memcached", False), ("memcached", True), ("redis", True)])
def test_node_with_old_values_returns_after_a_flush_or_an_acknowledgement(fleet, kind, flush):
    (node, *_), cache = start(
        fleet, f"--flush-on-return={json.dumps(flush)}", "--plain-keys=true", *FAST_MOVES, kind=kind
    )
    before, server = owners(cache), fleet.enter_context(connect(node, kind))
    server.set(KEY, b"old")
    with fleet.servers[node].stopped():
        fleet.configure("--probe-timeout=1s")
        eventually(lambda: node not in owners(cache))
        fleet.configure("--probe-timeout=60s")
    eventually(lambda: len(plans(fleet)) == 2)
    plan = fleet.cli("plan", "show", plans(fleet)[0]["id"])
    assert {action["kind"] for action in plan["actions"]} == {"move_slots"}
    if not flush:
        approve = ["plan", "approve", plan["id"], "--digest", plan["digest"]]
        with pytest.raises(CommandError, match="stale-cache"):
            fleet.cli(*approve)
        assert node not in owners(cache)
        fleet.cli(*approve, "--ack=stale-cache")
        fleet.cli("plan", "start", plan["id"])
    eventually(lambda: owners(cache) == before)
    assert server.get(KEY) == (None if flush else b"old")


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_server_that_another_node_uses_is_not_flushed(fleet, host):
    (node, *_), cache = start(fleet, "--flush-on-return=true", "--plain-keys=true")
    fleet.configure("--probe-recovery=10m")
    fleet.servers[node].kill()
    eventually(lambda: node not in owners(cache))
    restart(fleet, node)
    fleet.cli("cluster", "create", "other", "--driver=cache")
    fleet.cli("plan", "create", "--add", f"{host}:{node.port}", "--cluster=other")
    with connect(node) as server:
        server.set(KEY, b"other")
        fleet.configure("--probe-recovery=200ms")
        eventually(lambda: len(plans(fleet)) == 2)
        assert (server.get(KEY), plans(fleet)[0]["state"]) == (b"other", "proposed")


def join(fleet, replica, primary):
    fleet.finish("plan", "create", "--add", f"{replica},replica-of={primary}")


def replicate(server, source):
    """Makes the Redis `server` a replica of `source`, and waits until it has synchronized."""
    with connect(Node(*source), "redis") as upstream:
        upstream.config_set("repl-diskless-sync-delay", 0)
    eventually(lambda: server.replicaof(*source), ignore=(redis.BusyLoadingError,))
    eventually(lambda: server.info("replication")["master_link_status"] == "up")


def add_redis_replica(fleet, primary, source):
    """Adds a node to the shard of `primary`. Its server replicates from `source`."""
    replica = fleet.start_server("redis")
    server = fleet.enter_context(connect(replica, "redis"))
    replicate(server, source)
    join(fleet, replica, primary)
    wait_for_status(fleet, "healthy", replica)
    return replica, server


def test_promoted_redis_replica_accepts_writes_and_feeds_the_other_replica(fleet):
    (primary, *_), cache = start(fleet, kind="redis")
    servers = dict(add_redis_replica(fleet, primary, (host, primary.port)) for host in ("127.0.0.1", "localhost"))
    fleet.servers[primary].kill()
    eventually(lambda: cache.route(KEY) in servers)
    promoted = servers[cache.route(KEY)]
    eventually(lambda: promoted.info("replication")["role"] == "master")
    promoted.set(KEY, b"new")
    eventually(lambda: all(server.info("keyspace") for server in servers.values()))


@pytest.mark.parametrize("cause", ["failure", "drain"])
def test_disconnected_redis_replica_is_not_promoted(fleet, cause):
    (primary, *_), cache = start(fleet, kind="redis")
    (stale, stale_server), (current, server) = (add_redis_replica(fleet, primary, primary) for _ in range(2))
    # The replica keeps its data and its primary's address, but can no longer authenticate.
    stale_server.config_set("masteruser", "missing", "masterauth", "wrong")
    stale_server.client_kill_filter(_type="master")
    wait_for_status(fleet, "unknown", stale)
    assert "replication link is down" in health(fleet, stale)["error"]
    with connect(primary, "redis") as writer:
        writer.set(KEY, b"new")
    eventually(lambda: server.get(KEY) == b"new")
    if cause == "failure":
        fleet.servers[primary].kill()
    else:
        fleet.roll_out("plan", "create", "--drain", primary)
    eventually(lambda: cache.route(KEY) != primary)
    assert cache.route(KEY) == current
    eventually(lambda: server.info("replication")["role"] == "master")
    assert server.set(KEY, b"newer", get=True) == b"new"


def test_redis_replica_that_stopped_replicating_is_not_promoted(fleet):
    (primary, *others), cache = start(fleet, "--max-ejected-percent=70", kind="redis")
    replica, server = add_redis_replica(fleet, primary, primary)
    client = fleet.enter_context(RedisClient(cache, socket_timeout=TIMEOUT))
    client.set(KEY, b"old")
    eventually(server.dbsize)
    server.replicaof("NO", "ONE")
    client.set(KEY, b"new")
    wait_for_status(fleet, "unknown", replica)
    fleet.servers[primary].kill()
    eventually(lambda: cache.route(KEY) != primary)
    assert cache.route(KEY) in others
    assert client.get(KEY) is None


def test_former_redis_primary_that_replicates_keeps_its_values_in_a_second_failover(fleet):
    (first, *_), cache = start(fleet, "--max-ejected-percent=70", kind="redis")
    second, server = add_redis_replica(fleet, first, first)
    client = fleet.enter_context(RedisClient(cache, socket_timeout=TIMEOUT))
    fleet.servers[first].kill()
    eventually(lambda: cache.route(KEY) == second and server.info("replication")["role"] == "master")
    client.set(KEY, b"value")
    restart(fleet, first)
    returned = fleet.enter_context(connect(first, "redis"))
    replicate(returned, second)
    wait_for_status(fleet, "healthy", first)
    fleet.cli("node", "undrain", first)
    # The leader promotes only a replica that it has seen replicating.
    returned.config_resetstat()
    eventually(lambda: returned.info("commandstats").get("cmdstat_role", {}).get("calls", 0) >= 2)
    fleet.servers[second].kill()
    eventually(lambda: cache.route(KEY) == first)
    assert client.get(KEY) == b"value"


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_rollback_during_the_overlap_keeps_every_value_and_revives_none(fleet, kind):
    (primary, *_), cache = start(fleet, "--overlap=1h", *FAST_MOVES, kind=kind)
    if kind == "redis":
        add_redis_replica(fleet, primary, primary)
    adapter = RedisClient(cache, socket_timeout=TIMEOUT) if kind == "redis" else MemcachedClient(cache, timeout=TIMEOUT)
    client = fleet.enter_context(closing(adapter))
    expected = {f"key-{number}": b"old" for number in range(200)}
    for key, value in expected.items():
        client.set(key, value)
    added = fleet.start_server(kind)
    plan = fleet.roll_out("plan", "create", "--add", added)
    eventually(lambda: owners(cache).count(added) == 4096)
    read, written, deleted, *untouched = (key for key in expected if cache.route(key) == added)
    client.get(read), client.set(written, b"new"), client.delete(deleted)
    fleet.cli("rollout", "rollback", plan)
    eventually(lambda: added not in owners(cache))
    assert untouched
    assert {key: client.get(key) for key in expected} == expected | {written: b"new", deleted: None}


def test_replica_of_another_server_is_reported_and_neither_promoted_nor_changed(fleet):
    (primary, *others), cache = start(fleet, "--max-ejected-percent=70", kind="redis")
    other = fleet.start_server("redis")
    replica, server = add_redis_replica(fleet, primary, primary)
    replicate(server, other)
    eventually(lambda: health(fleet, replica).get("error"))
    assert health(fleet, replica)["status"] == "unknown"
    fleet.servers[primary].kill()
    eventually(lambda: cache.route(KEY) != primary)
    assert cache.route(KEY) in others
    assert server.info("replication")["master_port"] == other.port


def test_failed_promotion_is_reported(fleet):
    (primary, *_), _ = start(fleet, kind="redis")
    replica, server = add_redis_replica(fleet, primary, primary)
    server.execute_command("ACL SETUSER", "default", "-replicaof")
    fleet.servers[primary].kill()
    wait_for_status(fleet, "unknown", replica)
    assert "REPLICAOF" in health(fleet, replica)["error"]
    server.slaveof()
    wait_for_status(fleet, "healthy", replica)


def test_former_redis_primary_with_plain_keys_returns_and_is_healthy_only_in_sync(fleet):
    (primary, *_), cache = start(fleet, "--plain-keys=true", kind="redis")
    replica, _ = add_redis_replica(fleet, primary, primary)
    fleet.servers[primary].kill()
    eventually(lambda: cache.route(KEY) == replica)
    restart(fleet, primary)
    wait_for_status(fleet, "healthy", primary)
    assert f"{primary} is healthy but still lost" in fleet.cli("cluster", "show")["health"]["problems"][0]
    fleet.cli("node", "undrain", primary)
    eventually(lambda: (health(fleet, primary) or {}).get("status") == "unknown")
    with connect(primary, "redis") as server:
        replicate(server, replica)
    wait_for_status(fleet, "healthy", primary)
    eventually(lambda: not fleet.cli("cluster", "show")["health"]["problems"])


def test_ejected_memcached_replica_cannot_return_unnoticed_with_plain_keys(fleet):
    (primary, *_), cache = start(fleet, "--plain-keys=true")
    replica = fleet.start_server("memcached")
    join(fleet, replica, primary)
    eventually(lambda: (health(fleet, replica) or {}).get("status") == "healthy")
    fleet.servers[primary].kill()
    eventually(lambda: cache.route(KEY) == replica)
    restart(fleet, primary)
    wait_for_status(fleet, "healthy", primary)
    with pytest.raises(CommandError, match="flush or resynchronize"):
        fleet.cli("node", "undrain", primary)


def test_probe_kinds_and_address_restrictions(fleet):
    fleet.start_controllers()
    web, controller = Node("127.0.0.1", free_port()), Node("127.0.0.1", int(fleet.urls[0].rsplit(":")[2]))
    empty = fleet.directory / "empty"
    empty.mkdir()
    server = fleet.spawn("web", sys.executable, "-m", "http.server", "-b", web.host, "-d", empty, web.port)
    fleet.assign(web, controller)
    for options, status in [
        (["--probe=http"], "healthy"),
        (["--probe-path=/missing"], "unhealthy"),
        (["--probe=memcached"], "unhealthy"),
        (["--probe=tcp"], "healthy"),
    ]:
        fleet.configure(*options, *PROBES)
        wait_for_status(fleet, status, web)
    server.kill()
    wait_for_status(fleet, "unhealthy", web)
    assert health(fleet, controller)["status"] == "unknown"
    assert "not allowed" in health(fleet, controller)["error"]
    for option in "--flush-on-return=true", "--probe-path=/a b", "--probe-interval=0s", "--driver=redis":
        with pytest.raises(CommandError, match=r"policy\.health"):
            fleet.configure(option)


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_first_flush_of_a_client_ignores_an_ejected_node(fleet, kind):
    (dead, *_), cache = start(fleet, kind=kind)
    fleet.servers[dead].kill()
    eventually(lambda: dead not in owners(cache))
    with closing(RedisClient(cache) if kind == "redis" else MemcachedClient(cache)) as client:
        assert client.set(KEY, b"old")
        assert client.flushdb() if kind == "redis" else client.flush_all()
        assert client.get(KEY) is None
