"""Tests that the controller moves the values which no client uses. tests/cache/ has the tests that take longer."""

import socket
import time
from contextlib import closing

import pytest
import redis

from fleet import FAST_MOVES, ROOT, TIMEOUT, eventually, free_port
from slotkeeper import Node, ServerKind
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient
from test_failover import connect, owners, restart, start, wait_for_status

# The controller waits for the overlap before it moves values, unless the overlap is longer than 12 s.
SHORT_OVERLAP = "--overlap=500ms"
VALUES = {f"key:{number}": b"%d" % number for number in range(2000)}
DAY_SECONDS = 24 * 3600


def start_with_values(fleet, kind, *options):
    """Starts three servers that have `VALUES`. Returns them, the topology cache and a client."""
    nodes, cache = start(fleet, SHORT_OVERLAP, kind=kind)
    if options:
        fleet.configure(*options)
    adapter = RedisClient(cache, socket_timeout=TIMEOUT) if kind == "redis" else MemcachedClient(cache, timeout=TIMEOUT)
    client = fleet.enter_context(closing(adapter))
    client.mset(VALUES) if kind == "redis" else client.set_many(VALUES)
    return nodes, cache, client


def read_values(client, keys=VALUES):
    """Returns the values that `client` finds, without the keys that miss."""
    if isinstance(client, MemcachedClient):
        return client.get_many(keys)
    return {key: value for key, value in zip(keys, client.mget(list(keys)), strict=True) if value is not None}


def show_rollout(fleet, plan):
    return fleet.cli("rollout", "show", plan)


def list_warnings(fleet, plan):
    """Returns the distinct codes of the rollout's warnings."""
    return sorted({warning["code"] for warning in show_rollout(fleet, plan).get("warnings", [])})


def find_check(fleet, plan, code):
    return next(check for check in fleet.cli("plan", "show", plan)["checks"] if check["code"] == code)


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_add_and_drain_keep_every_value_and_count_them(fleet, kind):
    (first, *_), cache, client = start_with_values(fleet, kind)
    added = fleet.start_server(kind)
    plan = fleet.finish("plan", "create", "--add", added)
    topology = fleet.catch_up(cache)
    assert show_rollout(fleet, plan)["progress"]["keys_moved"] == sum(topology.route(key) == added for key in VALUES)
    assert (find_check(fleet, plan, "cache-values")["level"], list_warnings(fleet, plan)) == ("ok", [])
    assert fleet.cli("plan", "show", plan)["migrates_keys"]

    fleet.finish("plan", "create", "--drain", first)
    fleet.servers[first].kill()
    fleet.catch_up(cache)
    assert read_values(client) == VALUES


def read_meta(node, stored):
    """Returns the flags and the remaining TTL that a memcached server reports."""
    with connect(node) as server:
        _, flags, ttl = server.raw_command(b"mg %b f t" % stored).split()
    return int(flags[1:]), int(ttl[1:])


def test_memcached_value_keeps_its_bytes_flags_and_ttl(fleet):
    (first, *others), cache, client = start_with_values(fleet, "memcached", *FAST_MOVES)
    tag = next(key for key in VALUES if cache.route(key) == first)
    # The lock of the second key needs a hashed name, and the TTL of the third is a Unix time on the wire.
    ttls = {
        f"{{{tag}}}%é".encode(): 0,
        f"{{{tag}}}".ljust(239, "k").encode(): 600,
        f"{{{tag}}}".encode(): 40 * DAY_SECONDS,
    }
    value = bytes(range(256)) * 2000 + b"\r\nEND\r\n"
    unicode_client = fleet.enter_context(closing(MemcachedClient(cache, timeout=TIMEOUT, allow_unicode_keys=True)))
    for key, ttl in ttls.items():
        expire = int(time.time()) + ttl if ttl > 30 * DAY_SECONDS else ttl
        unicode_client.set(key, value, expire, flags=0xFFFF_FFF0)
    started = time.monotonic()
    fleet.finish("plan", "create", "--drain", first)
    topology = fleet.catch_up(cache)
    for key, ttl in ttls.items():
        node, stored = topology.locate(key, ServerKind.MEMCACHED).copies[0]
        flags, remaining = read_meta(node, stored)
        assert node in others and flags == 0xFFFF_FFF0
        assert ttl - (time.monotonic() - started) - 3 <= remaining <= ttl + 2 if ttl else remaining == -1
        assert unicode_client.get(key) == value


def test_redis_value_keeps_its_type_ttl_and_database(fleet):
    (first, *_), cache, _ = start_with_values(fleet, "redis", *FAST_MOVES)
    client = fleet.enter_context(closing(RedisClient(cache, socket_timeout=TIMEOUT, db=3)))
    key = next(key for key in VALUES if cache.route(key) == first)
    client.hset(key, mapping={"a": 1, "b": 2})
    client.expire(key, 600)
    fleet.finish("plan", "create", "--drain", first)
    fleet.catch_up(cache)
    assert client.hgetall(key) == {b"a": b"1", b"b": b"2"}
    assert 600 - TIMEOUT < client.ttl(key) <= 600


def test_value_of_an_earlier_ownership_does_not_return(fleet):
    _, cache, client = start_with_values(fleet, "memcached", "--overlap=0s", *FAST_MOVES)
    added = fleet.start_server("memcached")
    plan = fleet.finish("plan", "create", "--add", added)
    assert find_check(fleet, plan, "cache-values")["level"] == "warn"
    assert not fleet.cli("plan", "show", plan)["migrates_keys"]
    topology = fleet.catch_up(cache)
    kept = {key: value for key, value in VALUES.items() if topology.route(key) != added}
    fleet.configure(SHORT_OVERLAP)
    # The slots return to the servers that still have their old values, and then leave them again.
    fleet.finish("plan", "create", "--drain", added)
    fleet.finish("plan", "create", "--add", fleet.start_server("memcached"))
    fleet.catch_up(cache)
    assert read_values(client) == kept != VALUES


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_pause_stops_the_values_and_an_abort_completes_them(fleet, kind):
    _, cache, client = start_with_values(fleet, kind, "--bytes-per-second=10000")
    added = fleet.start_server(kind)
    plan = fleet.roll_out("plan", "create", "--add", added)

    def count_arrivals():
        with connect(added, kind) as server:
            return server.dbsize() if kind == "redis" else server.stats()[b"curr_items"]

    eventually(lambda: owners(cache).count(added) == 4096 and count_arrivals())
    fleet.cli("rollout", "pause", plan)
    time.sleep(1)
    arrivals = count_arrivals()
    time.sleep(1)
    assert count_arrivals() == arrivals < sum(cache.route(key) == added for key in VALUES)
    fleet.cli("rollout", "abort", plan)
    eventually(lambda: show_rollout(fleet, plan)["state"] == "aborted")
    assert not any(map(fleet.catch_up(cache).previous_node, range(16384)))
    assert read_values(client) == VALUES


def test_refused_scan_falls_back_to_the_overlap(fleet):
    _, cache, client = start_with_values(fleet, "memcached")
    secretive = fleet.start_server("memcached", "-X")
    fleet.finish("plan", "create", "--add", secretive)
    fleet.configure("--overlap=1h")
    plan = fleet.roll_out("plan", "create", "--drain", secretive)
    assert eventually(lambda: list_warnings(fleet, plan)) == ["values-left"]
    assert eventually(lambda: show_rollout(fleet, plan).get("overlap_ends_at"))
    fleet.catch_up(cache)
    assert read_values(client) == VALUES


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_full_target_evicts_old_values_and_gets_the_moving_ones(fleet, kind):
    _, cache, client = start_with_values(fleet, kind)
    options = ["--maxmemory", "5mb", "--maxmemory-policy", "allkeys-lru"] if kind == "redis" else ["-m", "5"]
    added = fleet.start_server(kind, *options)
    # The old and the moving values have one size, so that memcached keeps them in the same slab class.
    moving = {f"new:{number:04}": bytes(1000) for number in range(2000)}
    with connect(added, kind) as server:
        for number in range(8000):
            server.set(f"1000000000:old:{number:04}", bytes(1000))
        before = count_evictions(server)
        # Redis measures the age of a key in seconds.
        time.sleep(2)
        client.mset(moving) if kind == "redis" else client.set_many(moving)
        plan = fleet.finish("plan", "create", "--add", added)
        assert count_evictions(server) > before > 0
    assert list_warnings(fleet, plan) == []
    fleet.catch_up(cache)
    # Redis evicts the oldest of a few random keys, which can all be new.
    assert len(read_values(client, moving)) >= 0.99 * len(moving)


def test_cold_values_do_not_evict_the_hot_ones_of_a_full_redis_target(fleet):
    _, _, client = start_with_values(fleet, "redis")
    added = fleet.start_server("redis", "--maxmemory", "5mb", "--maxmemory-policy", "allkeys-lru")
    # A quarter of these moves, which is more than the target can hold.
    client.mset({f"cold:{number:05}": bytes(1000) for number in range(24000)})
    time.sleep(3)
    hot = {f"1000000000:hot:{number:04}": bytes(1000) for number in range(1000)}
    with connect(added, "redis") as server:
        server.mset(hot)
        plan = fleet.finish("plan", "create", "--add", added)
        assert count_evictions(server) > len(hot)
        # Redis evicts the oldest of a few random keys, which can all be hot.
        assert server.exists(*hot) >= 0.9 * len(hot)
    assert list_warnings(fleet, plan) == []


@pytest.mark.parametrize("denied", [None, "restore", "object"])
def test_idle_strings_move_intact_and_keep_their_idle_time_if_permitted(fleet, denied):
    nodes, cache, client = start_with_values(fleet, "redis")
    values = VALUES | {f"odd:{number}": bytes(range(256)) * number for number in range(100)}
    client.mset(values)
    added = fleet.start_server("redis")
    for node in [*nodes, added] if denied else []:
        with connect(node, "redis") as server:
            server.execute_command("ACL", "SETUSER", "default", f"-{denied}")
    time.sleep(3)
    plan = fleet.finish("plan", "create", "--add", added)
    assert list_warnings(fleet, plan) == []
    with connect(added, "redis") as server:
        assert denied or min(server.object("idletime", key) for key in server.keys("*:key:*")) >= 2
    fleet.catch_up(cache)
    assert read_values(client, values) == values


def count_evictions(server):
    return server.info()["evicted_keys"] if isinstance(server, redis.Redis) else server.stats()[b"evictions"]


def begin_replacement(fleet, kind, overlap="1h"):
    """Begins to replace a server that has values. Returns it, the plan, the cache and a client."""
    options = ["--healing=report", "--probe-timeout=500ms", f"--overlap={overlap}"]
    (source, *_), cache, client = start_with_values(fleet, kind, *options)
    added = fleet.start_server(kind)
    plan = fleet.roll_out("plan", "create", "--add", added, "--drain", source)
    eventually(lambda: source not in owners(cache))
    return source, plan, cache, client


def has_overlap(fleet, cache):
    return any(map(fleet.catch_up(cache).previous_node, range(16384)))


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_source_that_stalls_keeps_its_overlap_and_its_values(fleet, kind):
    source, plan, cache, client = begin_replacement(fleet, kind, overlap="8s")
    with fleet.servers[source].stopped():
        wait_for_status(fleet, "unhealthy", source)
        assert has_overlap(fleet, cache)
    eventually(lambda: fleet.has_succeeded(plan))
    assert list_warnings(fleet, plan) == []
    assert not has_overlap(fleet, cache)
    assert read_values(client) == VALUES


def test_rollout_does_not_wait_for_the_overlap_of_a_dead_source(fleet):
    source, plan, cache, _ = begin_replacement(fleet, "memcached")
    fleet.servers[source].kill()
    eventually(lambda: fleet.has_succeeded(plan))
    assert list_warnings(fleet, plan) == ["values-left"]
    assert not has_overlap(fleet, cache)


@pytest.mark.parametrize("is_controller_down", [False, True])
def test_snapshot_of_a_source_that_restarts_between_two_probes_is_not_moved(fleet, is_controller_down):
    source, plan, cache, client = begin_replacement(fleet, "redis")
    # The source cannot fail three probes in a row during its restart.
    fleet.configure("--probe-interval=2s")
    key = next(key for key in VALUES if cache.topology.previous_node(cache.topology.slot_of(key)) == source)
    with connect(source, "redis") as server:
        server.save()
    client.delete(key)
    if is_controller_down:
        fleet.members[0].kill()
    fleet.servers[source].kill()
    restart(fleet, source)
    if is_controller_down:
        fleet.members[0].start()
    eventually(lambda: fleet.has_succeeded(plan))
    assert not has_overlap(fleet, cache)
    assert client.get(key) is None


@pytest.mark.parametrize("overlap", ["0s", "4s"])
@pytest.mark.parametrize("probe", ["memcached", "tcp"])
@pytest.mark.parametrize("plain_keys", ["false", "true"])
def test_plan_says_which_values_are_kept(fleet, plain_keys, probe, overlap):
    _, cache = start(fleet, f"--plain-keys={plain_keys}", f"--overlap={overlap}", *FAST_MOVES)
    fleet.configure(f"--probe={probe}")
    fleet.catch_up(cache)
    client = fleet.enter_context(closing(MemcachedClient(cache, timeout=TIMEOUT, default_noreply=False)))
    client.set_many(VALUES)
    added = fleet.start_server("memcached")
    plan = fleet.roll_out("plan", "create", "--add", added)
    eventually(lambda: owners(cache).count(added) == 4096)
    used, unused, *_ = (key for key in VALUES if cache.route(key) == added)
    client.get(used)
    eventually(lambda: fleet.has_succeeded(plan))
    fleet.catch_up(cache)
    promises = {
        "the controller moves the values": {used, unused},
        "during the overlap are kept": {used},
        "without their values": set(),
    }
    message = find_check(fleet, plan, "cache-values")["message"]
    assert [keys for words, keys in promises.items() if words in message] == [set(read_values(client, [used, unused]))]


def test_add_without_a_rate_limit_publishes_few_topologies(fleet):
    start_with_values(fleet, "memcached", "--overlap=2s")
    before = fleet.cli("cluster", "show")["epoch"]
    fleet.finish("plan", "create", "--add", fleet.start_server("memcached"))
    assert fleet.cli("cluster", "show")["epoch"] - before <= 5


def test_hashed_long_key_is_reported(fleet):
    (first, *_), cache, client = start_with_values(fleet, "memcached", *FAST_MOVES)
    tag = next(key for key in VALUES if cache.route(key) == first)
    client.set(f"{{{tag}}}".ljust(240, "k"), b"value")
    plan = fleet.finish("plan", "create", "--drain", first)
    assert list_warnings(fleet, plan) == ["values-left"]
    fleet.catch_up(cache)
    assert read_values(client) == VALUES


def test_server_of_another_cluster_is_not_scanned(fleet):
    (first, *_), _, _ = start_with_values(fleet, "memcached", *FAST_MOVES)
    fleet.cli("cluster", "create", "other", "--driver=cache", "--approvals=0")
    fleet.cli("apply", "--cluster=other", "--add", f"localhost:{first.port}")
    fleet.cli_options = ["--cluster=default"]
    plan = fleet.finish("plan", "create", "--drain", first)
    assert list_warnings(fleet, plan) == ["values-left"]
    assert show_rollout(fleet, plan)["progress"]["keys_moved"] == 0


@pytest.mark.parametrize("kind", ["memcached", "redis"])
@pytest.mark.parametrize("side", ["source", "target"])
def test_restart_during_the_move_is_reported(fleet, kind, side):
    (first, second, _), _, _ = start_with_values(fleet, kind, "--healing=report", "--probe-interval=60s")
    plan = fleet.roll_out("plan", "create", "--drain", first, "--overlap=5s")
    time.sleep(4)
    victim = first if side == "source" else second
    fleet.servers[victim].kill()
    restart(fleet, victim)
    eventually(lambda: fleet.has_succeeded(plan))
    assert list_warnings(fleet, plan) == ["values-left"]


def test_strings_move_to_an_older_redis(fleet):
    _, cache, client = start_with_values(fleet, "redis", *FAST_MOVES)
    newer = Node("127.0.0.1", free_port())
    fleet.spawn(
        "newer", ROOT / "target/tools/redis/bin/redis-server", "--port", newer.port, "--bind", newer.host, "--save", ""
    )
    eventually(lambda: socket.create_connection(newer)).close()
    fleet.finish("plan", "create", "--add", newer)
    assert list_warnings(fleet, fleet.finish("plan", "create", "--drain", newer)) == []
    fleet.catch_up(cache)
    assert read_values(client) == VALUES
