"""Tests the memcached adapter on real servers. The topologies are built here, so every step is deterministic."""

import getpass
import itertools
import multiprocessing
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from pymemcache import Client, HashClient, MemcacheClientError, MemcacheIllegalInputError, MemcacheServerError
from pymemcache.client.base import PooledClient
from pymemcache.serde import pickle_serde

from fleet import TIMEOUT, Fleet, eventually, free_port
from slotkeeper import Node, NoRouteError, Topology, _adapter, _breaker, _memcached_server, _memcached_store
from slotkeeper._memcached_server import Server
from slotkeeper.memcached import MemcachedClient

ALL_SLOTS = [0, 16383]
KEYS = [f"key:{number}" for number in range(60)]


class Cluster:
    """Four servers and a replaceable topology. `direct` has connections that bypass the adapter."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.nodes = [fleet.start_server("memcached") for _ in range(4)]
        self.direct = [Client(tuple(node), default_noreply=False, timeout=TIMEOUT) for node in self.nodes]
        self.old, self.new, self.replica, _ = self.direct

    def publish(self, *shards, previous=None, number=1):
        """Divides the slots equally. A shard is a list of server indexes, and `number` 0 means plain keys."""

        def describe(index):
            return self.nodes[index]._asdict() | ({"ownership": 1} if number else {})

        def shard(primary, *replicas, ranges):
            members = {"primary": describe(primary), "replicas": list(map(describe, replicas))}
            return {"id": str(primary), "ranges": ranges} | members

        bounds = [index * 16384 // len(shards) for index in range(len(shards) + 1)]
        document = {"kind": "full", "cluster_id": "c", "generation": 1, "epoch": 1, "unassigned": [], "moving": []}
        document |= {"slots": 16384, "key_hash": "crc16-xmodem", "hash_tag": "{}"}
        document["ownership"] = [[*ALL_SLOTS, number]] if number else []
        document["shards"] = [shard(*nodes, ranges=[[bounds[i], bounds[i + 1] - 1]]) for i, nodes in enumerate(shards)]
        if previous is not None:
            document["shards"].append(shard(previous, ranges=[]))
            move = {"range": ALL_SLOTS, "from": str(previous), "to": str(shards[0][0]), "serving": "to"}
            document["moving"] = [move | {"ownership": number - 1}]
        self.topology = Topology(document)

    def start_move(self, *replicas):
        """Moves all slots from `old`, where the key `k` is `1:k`, to `new`, where it is `2:k`."""
        self.publish([1, *replicas], previous=0, number=2)

    def client(self, **options):
        return self.fleet.enter_context(closing(MemcachedClient(self, **{"timeout": TIMEOUT} | options)))

    def kill(self, index):
        self.fleet.servers[self.nodes[index]].kill()

    def hang(self, index):
        self.fleet.servers[self.nodes[index]].stop()


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("memcached")) as fleet:
        yield Cluster(fleet)


@pytest.fixture
def cluster(shared_cluster):
    for server in shared_cluster.direct:
        server.flush_all()
    shared_cluster.start_move()
    return shared_cluster


@pytest.fixture
def own_cluster(fleet, monkeypatch):
    """A cluster whose servers may fail. A failed server gets no trial during the test."""
    monkeypatch.setattr(_breaker, "DELAY_MIN_SECONDS", TIMEOUT)
    return Cluster(fleet)


@pytest.fixture
def before_request(monkeypatch):
    """A list of functions that run before each request of an adapter, with its node and pymemcache method."""
    hooks, call = [], Server.call

    def intercept(server, command, *arguments):
        for hook in hooks.copy():
            hook(server.node, command)
        return call(server, command, *arguments)

    monkeypatch.setattr(Server, "call", intercept)
    return hooks


@pytest.fixture(autouse=True)
def flush_does_not_wait(monkeypatch):
    """test_markers.py checks that a flush waits for the moves in flight."""
    monkeypatch.setattr(_adapter, "LOCK_USABLE_SECONDS", 0)


def patch_time(monkeypatch, module, **functions):
    """Replaces functions of `time` for one module only, because background threads use them too."""
    monkeypatch.setattr(module, "time", SimpleNamespace(**vars(time) | functions))


def interleave(before_request, position, other):
    """Runs `other` before the request with this position. Returns a list that then holds the result."""
    counter, results = itertools.count(), []

    def hook(*_):
        if next(counter) == position:
            before_request.remove(hook)
            results.append(other())

    before_request[:] = [hook]
    return results


def read_meta(server, stored, flag):
    return int(server.raw_command(f"mg {stored} {flag}").split()[1][1:])


def run_script(client):
    """Returns the results of all commands, on keys that start with the values 41, `b`, `c` and `d`."""
    results = [client.incr("a", 1), client.decr("a", 2), client.incr("missing", 1), client.decr("missing", 1)]
    results += [client.add("b", "x"), client.append("b", ">"), client.prepend("b", "<"), client.append("missing", "x")]
    results += [client.touch("c", 100), client.touch("missing"), client.replace("c", 3), client.replace("missing", 1)]
    results += [client.delete("d"), client.delete("d"), client.get("d", "default"), client.add("d", b"\r\nEND\r\n")]
    value, token = client.gets("c")
    results += [value, client.cas("c", "y", token), client.cas("c", "z", token), client.cas("missing", "z", token)]
    results += [client.gets("missing"), client.gets("missing", 1, 2), list(client.gets_many(["c", "missing"]))]
    results += [client.set("e", b""), client.set_many({"f": 1, b"g": 2}), client.set_multi({}), client.get_many([])]
    results += [client.get_multi([*"abcdef", b"g", "missing"]), client.delete_many("ab"), client.delete_multi([])]
    results += [client.set("e", "expired", -1), client.touch("f", -1), client.get_many(list("abcdef"))]
    return [*results, client.flush_all(), client.get_many(list("abcdef"))]


@pytest.mark.parametrize("layout", ["shards", "copies", "move", "move to copies"])
def test_commands_return_what_pymemcache_returns(cluster, layout):
    values, client = {"a": 41, "b": "b", "c": "c", "d": "d"}, cluster.client()
    cluster.direct[3].set_many(values)
    expected = run_script(cluster.direct[3])
    cluster.publish(*{"shards": [[0], [1], [2]], "copies": [[0, 1], [2, 3]]}.get(layout, [[0]]))
    client.set_many(values)
    if layout.startswith("move"):
        cluster.start_move(*[2] * ("copies" in layout))
    assert run_script(client) == expected


def test_common_commands_take_one_round_trip(cluster, before_request):
    cluster.publish([0])
    client, requests = cluster.client(), []
    client.get("k")  # This raises the marker.
    before_request.append(lambda *request: requests.append(request))
    client.set("k", 1), client.get("k"), client.get("missing"), client.incr("k", 1), client.delete("k")
    client.set_many(dict.fromkeys(KEYS, 1)), client.get_many(KEYS), client.delete_many(KEYS)
    assert len(requests) == 8


@pytest.mark.parametrize("key", ["a b", "a\n", "a\0", "é", "k" * 249])
def test_invalid_key_is_rejected_even_with_ignore_exc(cluster, key):
    client = cluster.client(key_prefix="p:", ignore_exc=True)
    for command in client.get, client.delete, client.touch, lambda key: client.set(key, 1):
        with pytest.raises(MemcacheIllegalInputError):
            command(key)


def test_options_of_pymemcache(cluster):
    client = cluster.client(key_prefix="p:", allow_unicode_keys=True, encoding="utf-8", default_noreply=True)
    assert client.set("é", "ü", noreply=True, flags=7)
    assert cluster.new.get("2:p:é".encode()) == "ü".encode()
    assert client.add("é", "x", noreply=True) is False
    assert client.set("k" * 248, "long") and client.get("k" * 248) == b"long"
    for options in {"hot_ttl": 0.5}, {"adopt": HashClient(["/run/memcached"])}, {"adopt": "host"}, {"unknown": 1}:
        with pytest.raises((TypeError, ValueError), match="|".join(options)):
            cluster.client(**options)


@pytest.mark.parametrize("ttl", [None, 5000, 40 * 24 * 3600])
def test_read_moves_bytes_flags_and_ttl_whatever_the_serde(cluster, ttl):
    class LossySerde:
        serialize = deserialize = staticmethod(lambda *_: (b"lossy", 0))

    data = bytes(range(256)) * 400 + b"\r\nEND\r\n"
    cluster.old.set("1:k", data, int(time.time()) + ttl if ttl else 0, flags=2**32 - 1)
    assert cluster.client(serde=LossySerde()).get("k") == (b"lossy", 0)
    assert (cluster.old.get("1:k"), cluster.new.get("2:k"), cluster.new.get("lock:2:k")) == (None, data, None)
    assert read_meta(cluster.new, "2:k", "f") == 2**32 - 1
    assert read_meta(cluster.new, "2:k", "t") == (pytest.approx(ttl, abs=TIMEOUT) if ttl else -1)


def test_value_with_the_latest_expiry_moves(cluster, monkeypatch):
    cluster.old.set("1:k", "value", 2**31 - 1)
    # The clock of memcached lags by up to a second.
    patch_time(monkeypatch, _memcached_server, time=lambda: time.time() + 2)
    assert cluster.client().get("k") == cluster.new.get("2:k") == b"value"


def test_without_read_previous_only_writes_move(cluster):
    client = cluster.client(read_previous=False)
    cluster.old.set_many({"1:a": 41, "1:b": "old"})
    assert client.get_many("ab") == {}
    assert (client.incr("a", 1), client.set("b", "new")) == (42, True)
    assert cluster.old.get_many(["1:a", "1:b"]) == {}


def test_returning_slot_revives_nothing(cluster):
    client = cluster.client()
    cluster.publish([0])
    client.set("k", "old")
    cluster.publish([0], previous=1, number=3)
    assert client.get("k") is None


def test_concurrent_increments_are_exact(cluster):
    client, barrier = cluster.client(), threading.Barrier(5, timeout=TIMEOUT)
    cluster.old.set_many({f"1:{key}": 100 for key in KEYS}, 600)

    def run(command):
        return [(barrier.wait(), command(key))[1] for key in KEYS]

    with ThreadPoolExecutor(5) as pool:
        reads, *counts = pool.map(run, [client.get] + [lambda key: client.incr(key, 1)] * 4)
    assert None not in reads
    assert {tuple(sorted(results)) for results in zip(*counts, strict=True)} == {(101, 102, 103, 104)}
    assert client.get_many(KEYS) == dict.fromkeys(KEYS, b"104")


@pytest.mark.parametrize("replicas", [[], [2]])
@pytest.mark.parametrize("written", [None, b"new"])
@pytest.mark.parametrize("paused", ["reader", "writer"])
def test_move_never_undoes_a_write_at_any_step(cluster, before_request, monkeypatch, paused, written, replicas):
    # The other client runs while the first is paused, so it cannot wait for the lock.
    patch_time(monkeypatch, _memcached_store, sleep=Mock(side_effect=TimeoutError))
    cluster.start_move(*replicas)
    client = cluster.client()
    for position in itertools.count():
        key = f"k{position}"
        cluster.old.set(f"1:{key}", "old")
        steps = [lambda k=key: client.get(k), lambda k=key: client.set(k, written) if written else client.delete(k)]
        first, second = steps if paused == "reader" else reversed(steps)
        ran = interleave(before_request, position, second)
        first()
        before_request.clear()
        if not ran:
            break
        assert client.get(key) == written
        assert cluster.replica.get(f"2:{key}") in (written, None)
    assert position > 7


@pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 0)])
@pytest.mark.parametrize("change", ["overlap", "new server", "rollback"])
def test_flush_reaches_a_value_that_moves_between_any_two_requests(cluster, before_request, source, target, change):
    client, other = cluster.client(), cluster.client()
    moves = [(source, target, 2), (target, source, 3)] if change == "rollback" else [(source, target, 2)]

    def move_when_due(_, command):
        if command is not Client.flush_all:
            return
        request = next(requests)
        while pending and pending[0][0] == request:
            _, (previous, owner, number) = pending.pop(0)
            cluster.publish([owner], previous=previous, number=number)
            other.get("k")

    for positions in itertools.combinations_with_replacement(range(6), len(moves)):
        before_request.clear()
        cluster.publish([source])
        client.set("k", "old")
        if change != "new server":
            cluster.publish([target], previous=source, number=2)
        requests, pending = itertools.count(), list(zip(positions, moves, strict=True))
        before_request.append(move_when_due)
        assert client.flush_all()
        assert client.get("k") is None, positions


@pytest.mark.parametrize(("primary", "replica"), [(0, 1), (1, 0)])
def test_flush_reaches_a_value_that_a_fill_copies(cluster, before_request, primary, replica):
    def fill():
        if value := cluster.direct[primary].get("1:k"):
            cluster.direct[replica].add("1:k", value)

    cluster.publish([primary, replica])
    for position in range(4):
        cluster.direct[primary].set("1:k", "old")
        interleave(before_request, position, fill)
        assert cluster.client().flush_all()
        assert cluster.direct[replica].get("1:k") is None


def test_move_never_undoes_a_flush_at_any_step(cluster, before_request):
    cluster.start_move(2)
    client = cluster.client()
    for position in range(10):
        cluster.old.set("1:k", "old")
        flushed = interleave(before_request, position, client.flush_all)
        client.get("k")
        assert (flushed, client.get("k"), cluster.replica.get("2:k")) == ([True], None, None)


def test_read_never_misses_while_another_client_moves_the_key(cluster, before_request):
    client = cluster.client()
    for position in range(9):
        key = f"k{position}"
        cluster.old.set(f"1:{key}", "old")
        other = interleave(before_request, position, lambda key=key: client.get(key))
        assert [client.get(key), *other] == [b"old", b"old"]


def test_move_never_combines_a_value_with_the_ttl_of_a_later_write(cluster, before_request):
    def write_as_a_lagging_client(_, command):
        if command is Client.raw_command:
            before_request.clear()
            cluster.old.set("1:k", "new", 5000)

    cluster.old.set("1:k", "old", 1000)
    before_request.append(write_as_a_lagging_client)
    assert cluster.client().gets("k")[0] == b"new"
    assert read_meta(cluster.new, "2:k", "t") > 1000


def test_abandoned_lock_blocks_only_commands_that_depend_on_the_value(cluster):
    client = cluster.client(timeout=1)
    cluster.old.set("1:k", 41)
    cluster.new.set("lock:2:k", "abandoned")
    assert client.get("k") == b"41"
    with pytest.raises(TimeoutError, match="cannot move"):
        client.incr("k", 1)
    assert cluster.old.get("1:k") == b"41"
    assert client.delete("k") is True
    assert (client.get("k"), cluster.new.get("lock:2:k")) == (None, b"abandoned")


def test_mover_with_an_old_lock_stores_and_deletes_nothing(cluster, monkeypatch):
    monkeypatch.setattr(_memcached_store, "LOCK_USABLE_SECONDS", -1)
    cluster.old.set("1:k", "old")
    assert cluster.client().get("k") == b"old"
    assert (cluster.old.get("1:k"), cluster.new.get("2:k")) == (b"old", None)


def test_cas_token_fails_on_another_server_with_the_same_cas_value(own_cluster):
    client = own_cluster.client()
    own_cluster.publish([0])
    client.set("k", "first")
    _, token = client.gets("k")
    own_cluster.publish([1])
    client.set("k", "second")
    assert own_cluster.old.gets("1:k")[1] == own_cluster.new.gets("1:k")[1]
    assert client.cas("k", "third", token) is False
    assert client.cas("k", "third", own_cluster.new.gets("1:k")[1]) is False
    assert client.cas("k", "third", client.gets("k")[1]) is True


def test_every_write_reaches_every_copy(cluster):
    cluster.start_move(2)
    client = cluster.client()
    cluster.old.set("1:k", 1, 5000, flags=9)
    for command, expected in [
        (lambda: client.get("k"), b"1"),
        (lambda: client.incr("k", 1), b"2"),
        (lambda: client.decr("k", 2), b"0"),
        (lambda: client.append("k", "x"), b"0x"),
        (lambda: client.add("k", "ignored"), b"0x"),
        (lambda: client.cas("k", "y", client.gets("k")[1], 5000, flags=9), b"y"),
        (lambda: client.set("k", "z", 5000, flags=9), b"z"),
    ]:
        command()
        assert cluster.new.get("2:k") == cluster.replica.get("2:k") == expected
        assert read_meta(cluster.replica, "2:k", "f") == 9
        assert 4000 < read_meta(cluster.replica, "2:k", "t") <= 5000
    with pytest.raises(MemcacheClientError):
        client.incr("k", 1)
    assert client.touch("k") and read_meta(cluster.replica, "2:k", "t") == -1
    with pytest.raises(MemcacheServerError):
        client.set("k", b"x" * 2**21)
    assert cluster.new.get("2:k") is cluster.replica.get("2:k") is None


@pytest.mark.parametrize("command", ["replace", "append", "prepend", "incr", "decr", "touch", "cas", "add"])
def test_write_that_changes_nothing_leaves_no_different_value_on_a_replica(cluster, command):
    cluster.publish([1, 2])
    cluster.replica.set("1:k", 41)
    if command == "add":
        cluster.new.set("1:k", 7)
    assert not getattr(cluster.client(), command)("k", *[1] * (2 if command == "cas" else 1))
    assert cluster.replica.get("1:k") == cluster.new.get("1:k")


@pytest.mark.parametrize(("first", "second"), list(itertools.product(["set", "incr", "delete"], repeat=2)))
def test_concurrent_writers_leave_no_different_value_on_a_replica(cluster, before_request, first, second):
    cluster.publish([1, 2])
    client = cluster.client()
    for position in range(5):
        before_request.clear()
        client.set("k", 100)
        interleave(before_request, position, lambda: getattr(client, second)("k", 2))
        getattr(client, first)("k", 1)
        assert cluster.replica.get("1:k") in (cluster.new.get("1:k"), None)


@pytest.mark.parametrize("dead", [0, 1])
def test_loss_of_one_copy_causes_no_miss_and_fails_writes(own_cluster, dead):
    own_cluster.publish([0, 1])
    client = own_cluster.client()
    client.set_many(dict.fromkeys(KEYS, 1))
    own_cluster.kill(dead)
    assert client.get_many(KEYS) == dict.fromkeys(KEYS, b"1")
    for write in lambda: client.set("a", 1), lambda: client.incr("a", 1), lambda: client.delete(KEYS[0]):
        with pytest.raises((OSError, MemcacheServerError)):
            write()
    assert client.get_many(["a", KEYS[0]]) == {"a": b"2"}


def test_dead_previous_owner_is_a_miss_but_fails_a_write(own_cluster):
    own_cluster.start_move()
    client = own_cluster.client()
    own_cluster.kill(0)
    assert client.get("k") is None
    for write in client.set, client.incr:
        with pytest.raises(OSError):
            write("k", 1)
    assert client.get("k") == b"1"
    own_cluster.kill(1)
    with pytest.raises((OSError, MemcacheServerError)):
        client.get("k")


@pytest.mark.parametrize("ignore_exc", [False, True])
def test_no_write_succeeds_while_the_previous_owner_stalls(own_cluster, monkeypatch, ignore_exc):
    own_cluster.start_move()
    client = own_cluster.client(timeout=1, ignore_exc=ignore_exc)
    own_cluster.old.set_many({"1:replaced": 1, "1:deleted": 1, "1:counter": 1, "1:idle": 1})
    writes = [
        lambda: client.set("replaced", 2),
        lambda: client.delete("deleted"),
        lambda: client.delete_many(["deleted"]),
        lambda: client.add("counter", 2),
        lambda: client.incr("counter", 1),
        lambda: client.touch("counter", -1),
    ]
    with own_cluster.fleet.servers[own_cluster.nodes[0]].stopped():
        assert client.get("idle") is None
        for write in writes:
            if ignore_exc:
                assert write() is False
            else:
                with pytest.raises(ConnectionError):
                    write()
    monkeypatch.setattr(_breaker.Breaker, "allow", lambda _: True)
    assert client.get_many(["idle", "counter"]) == {"idle": b"1", "counter": b"1"}
    assert client.set("replaced", 3) and client.delete("deleted")
    own_cluster.new.flush_all()  # An eviction must not uncover an old value.
    assert client.get_many(["replaced", "deleted"]) == {}


def test_ignore_exc_returns_failure_values_and_loses_nothing(own_cluster):
    own_cluster.start_move(2)
    client = own_cluster.client(ignore_exc=True, serde=pickle_serde)
    own_cluster.old.set_many({"1:k": 1, "1:corrupt": "x"}, flags=2)
    own_cluster.kill(1)
    assert (client.get_many(["k", "corrupt"]), client.incr("k", 1)) == ({"k": 1}, False)
    assert own_cluster.old.get("1:k") == b"1"
    own_cluster.kill(2)
    assert (client.get("k", 5), client.gets("k"), client.set_many({"k": 1})) == (5, (None, None), ["k"])
    results = client.set("k", 1), client.add("k", 1), client.delete("k"), client.delete_many("k"), client.flush_all()
    assert set(results) == {False}


def test_unassigned_slot_raises_unless_ignored(cluster):
    cluster.topology = Topology(cluster.topology.document | {"shards": [], "moving": [], "unassigned": [ALL_SLOTS]})
    client, lenient = cluster.client(hot=bool), cluster.client(ignore_exc=True, hot=bool)
    for command in client.get, client.get_many, client.delete, client.touch:
        with pytest.raises(NoRouteError):
            command("k")
    assert (lenient.get("k"), lenient.set("k", 1), lenient.touch("k")) == (None, False, False)


@pytest.mark.parametrize("options", [{"timeout": None}, {"timeout": 1, "ignore_exc": True}])
def test_hung_server_costs_one_timeout(own_cluster, monkeypatch, options):
    own_cluster.publish([0], [1])
    client = own_cluster.client(**options)
    client.set_many(dict.fromkeys(KEYS, 1))
    healthy = {key: b"1" for key in KEYS if own_cluster.topology.route(key) == own_cluster.nodes[0]}
    own_cluster.hang(1)
    used, get_connection = [], type(PooledClient("unused").client_pool).get
    monkeypatch.setattr("pymemcache.pool.ObjectPool.get", lambda p: used.append(c := get_connection(p)) or c)
    assert client.get_many(KEYS) == healthy
    for key, command in itertools.product(KEYS, [client.get, client.touch, client.delete]):
        with suppress(ConnectionError):
            command(key)
    assert [connection.server for connection in used].count(own_cluster.nodes[1]) == 1


def test_restarted_server_fails_no_request_on_a_pooled_connection(own_cluster):
    own_cluster.publish([0])
    client = own_cluster.client()
    pool = client._server(own_cluster.nodes[0])._pool.client_pool
    with pool.get_and_release() as first, pool.get_and_release() as second:
        first.version(), second.version()
    client.get("k")
    own_cluster.kill(0)
    own_cluster.fleet.servers[own_cluster.nodes[0]].start()
    eventually(own_cluster.old.version)
    assert client.set("k", 1)
    assert client.incr("k", 1) == 2


def test_breaker_delay_grows_only_after_a_failed_trial(monkeypatch):
    def allows_at(seconds):
        patch_time(monkeypatch, _breaker, monotonic=lambda: seconds)
        return breaker.allow()

    breaker = _breaker.Breaker()
    assert allows_at(100)
    for _ in range(20):
        breaker.record_failure(2)
    assert [allows_at(seconds) for seconds in (101.9, 102.1, 102.2, 104)] == [False, True, False, False]
    breaker.record_failure(1.9)
    assert [allows_at(seconds) for seconds in (122.9, 123.1)] == [False, True]
    breaker.record_success()
    assert allows_at(123.2) and allows_at(123.2)


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("host", ["127.0.0.1", "127.1"])
def test_adoption_keeps_every_value_and_invalidates_the_old_one(cluster, number, host):
    cluster.publish([0], [1], [2], number=number)
    servers = [(host, node.port) for node in cluster.nodes[1:]]
    former = HashClient(servers, key_prefix=b"p:", default_noreply=False, timeout=TIMEOUT)
    client = cluster.client(adopt=former, key_prefix="p:")
    former.set_many(dict.fromkeys(KEYS, 41))
    assert [client.incr(key, 1) for key in KEYS[:20]] == [42] * 20
    assert all([client.delete(key) for key in KEYS[20:40]])
    assert former.get_many(KEYS[20:40]) == {}
    assert client.get_many(KEYS) == dict.fromkeys(KEYS[:20], b"42") | dict.fromkeys(KEYS[40:], b"41")
    assert len(cluster.client(key_prefix="p:").get_many(KEYS)) == 40
    former.set_many(dict.fromkeys(KEYS, 41))
    assert cluster.client(adopt=former).flush_all() and client.get_many(KEYS) == {}


def test_adoption_takes_no_value_of_another_key(cluster):
    cluster.publish([0], number=1798331240)
    client = cluster.client(adopt=lambda key: cluster.nodes[0])
    client.set("k", "value")
    cluster.old.set("179833124:k", "adopted")
    assert (client.get("1798331240:k"), client.delete("1798331240:k")) == (None, False)
    assert client.get_many(["k", "179833124:k"]) == {"k": b"value", "179833124:k": b"adopted"}


@pytest.mark.parametrize("trials", [False, True])
def test_dead_adopted_server_fails_one_write_and_is_empty_until_it_returns(own_cluster, monkeypatch, trials):
    own_cluster.start_move()
    # The server is also an ejected node.
    own_cluster.topology = Topology(own_cluster.topology.document | {"moving": []})
    client, node = own_cluster.client(adopt=lambda key: own_cluster.nodes[0]), own_cluster.nodes[0]
    own_cluster.kill(0)
    with pytest.raises(OSError):
        client.incr("k", 1)
    if trials:
        monkeypatch.setattr(_breaker.Breaker, "allow", lambda _: True)
    results = client.set("k", 1), client.incr("k", 1), client.add("a", 1), client.delete("k"), client.flush_all()
    assert results == (True, 2, True, True, True)
    own_cluster.fleet.servers[node].start()
    eventually(lambda: own_cluster.old.set("k", "adopted"))
    assert client.get("k") == (b"adopted" if trials else None)


def test_read_of_several_keys_reports_a_server_that_rejects_it(fleet):
    (users := fleet.directory / "users").write_text("user:secret\n")
    node = Node("127.0.0.1", free_port())
    fleet.spawn("memcached", "memcached", "-l", node.host, "-p", node.port, "-u", getpass.getuser(), "-Y", users)
    eventually(lambda: socket.create_connection(node)).close()
    cluster = SimpleNamespace(nodes=[node])
    Cluster.publish(cluster, [0])
    with pytest.raises(MemcacheClientError, match="unauthenticated"):
        MemcachedClient(cluster, timeout=TIMEOUT).get_many(KEYS)


def test_previous_owner_precedes_the_adopted_server(cluster):
    client = cluster.client(adopt=lambda key: tuple(cluster.nodes[3]))
    cluster.old.set("1:a", "previous")
    cluster.direct[3].set_many({"a": "adopted", "b": "adopted"})
    assert client.get_many("ab") == {"a": b"previous", "b": b"adopted"}
    assert cluster.direct[3].get_many(["a", "b"]) == {}


def test_hot_reads_spread_and_become_current_after_the_ttl(cluster, before_request):
    cluster.publish([0], [1], [2], [3])
    client, nodes = cluster.client(hot=lambda key: key == "hot", hot_ttl=1), []
    client.set_many({"hot": "old", "cold": "old"})
    before_request.append(lambda node, command: command is Client.gets_many and nodes.append(node))
    assert {client.get("hot") for _ in range(300)} == {b"old"}
    assert len(set(nodes)) == 4 and nodes.count(cluster.topology.route("hot")) < 200
    client.set_many({"hot": "new", "cold": "new"})
    assert (client.get("cold"), client.gets("hot")[0]) == (b"new", b"new")
    # memcached updates its clock only once per second.
    deadline = time.monotonic() + 1 + 1.5
    while time.monotonic() < deadline:
        client.get("hot")
        time.sleep(0.01)
    assert {client.get("hot") for _ in range(100)} == {b"new"}


@pytest.mark.parametrize(("ttl", "limit"), [(0, 5000), (1000, 1000)])
def test_hot_copy_never_outlives_the_value_or_its_own_ttl(cluster, ttl, limit):
    cluster.publish([0], [1], [2], [3])
    client = cluster.client(hot=bool, hot_ttl=5000)
    client.set("hot", "value", ttl)
    for _ in range(300):
        client.get_many(["hot"])
    ttls = [read_meta(server, "hot:5000:1:hot", "t") for server in cluster.direct if server.get("hot:5000:1:hot")]
    assert len(ttls) == 3 and all(0 < remaining <= limit + 2 for remaining in ttls)


def test_hot_copy_in_its_last_second_is_not_copied(cluster):
    cluster.publish([0], [1], [2], [3])
    client, stored, results = cluster.client(hot=bool), "hot:2:1:hot", set()
    for holder in cluster.direct * 50:
        holder.set(stored, "old", 1)
        results.add(client.get("hot"))
        holder.delete(stored)
        assert not any(server.get(stored) for server in cluster.direct)
    assert results == {b"old", None}


def test_hot_read_skips_dead_servers(own_cluster):
    own_cluster.publish([0], [1], [2], [3])
    client = own_cluster.client(hot=bool)
    client.set("hot", "value")
    for index, node in enumerate(own_cluster.nodes):
        if node != own_cluster.topology.route("hot"):
            own_cluster.kill(index)
    assert {client.get("hot") for _ in range(50)} == {b"value"}


def test_forked_child_uses_its_own_connections(cluster):
    client = cluster.client()
    client.set("connect", "")
    inherited = client._server(cluster.nodes[1])

    def round_trip(key):
        assert client.set(key, key) and client.get(key) == key.encode()

    def use_from_threads(prefix):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(round_trip, (prefix + key for key in KEYS)))

    def run_child():
        assert client._server(cluster.nodes[1]) is not inherited
        use_from_threads("child")
        client.close()

    child = multiprocessing.get_context("fork").Process(target=run_child, daemon=True)
    child.start()
    use_from_threads("parent")
    child.join(TIMEOUT)
    assert child.exitcode == 0
    assert len(client.get_many("child" + key for key in KEYS)) == len(KEYS)
