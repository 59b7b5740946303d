"""Tests both adapters on real memcached and Redis servers, during the overlap of a real rollout."""

import itertools
import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pymemcache
import pytest
import redis
from pymemcache.serde import pickle_serde

from fleet import TIMEOUT, Fleet, eventually
from slotkeeper import slot_of_key
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient

KINDS = ["memcached", "redis"]
NODE_ERRORS = (OSError, pymemcache.MemcacheError, redis.RedisError)


class ScaleOut:
    """Two servers. `old` and `new` are direct connections that bypass the adapter."""

    def __init__(self, fleet, kind):
        self.fleet, self.kind = fleet, kind
        fleet.start_controllers()
        self.nodes = [fleet.start_server(kind) for _ in range(2)]
        fleet.assign(self.nodes[0])
        self.cache = fleet.cache()
        eventually(lambda: self.cache.topology.node(0))
        self.old, self.new = (fleet.enter_context(closing(self.connect(node))) for node in self.nodes)
        self.client = self.adapter()
        self.keys = (f"key:{number}" for number in itertools.count())

    def connect(self, node):
        if self.kind == "redis":
            return redis.Redis(*node, socket_timeout=TIMEOUT)
        return pymemcache.Client(tuple(node), default_noreply=False, timeout=TIMEOUT)

    def adapter(self, **options):
        if self.kind == "redis":
            client = RedisClient(self.cache, socket_timeout=TIMEOUT, socket_connect_timeout=TIMEOUT, **options)
        else:
            client = MemcachedClient(self.cache, timeout=TIMEOUT, connect_timeout=TIMEOUT, **options)
        return self.fleet.enter_context(closing(client))

    def start(self, overlap="3600s"):
        self.fleet.configure("--slots-per-second=100000", "--slots-per-move=1024", "--overlap", overlap)
        self.fleet.roll_out("node", "add", self.nodes[1])
        self.wait_until_owner_changed()
        return self

    def wait_until_owner_changed(self):
        eventually(lambda: list(map(self.cache.topology.node, range(16384))).count(self.nodes[1]) == 8192)

    def moving_key(self):
        return next(
            key for key in itertools.islice(self.keys, 1000) if self.cache.topology.previous_node(slot_of_key(key))
        )

    def new_ttl(self, key):
        return self.new.ttl(key) if self.kind == "redis" else int(self.new.raw_command(f"mg {key} t").split(b"t")[1])


@pytest.fixture(scope="module")
def move(request, tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp(request.param)) as fleet:
        yield ScaleOut(fleet, request.param).start()


on_both = pytest.mark.parametrize("move", KINDS, indirect=True)


@on_both
@pytest.mark.parametrize("ttl", [None, 5000])
def test_miss_moves_the_value_with_its_ttl(move, ttl):
    key = move.moving_key()
    move.old.set(key, b"", *([ttl] if ttl else []))
    assert move.client.get(key) == b""
    assert (move.old.get(key), move.new.get(key)) == (None, b"")
    assert 4000 < move.new_ttl(key) <= 5000 if ttl else move.new_ttl(key) == -1


@on_both
def test_get_many_finds_values_on_both_owners(move):
    values = {key: key.encode() for key in itertools.islice(move.keys, 50)}
    for key, value in values.items():
        move.old.set(key, value)
    assert 0 < len(move.adapter(read_previous=False).get_many(values)) < 50
    assert move.client.get_many([*values, move.moving_key()]) == values


@on_both
@pytest.mark.parametrize("read_previous", [True, False])
def test_set_and_delete_invalidate_both_owners(move, read_previous):
    key, client = move.moving_key(), move.adapter(read_previous=read_previous)
    move.old.set(key, b"old")
    client.set(key, b"new", 5000)
    assert (move.old.get(key), move.new.get(key)) == (None, b"new")
    assert 4000 < move.new_ttl(key) <= 5000
    move.old.set(key, b"old")
    assert client.get(key) == b"new"
    client.delete(key)
    assert (move.old.get(key), move.new.get(key), client.get(key, "default")) == (None, None, "default")


@on_both
@pytest.mark.parametrize("written", [None, b"new"])
def test_slow_reader_does_not_undo_a_write_or_delete(move, monkeypatch, written):
    key, reader = move.moving_key(), move.adapter()
    owner, method = reader.client_for(key), "set" if move.kind == "redis" else "add"
    store = getattr(owner, method)

    def store_after_the_writer(*arguments, **options):
        if written:
            move.client.set(key, written)
        else:
            move.client.delete(key)
        return store(*arguments, **options)

    monkeypatch.setattr(owner, method, store_after_the_writer)
    move.old.set(key, b"old")
    assert reader.get(key) == b"old"
    assert move.client.get(key) == written


@on_both
def test_move_never_combines_a_value_with_the_ttl_of_a_later_write(move, monkeypatch):
    key, reader = move.moving_key(), move.adapter()
    _, previous = reader._route(key)
    # A lagging writer updates the previous owner after each of the reader's round trips to it.
    library, name = (redis.client.Pipeline, "execute") if move.kind == "redis" else (previous, "gets_many")
    for target, method in (library, name), (previous, "mget" if move.kind == "redis" else "get_many"):
        read = getattr(target, method)
        monkeypatch.setattr(target, method, lambda *args, read=read: (read(*args), move.old.set(key, b"new", 5000))[0])
    move.old.set(key, b"old", 100)
    assert reader.get(key) == b"old"
    assert move.old.get(key) == b"new" if move.new.get(key) is None else move.new_ttl(key) <= 100


@on_both
def test_read_between_the_two_deletes_restores_nothing(move, monkeypatch):
    key, writer = move.moving_key(), move.adapter()
    owner = writer.client_for(key)
    delete = owner.delete
    monkeypatch.setattr(owner, "delete", lambda key: (delete(key), move.client.get(key)))
    move.old.set(key, b"old")
    writer.delete(key)
    assert move.client.get(key) is None


@on_both
def test_other_commands_see_the_moved_value(move):
    key = move.moving_key()
    move.old.set(key, b"41")
    assert move.client.client_for(key).incr(key, 1) == 42
    assert (move.old.get(key), move.new.get(key)) == (None, b"42")


@on_both
def test_options_that_break_routing_are_rejected(move):
    for option in ["connection_pool"] if move.kind == "redis" else ["key_prefix", "default_noreply"]:
        with pytest.raises(ValueError, match=option):
            move.adapter(**{option: "x"})


@pytest.mark.parametrize("move", ["memcached"], indirect=True)
def test_memcached_move_keeps_flags_and_long_ttls(move):
    pickling, days_40 = move.adapter(serde=pickle_serde), 40 * 24 * 3600
    for mover in move.client, pickling:
        key = move.moving_key()
        data, flags = pickle_serde.serialize(key, {"a": 1})
        move.old.set(key, data, move.old.stats()[b"time"] + days_40, flags=flags)
        mover.get(key)
        assert move.new_ttl(key) == pytest.approx(days_40, abs=1000)
        assert pickling.get(key) == {"a": 1}


@pytest.mark.parametrize("kind", KINDS)
def test_dead_previous_owner_is_a_miss_but_fails_a_write(fleet, kind):
    move = ScaleOut(fleet, kind).start()
    key = move.moving_key()
    fleet.servers[move.nodes[0]].kill()
    assert move.client.get(key) is None
    with pytest.raises(NODE_ERRORS):
        move.client.set(key, b"new")
    assert move.client.get(key) == b"new"
    fleet.servers[move.nodes[1]].kill()
    with pytest.raises(NODE_ERRORS):
        move.client.get(key)


@pytest.mark.parametrize("kind", KINDS)
def test_forked_child_follows_changes_on_its_own_connections(fleet, kind):
    move = ScaleOut(fleet, kind)
    move.client.set("connect", b"")
    inherited = move.client.client_for("connect")

    def round_trip(key):
        move.client.set(key, key)
        assert move.client.get(key) == key.encode()

    def use_from_threads(prefix):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(round_trip, (f"{prefix}:{number}" for number in range(100))))

    def run_child():
        assert move.client.client_for("connect") is not inherited
        move.wait_until_owner_changed()
        use_from_threads("child")
        move.client.close()
        move.cache.close()

    child = multiprocessing.get_context("fork").Process(target=run_child)
    child.start()
    fleet.callback(child.kill)
    move.start(overlap="1ms")
    use_from_threads("parent")
    child.join(TIMEOUT)
    assert child.exitcode == 0
    # The adapter needs no controller.
    fleet.members[0].kill()
    eventually(lambda: move.cache.error)
    keys = [f"child:{number}" for number in range(100)]
    assert len(move.client.get_many(keys)) == 100
    assert 0 < sum(move.new.get(key) is not None for key in keys) < 100
