"""Tests the restarts, fills and rolls of a memcached fleet with replicas. Each fill waits 12 s for the clients."""

import signal
import sys
import threading
import time
from contextlib import closing, contextmanager

import pytest
from pymemcache.exceptions import MemcacheError

from fleet import TIMEOUT, CommandError, Fleet, eventually
from slotkeeper.memcached import MemcachedClient
from test_failover import connect, health, restart, wait_for_status
from test_values import (
    VALUES,
    begin_replacement,
    has_overlap,
    list_warnings,
    read_values,
    show_rollout,
    start_with_values,
)


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        yield fleet
    print((tmp_path / "1.log").read_text()[-4000:])


def add_replicas(fleet, primaries, *options):
    """Adds a replica to each of `primaries`. Returns the replicas and the plan."""
    replicas = [fleet.start_server("memcached", *options) for _ in primaries]
    additions = [f"--add={replica},replica-of={primary}" for replica, primary in zip(replicas, primaries, strict=True)]
    return replicas, fleet.finish("plan", "create", *additions)


def show_node(fleet, node):
    return fleet.cli("node", "show", node)


def wait_until_filled(fleet, node):
    eventually(lambda: health(fleet, node).get("values") == "complete")


def read_afresh(cache):
    """Reads with a new client. An older one has a dead connection to each restarted server, which fails one request."""
    with closing(MemcachedClient(cache, timeout=TIMEOUT)) as client:
        return read_values(client)


def try_write(client, key, value, errors):
    """Sets the key, or deletes it if `value` is `None`. Returns whether that has succeeded."""
    try:
        client.delete(key) if value is None else client.set(key, value)
    except (OSError, MemcacheError) as error:
        errors.append(error)
        return False
    return True


@contextmanager
def changing_values(cache, expected):
    """Sets and deletes the keys of `expected` in the background, and keeps it up to date. Yields the errors."""
    errors, is_done = [], threading.Event()

    def change():
        with closing(MemcachedClient(cache, timeout=TIMEOUT)) as client:
            for number in range(sys.maxsize):
                if is_done.wait(0.002):
                    return
                # Every second key stays idle.
                key = f"key:{2 * (number * 7 % 1000)}"
                value = b"new %d" % number if number % 3 else None
                while not try_write(client, key, value, errors):
                    time.sleep(0.05)
                expected[key] = value
                if value is None:
                    del expected[key]

    thread = threading.Thread(target=change)
    thread.start()
    try:
        yield errors
    finally:
        is_done.set()
        thread.join()


def test_new_replica_is_filled_before_it_replaces_its_primary(fleet):
    (primary, *_), cache, _ = start_with_values(fleet, "memcached")
    replica, expected = fleet.start_server("memcached"), dict(VALUES)
    with changing_values(cache, expected) as errors:
        plan = fleet.finish("plan", "create", f"--add={replica},replica-of={primary}", f"--drain={primary}")
        fleet.catch_up(cache)
    fleet.servers[primary].kill()
    assert (errors, list_warnings(fleet, plan)) == ([], [])
    assert show_rollout(fleet, plan)["progress"]["keys_moved"] > 0
    assert read_afresh(cache) == expected


@pytest.mark.parametrize("probe", ["auto", "memcached"])
def test_replica_takes_over_from_a_primary_that_restarts_between_probes(fleet, probe):
    options = [f"--probe={probe}", "--healing=report"]
    (first, *_), cache, _ = start_with_values(fleet, "memcached", *options)
    [second], _ = add_replicas(fleet, [first])
    # The second restart gives the role back to a former primary.
    for primary, replica in (first, second), (second, first):
        fleet.servers[primary].kill()
        restart(fleet, primary)
        eventually(lambda replica=replica: show_node(fleet, replica)["role"] == "primary")
        fleet.catch_up(cache)
        assert read_afresh(cache) == VALUES
        wait_until_filled(fleet, primary)


def test_ejected_primary_returns_as_a_full_replica(fleet):
    (primary, *_), cache, _ = start_with_values(fleet, "memcached")
    [replica], _ = add_replicas(fleet, [primary])
    fleet.servers[primary].kill()
    eventually(lambda: show_node(fleet, primary)["state"] == "lost")
    restart(fleet, primary)
    wait_until_filled(fleet, primary)
    fleet.servers[replica].kill()
    eventually(lambda: show_node(fleet, primary)["role"] == "primary")
    fleet.catch_up(cache)
    assert read_afresh(cache) == VALUES


def test_shard_whose_nodes_have_all_died_returns(fleet):
    (primary, *_), _, _ = start_with_values(fleet, "memcached", "--max-ejected-percent=60")
    [replica], _ = add_replicas(fleet, [primary])
    fleet.servers[replica].kill()
    wait_for_status(fleet, "unhealthy", replica)
    fleet.servers[primary].kill()
    eventually(lambda: show_node(fleet, primary)["state"] == "lost")
    for node in primary, replica:
        restart(fleet, node)
    wait_until_filled(fleet, replica)
    assert [show_node(fleet, node)["state"] for node in (primary, replica)] == ["active", "active"]


def test_replica_that_is_full_of_old_values_is_filled(fleet):
    (primary, *_), cache, client = start_with_values(fleet, "memcached")
    current = {f"new:{number:04}": bytes(1000) for number in range(3000)}
    client.set_many(current)
    replica = fleet.start_server("memcached", "-m", "8")
    with connect(replica) as server:
        for number in range(12_000):
            server.set(f"1000000000:old:{number:04}", bytes(1000))
        assert server.stats()[b"evictions"] > 0
    plan = fleet.finish("plan", "create", f"--add={replica},replica-of={primary}")
    assert (list_warnings(fleet, plan), health(fleet, replica)["values"]) == ([], "complete")
    fleet.servers[primary].kill()
    eventually(lambda: show_node(fleet, primary)["state"] == "lost")
    fleet.catch_up(cache)
    assert read_values(client, current) == current


def test_long_stall_of_a_source_ends_its_overlap(fleet):
    source, plan, cache, _ = begin_replacement(fleet, "memcached")
    fleet.servers[source].stop()
    time.sleep(25)
    assert has_overlap(fleet, cache)
    eventually(lambda: fleet.has_succeeded(plan))
    assert list_warnings(fleet, plan) == ["values-left"]
    assert not has_overlap(fleet, cache)


def test_replica_that_is_too_small_is_reported_and_keeps_its_primary_from_maintenance(fleet):
    (primary, *_), _, client = start_with_values(fleet, "memcached")
    for number in range(3000):
        client.set(f"large:{number}", bytes(20_000))
    [replica], plan = add_replicas(fleet, [primary], "-m", "5")
    assert (list_warnings(fleet, plan), health(fleet, replica)["values"]) == (["values-left"], "partial")
    assert len(fleet.cli("cluster", "show")["health"]["problems"]) == 1
    with pytest.raises(CommandError, match="could not be filled"):
        fleet.cli("maintenance", "begin", f"--node={primary}", "--wait=1s")


def test_replica_that_could_not_be_filled_does_not_replace_its_primary(fleet):
    (primary, *_), cache, client = start_with_values(fleet, "memcached")
    for number in range(3000):
        client.set(f"large:{number}", bytes(20_000))
    replica = fleet.start_server("memcached", "-m", "5")
    plan = fleet.roll_out("plan", "create", f"--add={replica},replica-of={primary}", f"--drain={primary}")
    eventually(lambda: show_rollout(fleet, plan).get("state_reason") == "blocked")
    assert show_rollout(fleet, plan)["cause"]["code"] == "values-left"
    fleet.catch_up(cache)
    assert read_afresh(cache) == VALUES

    # A restart with more memory is a way on.
    fleet.servers[replica].kill()
    fleet.servers[replica].command[-1] = "64"
    restart(fleet, replica)
    wait_until_filled(fleet, replica)
    fleet.cli("rollout", "resume", plan)
    eventually(lambda: fleet.has_succeeded(plan))
    fleet.servers[primary].kill()
    fleet.catch_up(cache)
    assert read_afresh(cache) == VALUES


def test_half_filled_replica_takes_over_from_a_primary_that_restarts(fleet):
    (primary, *_), cache, _ = start_with_values(fleet, "memcached", "--healing=report", "--bytes-per-second=5000")
    replica = fleet.start_server("memcached")
    plan = fleet.roll_out("plan", "create", f"--add={replica},replica-of={primary}")
    copied = eventually(lambda: show_rollout(fleet, plan)["progress"]["keys_moved"])
    fleet.servers[primary].kill()
    restart(fleet, primary)
    eventually(lambda: show_node(fleet, replica)["role"] == "primary")
    topology = fleet.catch_up(cache)
    assert sum(topology.route(key) == replica for key in read_afresh(cache)) >= copied


def test_roll_keeps_every_value(fleet):
    primaries, cache, _ = start_with_values(fleet, "memcached")
    replicas, _ = add_replicas(fleet, primaries)
    fleet.configure("--approvals=0")
    requests, restarted, expected = fleet.directory / "restarts", [], dict(VALUES)
    requests.touch()
    roll = fleet.spawn("roll", *fleet.command("maintenance", "roll", "--exec", f"echo {{port}} >> {requests}"))
    with changing_values(cache, expected) as errors:
        while len(restarted) < 6:
            [port] = eventually(lambda: requests.read_text().split()[len(restarted) :], "the next restart")
            [node] = [node for node in primaries + replicas if node.port == int(port)]
            fleet.catch_up(cache)
            fleet.servers[node].child.send_signal(signal.SIGTERM)
            fleet.servers[node].child.wait()
            restart(fleet, node)
            restarted.append(node)
        assert roll.child.wait(TIMEOUT) == 0, roll.log.read_text()
        fleet.catch_up(cache)
    assert errors == []
    assert set(restarted) == set(primaries + replicas)
    assert read_afresh(cache) == expected
    for primary in primaries:
        assert show_node(fleet, primary)["role"] == "primary"
