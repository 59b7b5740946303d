"""Tests how the controller treats restarts, version markers and full servers, without the cache clients."""

import binascii
import json
import time

import pytest
import redis

from fleet import FAST_MOVES, ROOT, eventually
from test_failover import connect, get, restart, start
from test_values import SHORT_OVERLAP, list_warnings, show_rollout

KEYS = [f"key:{number}" for number in range(300)]
LATEST_EXPIRY = 2**31 - 1
NEWER_SERVERS = [ROOT / "target/tools/redis/bin/redis-server", ROOT / "target/tools/valkey/bin/valkey-server"]


def read_topology(fleet):
    return json.loads(get(fleet, "/v1/clusters/default/topology"))


def locate(fleet):
    """Returns the port of the owner and the stored key, for each of `KEYS`."""
    topology, places = read_topology(fleet), []
    for key in KEYS:
        slot = binascii.crc_hqx(key.encode(), 0) % 16384
        owner = next(s["primary"] for s in topology["shards"] if any(a <= slot <= b for a, b in s["ranges"]))
        number = next(number for a, b, number in topology["ownership"] if a <= slot <= b)
        places.append((owner["port"], f"{max(number, owner['ownership'])}:{key}"))
    return places


def list_stored_keys(fleet, node):
    return [stored for port, stored in locate(fleet) if port == node.port]


def store_values(fleet, node, kind, *expiry):
    with connect(node, kind) as server:
        for stored in list_stored_keys(fleet, node):
            server.set(stored, b"value", *expiry)


def count_values(fleet, nodes, kind):
    count = 0
    for node in nodes:
        with connect(node, kind) as server:
            count += sum(server.get(stored) == b"value" for stored in list_stored_keys(fleet, node))
    return count


def name_marker(fleet):
    return f"slotkeeper:version:{read_topology(fleet)['cluster_id']}"


def list_run_ids(fleet):
    return {shard["primary"]["port"]: shard["primary"].get("run_id") for shard in read_topology(fleet)["shards"]}


def start_with_source(fleet, kind, *expiry):
    """Starts three servers, of which the first has values. Returns them and the number of values."""
    nodes, _ = start(fleet, SHORT_OVERLAP, *FAST_MOVES, kind=kind)
    if kind == "redis":
        eventually(lambda: all(list_run_ids(fleet).values()))
    store_values(fleet, nodes[0], kind, *expiry)
    count = count_values(fleet, nodes, kind)
    assert count > 50
    return nodes, count


def drain(fleet, source, kind):
    """Drains `source`, and checks that the job has left a marker of the rollout there."""
    before = read_topology(fleet)
    plan = fleet.finish("plan", "create", "--drain", source)
    assert list_warnings(fleet, plan) == []
    with connect(source, kind) as server:
        generation, epoch = map(int, server.get(name_marker(fleet)).split(b"."))
    assert generation == before["generation"]
    assert before["epoch"] < epoch <= read_topology(fleet)["epoch"]


@pytest.mark.parametrize("kind", ["memcached", "redis"])
@pytest.mark.parametrize("old", [None, "1.99999", "no version"])
def test_only_a_job_raises_the_marker(fleet, kind, old):
    (source, *others), count = start_with_source(fleet, kind)
    with connect(source, kind) as server:
        assert server.get(name_marker(fleet)) is None
        if old:
            server.set(name_marker(fleet), old)
    drain(fleet, source, kind)
    assert count_values(fleet, others, kind) == count


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_job_waits_while_the_marker_is_higher(fleet, kind):
    (source, *others), count = start_with_source(fleet, kind)
    higher = b"%d.0" % (read_topology(fleet)["generation"] + 1)
    with connect(source, kind) as server:
        server.set(name_marker(fleet), higher)
        plan = fleet.roll_out("plan", "create", "--drain", source)
        time.sleep(4)
        assert (server.get(name_marker(fleet)), show_rollout(fleet, plan)["progress"]["keys_moved"]) == (higher, 0)
        server.delete(name_marker(fleet))
    eventually(lambda: fleet.has_succeeded(plan))
    assert count_values(fleet, others, kind) == count


def test_marker_is_raised_without_permission_for_scripts(fleet):
    (source, *others), count = start_with_source(fleet, "redis")
    with connect(source, "redis") as server:
        server.execute_command("ACL", "SETUSER", "default", "-eval")
    drain(fleet, source, "redis")
    assert count_values(fleet, others, "redis") == count


@pytest.mark.parametrize("program", ["redis-server", *NEWER_SERVERS], ids=["redis", "redis8", "valkey"])
def test_values_leave_a_full_server(fleet, program):
    (source, *others), _ = start_with_source(fleet, "redis")
    fleet.servers[source].kill()
    fleet.spawn("full", program, "--bind", source.host, "--port", source.port, "--save", "")
    wait_for_run_id(fleet, source)
    store_values(fleet, source, "redis")
    count = count_values(fleet, [source], "redis")
    with connect(source, "redis") as server:
        server.config_set("maxmemory", 1)
        with pytest.raises(redis.OutOfMemoryError):
            server.set("other", "value")
    drain(fleet, source, "redis")
    assert count_values(fleet, others, "redis") == count > 50


def test_latest_expiry_of_memcached_survives_a_move(fleet):
    (source, *others), count = start_with_source(fleet, "memcached", LATEST_EXPIRY)
    drain(fleet, source, "memcached")
    assert count_values(fleet, others, "memcached") == count


def wait_for_run_id(fleet, node):
    def is_published():
        try:
            with connect(node, "redis") as server:
                return list_run_ids(fleet)[node.port] == server.info("server")["run_id"]
        except redis.ConnectionError:
            return False

    eventually(is_published)


@pytest.mark.parametrize("probe", ["auto", "redis"])
def test_snapshot_of_a_restarted_primary_is_hidden(fleet, probe):
    (node, other, _), _ = start_with_source(fleet, "redis")
    # The server cannot fail three probes in a row during its restart.
    fleet.configure(f"--probe={probe}", "--probe-interval=1s", "--healing=report")
    saved, unaffected = list_stored_keys(fleet, node), list_stored_keys(fleet, other)
    with connect(node, "redis") as server:
        server.save()
    fleet.servers[node].kill()
    restart(fleet, node)
    wait_for_run_id(fleet, node)
    with connect(node, "redis") as server:
        assert server.exists(*saved) == len(saved)
    assert count_values(fleet, [node], "redis") == 0
    assert list_stored_keys(fleet, other) == unaffected


def test_run_id_of_a_new_server_does_not_wait_for_the_next_probe(fleet):
    start_with_source(fleet, "redis")
    fleet.configure("--probe-interval=10m")
    added = fleet.start_server("redis")
    fleet.finish("plan", "create", "--add", added)
    wait_for_run_id(fleet, added)
