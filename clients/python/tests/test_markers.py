"""Tests on real servers that a client with an outdated topology neither returns nor leaves a replaced value."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pymemcache
import pytest
import redis

from fleet import TIMEOUT, eventually
from slotkeeper import Topology, TopologyCache, _adapter, _markers
from slotkeeper._file import write_topology_file
from slotkeeper._memcached_server import Server
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient, _Server

MARKER = "slotkeeper:version:c"
ERRORS = ConnectionError, redis.ConnectionError


class Lagging:
    """A source of topologies that gets `latest` only after a client has had to wait for it."""

    def __init__(self, topology, latest=None):
        self.known, self.latest, self.looks = topology, latest or topology, 0

    @property
    def topology(self):
        self.looks += 1
        return self.known if self.looks < 5 else self.latest


class Cache:
    """Three servers of one kind."""

    def __init__(self, fleet, kind, *options):
        self.fleet, self.kind = fleet, kind
        self.nodes = [fleet.start_server(kind, *options) for _ in range(3)]
        self.direct = [
            redis.Redis(*node) if kind == "redis" else pymemcache.Client(tuple(node), default_noreply=False)
            for node in self.nodes
        ]
        self.before = self.build(1, [0], 1)
        self.overlap = self.build(2, [1], 2, previous=0)
        self.after = self.build(3, [1], 2)

    def build(self, epoch, owners, number, previous=None, run_id=None):
        shards = [{"id": str(i), "primary": self.nodes[i]._asdict(), "replicas": [], "ranges": []} for i in range(3)]
        for position, index in enumerate(owners):
            shards[index]["ranges"] = [[position * 16384 // len(owners), (position + 1) * 16384 // len(owners) - 1]]
        shards[0]["primary"] |= {"run_id": run_id} if run_id else {}
        move = {"range": [0, 16383], "from": str(previous), "to": str(owners[0]), "serving": "to"}
        return Topology(
            {"kind": "full", "slots": 16384, "key_hash": "crc16-xmodem", "hash_tag": "{}", "cluster_id": "c"}
            | {"generation": 1, "epoch": epoch, "shards": shards, "unassigned": [], "ownership": [[0, 16383, number]]}
            | {"moving": [] if previous is None else [move | {"ownership": number - 1}]}
        )

    def connect(self, source, timeout=TIMEOUT, **options):
        source = SimpleNamespace(topology=source) if isinstance(source, Topology) else source
        if self.kind == "redis":
            return self.fleet.enter_context(RedisClient(source, socket_timeout=timeout, **options))
        return self.fleet.enter_context(closing(MemcachedClient(source, timeout=timeout, **options)))

    def follow_dead_controllers(self, topology):
        """Returns a topology cache that has only its file."""
        path = self.fleet.directory / "topology.json"
        write_topology_file(path, topology)
        source = self.fleet.enter_context(TopologyCache("http://127.0.0.1:1", file=path, wait=1, timeout=0.1))
        source.ready(TIMEOUT)
        return source

    def flush(self, client):
        return client.flushdb() if self.kind == "redis" else client.flush_all()


@pytest.fixture(params=["memcached", "redis"])
def cache(request, fleet):
    return Cache(fleet, request.param)


@pytest.mark.parametrize("latest", ["overlap", "after"])
def test_lagging_client_sets_deletes_and_reads_the_moved_value(cache, latest):
    latest = getattr(cache, latest)
    for key in "set", "deleted", "read":
        cache.connect(cache.before).set(key, "old")
    for key in "set", "deleted", "read":
        assert cache.connect(cache.overlap).get(key) == b"old"
    current = cache.connect(latest)
    current.set("read", "new")

    assert cache.connect(Lagging(cache.before, latest)).set("set", "new")
    assert cache.connect(Lagging(cache.before, latest)).delete("deleted")
    assert cache.connect(Lagging(cache.before, latest)).get("read") == b"new"
    assert (current.get("set"), current.get("deleted")) == (b"new", None)


def test_lagging_increment_counts_once_or_reports_an_error(cache):
    for key in "stays", "moves":
        cache.connect(cache.before).set(key, "41")
    current = cache.connect(cache.overlap)
    current.get("moves")
    assert cache.connect(Lagging(cache.before, cache.overlap)).incr("stays", 1) == 42
    lagging = cache.connect(Lagging(cache.before, cache.overlap))
    if cache.kind == "redis":
        # Redis has created the counter on the previous owner.
        with pytest.raises(redis.ConnectionError, match="may have had no effect.*'moves' has just moved"):
            lagging.incr("moves", 1)
    assert lagging.incr("moves", 1) == 42
    assert (current.get("stays"), current.get("moves")) == (b"42", b"42")


def test_change_that_spares_the_key_repeats_nothing(cache):
    unrelated = cache.build(2, [0], 1)
    cache.connect(unrelated).set("k", "41")
    assert cache.connect(Lagging(cache.before, unrelated)).incr("k", 1) == 42


def test_lagging_flush_reaches_a_server_that_it_did_not_know(cache):
    alone = Topology(cache.before.document | {"shards": cache.before.document["shards"][:1]})
    cache.connect(cache.after).set("k", "old")
    assert cache.flush(cache.connect(Lagging(alone, cache.after)))
    assert cache.connect(cache.after).get("k") is None
    assert [server.get(MARKER) for server in cache.direct] == [b"1.3 all"] * 3


def test_flush_in_an_overlap_outlasts_a_move_in_flight(cache, monkeypatch):
    monkeypatch.setattr(_adapter, "LOCK_USABLE_SECONDS", 2)
    cache.direct[0].set("1:k", "old")
    with ThreadPoolExecutor() as pool:
        flush = pool.submit(cache.flush, cache.connect(cache.overlap))
        eventually(lambda: cache.direct[0].get("1:k") is None)
        time.sleep(0.2)
        cache.direct[1].set("2:k", "old")
        assert flush.result()
    assert cache.direct[1].get("2:k") is None


def test_client_that_cannot_catch_up_fails_until_the_markers_are_deleted(cache, monkeypatch):
    source = cache.follow_dead_controllers(cache.before)
    client, tolerant = cache.connect(source), cache.connect(source, ignore_exc=True)
    client.set("k", "old")
    cache.connect(cache.after).set("k", "new")
    for command in client.get, client.delete, lambda key: client.set(key, 1), lambda key: client.incr(key, 1):
        with pytest.raises(
            ERRORS, match=f"version 1.3 in {MARKER}, but no controller has sent .* a newer one than 1.1"
        ):
            command("k")
    assert (tolerant.get("k"), tolerant.set("k", 1)) == (None, False)
    for server in cache.direct:
        server.delete(MARKER)
    eventually(lambda: client.set("k", "again"), ignore=ERRORS)


def test_client_without_controllers_works_while_it_reaches_most_servers(cache, monkeypatch):
    monkeypatch.setattr(_markers, "CONFIRMATION_SECONDS", 0)
    topology = cache.build(1, [0, 1, 2], 1)
    client = cache.connect(cache.follow_dead_controllers(topology), timeout=1)
    key = next(key for key in map(str, range(100)) if topology.route(key) == cache.nodes[0])
    servers = [cache.fleet.servers[node] for node in cache.nodes]
    with servers[1].stopped():
        assert client.set(key, "one server hangs")
        with servers[2].stopped(), pytest.raises(ERRORS, match="neither a controller nor most cache servers"):
            client.set(key, "the other side may have failed this server over")
    # A host that refuses the connection shows that the network works.
    for server in servers[1:]:
        server.kill()
    eventually(lambda: client.set(key, "two servers have stopped"), ignore=ERRORS)


def test_client_without_controllers_notices_a_failover_that_its_server_has_missed(cache, monkeypatch):
    monkeypatch.setattr(_markers, "CONFIRMATION_SECONDS", 0)
    client = cache.connect(cache.follow_dead_controllers(cache.before))
    client.set("k", "old")
    cache.direct[1].set(MARKER, "1.3")
    with pytest.raises(ERRORS, match="version 1.3"):
        client.get("k")


def test_commands_at_rest_take_one_round_trip(cache, monkeypatch):
    cache.connect(cache.before).get("k")
    target, name = (_Server, "send") if cache.kind == "redis" else (Server, "call")
    requests, send = [], getattr(target, name)
    monkeypatch.setattr(target, name, lambda *arguments: (requests.append(1), send(*arguments))[1])
    client = cache.connect(cache.before)
    assert [client.set("k", 1), client.incr("k", 1), client.get("k"), client.delete("k")] == [True, 2, b"2", True]
    assert len(requests) == 4


def test_markers_only_rise_under_concurrent_clients(cache):
    topologies = [cache.build(epoch, [0], 1) for epoch in range(5, 13)]
    clients = [cache.connect(Lagging(topology, topologies[-1])) for topology in topologies]
    barrier = threading.Barrier(len(clients), timeout=TIMEOUT)
    cache.direct[0].set(MARKER, "damaged")
    with ThreadPoolExecutor(len(clients)) as pool:
        assert all(pool.map(lambda client: (barrier.wait(), client.set("k", 1))[1], clients))
    assert [server.get(MARKER) for server in cache.direct] == [b"1.12 all"] * 3


def test_client_that_hears_of_a_restore_marks_the_servers_that_the_backup_lacks(cache):
    source, cut_off = SimpleNamespace(topology=cache.after), cache.connect(cache.follow_dead_controllers(cache.after))
    client = cache.connect(source)
    assert client.set("k", "old") and cut_off.get("k") == b"old"
    shards = cache.before.document["shards"][:1]
    source.topology = Topology(cache.before.document | {"generation": 2, "shards": shards})
    client.set("k", "new")
    with pytest.raises(ERRORS, match=r"version 2\.1"):
        cut_off.get("k")


def test_lagging_pipeline_repeats_its_reads_and_replacements_only(fleet):
    cache = Cache(fleet, "redis")
    latest = cache.build(2, [0, 1], 1)
    stays, moves = ([k for k in map(str, range(20)) if latest.route(k) == node] for node in cache.nodes[:2])
    cache.connect(latest).mset({stays[0]: 41, moves[0]: "read", moves[1]: "old", moves[2]: 41})
    pipeline = cache.connect(Lagging(cache.before, latest)).pipeline()
    pipeline.get(moves[0]).incr(stays[0]).set(moves[1], "new").incr(moves[2])
    *replies, error = pipeline.execute(raise_on_error=False)
    assert replies == [b"read", 42, True] and "may have had no effect" in str(error)
    assert cache.connect(latest).mget(stays[0], moves[1], moves[2]) == [b"42", b"new", b"41"]


def test_lagging_transaction_that_begins_with_a_deletion_is_repeated(fleet):
    cache = Cache(fleet, "redis")
    cache.connect(cache.overlap).rpush("k", "old")
    pipeline = cache.connect(Lagging(cache.before, cache.overlap)).pipeline(transaction=True)
    assert pipeline.delete("k").rpush("k", "new").expire("k", 500).execute() == [1, 1, True]
    assert cache.connect(Lagging(cache.before, cache.overlap)).expire("k", 9000)
    assert cache.direct[1].lrange("2:k", 0, -1) == [b"new"] and cache.direct[1].ttl("2:k") > 500


def test_unused_redis_database_has_the_marker_of_database_0(fleet):
    cache = Cache(fleet, "redis")
    assert cache.connect(cache.before, db=2).set("k", 1)
    assert redis.Redis(*cache.nodes[0], db=2).get(MARKER) == b"1.1 all"
    cache.direct[0].set(MARKER, "1.2")
    for _ in range(3):
        with pytest.raises(redis.ConnectionError, match=r"version 1\.2"):
            cache.connect(cache.follow_dead_controllers(cache.before), db=3).set("k", 1)


def test_full_redis_takes_the_marker_and_gives_its_values_away(fleet):
    cache = Cache(fleet, "redis")
    cache.connect(cache.before).mset({"read": 1, "counter": 1})
    cache.direct[0].config_set("maxmemory", 1)
    client = cache.connect(cache.overlap)
    assert (client.get("read"), client.incr("counter")) == (b"1", 2)
    assert (cache.direct[0].keys(), cache.direct[0].get(MARKER)) == ([MARKER.encode()], b"1.2 all")


def test_full_memcached_that_does_not_evict_takes_the_marker(fleet):
    cache = Cache(fleet, "memcached", "-M", "-m", 2, "-n", 100)
    cache.connect(cache.before).set("k", 1)
    with pytest.raises(pymemcache.MemcacheServerError):
        for start in range(0, 10**6, 100):
            cache.direct[0].set_many({f"filler:{number}": 1 for number in range(start, start + 100)})
    assert cache.connect(cache.overlap).get("k") == b"1"
    assert cache.direct[0].get(MARKER) == b"1.2 all"


@pytest.mark.parametrize(("rules", "marker"), [("~* +@all -eval -info", b"1.2 all"), ("~*:app:* +@all", None)])
def test_redis_user_with_few_permissions_keeps_working(fleet, caplog, rules, marker):
    cache = Cache(fleet, "redis")
    for server in cache.direct:
        server.execute_command("ACL SETUSER", "app", "on", ">secret", *rules.split())
    cache.direct[0].set("1:app:k", 41)
    client = cache.connect(cache.overlap, username="app", password="secret")
    assert client.pipeline().incr("app:k").get("app:k").execute() == [42, b"42"]
    assert cache.direct[0].get(MARKER) == marker
    assert ("refuses the version marker" in caplog.text) == (marker is None)


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_restarted_redis_serves_no_old_value_before_the_controller_notices(fleet, has_snapshot):
    cache = Cache(fleet, "redis", "--dir", fleet.directory)
    server = cache.direct[0]
    source = SimpleNamespace(topology=cache.build(1, [0], 1, run_id=server.info()["run_id"]))
    client = cache.connect(source)
    client.set("k", "old")
    assert not has_snapshot or server.save()
    client.set("k", "new")
    fleet.servers[cache.nodes[0]].kill()
    fleet.servers[cache.nodes[0]].start()
    eventually(server.ping, ignore=ERRORS)
    if has_snapshot:
        with pytest.raises(redis.ConnectionError, match="has restarted with old values"):
            client.get("k")
        source.topology = cache.build(2, [0], 2, run_id=server.info()["run_id"])
    assert client.get("k") is None
