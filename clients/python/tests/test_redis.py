"""Tests the Redis adapters on real servers. Most tests run with both the synchronous and the asyncio adapter."""

import asyncio
import inspect
import itertools
import multiprocessing
import random
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import redis
import redis.retry
from redis.backoff import NoBackoff

from fleet import ROOT, TIMEOUT, Fleet, eventually, free_port
from slotkeeper import Node, NoRouteError, Topology, _adapter, _redis_commands, _redis_move, slot_of_key
from slotkeeper._redis_router import Command
from slotkeeper.redis import AsyncRedisClient, RedisClient, _Server

BINARY_VALUE = b"\xff\x00\xfe"
VALUES = {
    "string": (["SET", "text"], lambda client, key: client.get(key)),
    "empty": (["SET", ""], lambda client, key: client.get(key)),
    "hash": (["HSET", "book", 1, "pen", 2], lambda client, key: client.hgetall(key)),
    "list": (["RPUSH", "a", "b"], lambda client, key: client.lrange(key, 0, -1)),
    "set": (["SADD", "a", "b"], lambda client, key: client.smembers(key)),
    "zset": (["ZADD", 1.5, "a"], lambda client, key: client.zrange(key, 0, -1, withscores=True)),
    "stream": (["XADD", "1-1", "a", "b"], lambda client, key: client.xrange(key)),
    "hyperloglog": (["PFADD", "a", "b"], lambda client, key: client.pfcount(key)),
}


def build_topology(owners, previous=None, number=2):
    """Gives the owners equal shares under one ownership number. `previous` had all slots under the number before."""
    shards = [{"id": str(node), "primary": node._asdict(), "replicas": [], "ranges": []} for node in owners]
    moving = []
    for index, shard in enumerate(shards):
        slots = [index * 16384 // len(owners), (index + 1) * 16384 // len(owners) - 1]
        shard["ranges"] = [slots]
        move = {"range": slots, "from": str(previous), "to": shard["id"], "serving": "to", "ownership": number - 1}
        moving += [move] if previous else []
    if previous:
        shards.append({"id": str(previous), "primary": previous._asdict(), "replicas": [], "ranges": []})
    return Topology(
        {"kind": "full", "slots": 16384, "key_hash": "crc16-xmodem", "hash_tag": "{}", "cluster_id": "test"}
        | {"generation": 1, "epoch": 1, "shards": shards, "unassigned": [], "moving": moving}
        | {"ownership": [[0, 16383, number]] if number else []}
    )


class Blocking:
    """Runs the methods of an asyncio adapter or pipeline on an event loop in another thread."""

    def __init__(self, target, loop):
        self.target, self.loop = target, loop

    def __getattr__(self, name):
        async def call(*args, **options):
            result = getattr(self.target, name)(*args, **options)
            if inspect.isasyncgen(result):
                return [item async for item in result]
            result = await result if inspect.isawaitable(result) else result
            return Blocking(result, self.loop) if hasattr(result, "execute") else result

        return lambda *args, **options: asyncio.run_coroutine_threadsafe(call(*args, **options), self.loop).result()


@pytest.fixture(scope="module")
def loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture(scope="module")
def shared_fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("redis")) as fleet:
        for _ in range(4):
            fleet.start_server("redis")
        yield fleet


@pytest.fixture
def nodes(shared_fleet):
    for node in shared_fleet.servers:
        connect(node).flushall()
    return list(shared_fleet.servers)


@pytest.fixture(scope="module")
def redis_8(tmp_path_factory):
    """A server whose DUMP payloads are too new for the system's Redis, unless that is as new."""
    with Fleet(tmp_path_factory.mktemp("redis-8")) as fleet:
        node = Node("127.0.0.1", free_port())
        binary = ROOT / "target/tools/redis/bin/redis-server"
        fleet.spawn("redis-8", binary, "--bind", node.host, "--port", node.port, "--save", "")
        eventually(lambda: connect(node).ping(), ignore=(redis.ConnectionError,))
        yield node


@pytest.fixture(params=["sync", "asyncio"])
def adapter(request, loop):
    """Returns a function that creates an adapter for a topology."""
    with ExitStack() as stack:

        def create(topology, **options):
            cache, options = SimpleNamespace(topology=topology), {"socket_timeout": TIMEOUT} | options
            if request.param == "sync":
                return stack.enter_context(RedisClient(cache, **options))
            client = Blocking(AsyncRedisClient(cache, **options), loop)
            stack.callback(client.aclose)
            return client

        yield create


@pytest.fixture
def move(nodes):
    """An overlap in which a key `k` moves from `1:k` on `old` to `2:k` on `new`."""
    return SimpleNamespace(topology=build_topology([nodes[1]], nodes[0]), old=connect(nodes[0]), new=connect(nodes[1]))


@pytest.fixture
def round_trips(monkeypatch):
    """Lists the server of each round trip that an adapter starts, except to raise a marker."""
    started, send = [], _Server.send

    def record(server, calls):
        if not all(map(is_for_marker, calls)):
            started.append(calls[0].node)
        return send(server, calls)

    monkeypatch.setattr(_Server, "send", record)
    return started


@pytest.fixture(autouse=True)
def flush_does_not_wait(monkeypatch):
    """test_markers.py checks that a flush waits for the moves in flight."""
    monkeypatch.setattr(_adapter, "LOCK_USABLE_SECONDS", 0)


def is_for_marker(call):
    return b"slotkeeper:version:test" in call.args


def list_values(server):
    return [key for key in server.keys() if not key.startswith(b"slotkeeper:version:")]


def connect(node, **options):
    return redis.Redis(*node, socket_timeout=TIMEOUT, retry=redis.retry.Retry(NoBackoff(), 0), **options)


def start(client, *args):
    """Starts a command of a synchronous adapter. The result yields the next call to a server, and then sends it."""
    operation, replies = client._router.execute(Command(args, {})), None
    while True:
        try:
            calls = operation.send(replies)
        except StopIteration as stop:
            return stop.value
        yield [call.args[0] for call in calls if not is_for_marker(call)]
        replies = [client._send(call.node, [call]) for call in calls]


def finish(steps):
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            return stop.value


@pytest.mark.parametrize("options", [{"protocol": 2}, {"protocol": 3, "decode_responses": True}], ids=str)
def test_read_moves_a_value_of_any_type_with_its_ttl(adapter, nodes, move, options):
    client, reference = adapter(move.topology, **options), connect(nodes[0], **options)
    for (kind, ((name, *arguments), read)), ttl in itertools.product(VALUES.items(), [None, 5000]):
        key = f"{kind}:{ttl}"
        move.old.execute_command(name, f"1:{key}", *arguments)
        if ttl:
            move.old.expire(f"1:{key}", ttl)
        expected, payload = read(reference, f"1:{key}"), move.old.dump(f"1:{key}")
        assert read(client, key) == read(client, key) == expected
        assert kind == "set" or move.new.dump(f"2:{key}") == payload  # The order of a set's members can change.
        assert 4000 < move.new.ttl(f"2:{key}") <= 5000 if ttl else move.new.ttl(f"2:{key}") == -1
    assert (len(list_values(move.old)), len(list_values(move.new))) == (0, 2 * len(VALUES))


def test_read_of_the_wrong_type_keeps_the_value(adapter, move):
    client = adapter(move.topology)
    move.old.hset("1:a", "field", 1)
    move.old.hset("1:b", "field", 1)
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        client.get("a")
    assert client.mget("b") == [None]
    assert client.hgetall("a") == client.hgetall("b") == {b"field": b"1"}


@pytest.mark.parametrize("read_previous", [True, False])
def test_writes_see_the_value_of_the_previous_owner(adapter, move, read_previous):
    client = adapter(move.topology, read_previous=read_previous)
    move.old.mset({"1:counter": 41, "1:taken": "old", "1:replaced": "old", "1:deleted": "old", "1:read": "old"})
    move.old.hset("1:cart", mapping={"book": 1})
    move.old.expire("1:cart", 5000)
    assert client.incr("counter") == 42
    assert client.set("taken", "new", nx=True) is None
    assert client.set("replaced", "new") is True
    assert client.delete("deleted", "absent") == 1
    assert client.hset("cart", "pen", 2) == 1
    assert (client.hlen("cart"), client.ttl("cart") > 4000) == (2, True)
    assert client.mget("taken", "replaced", "deleted") == [b"old", b"new", None]
    assert client.get("read") == (b"old" if read_previous else None)
    assert list_values(move.old) == ([] if read_previous else [b"1:read"])


def test_owner_wins_over_a_lagging_writer(adapter, move):
    client = adapter(move.topology)
    move.new.set("2:k", 10)
    move.old.set("1:k", 1)
    assert (client.get("k"), client.incr("k"), len(list_values(move.old))) == (b"10", 11, 0)


def test_concurrent_increments_are_exact(adapter, move):
    client, keys = adapter(move.topology), [f"counter:{number}" for number in range(30)]
    move.old.mset({f"1:{key}": 100 for key in keys})
    barrier = threading.Barrier(4, timeout=TIMEOUT)

    def increment(_):
        for key in keys:
            barrier.wait()
            client.incr(key)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(4)))
    assert client.mget(keys) == [b"104"] * len(keys)


@pytest.mark.parametrize(
    "writes, expected",
    [([["DEL"]], None), ([["SET", 7]], b"7"), ([["INCR"], ["INCR"]], b"43"), ([["GET"]], b"41")],
    ids=["delete", "set", "incr", "get"],
)
def test_interleavings_with_a_reader_that_moves(move, writes, expected):
    client = RedisClient(SimpleNamespace(topology=move.topology), socket_timeout=TIMEOUT)
    for seed in range(60):
        generator = random.Random(seed)
        move.old.set(f"1:{seed}", 41)
        running = [start(client, name, seed, *rest) for name, *rest in [["GET"], *writes]]
        while running:
            steps = generator.choice(running)
            try:
                for _ in range(generator.randint(1, 4)):
                    next(steps)
            except StopIteration as stop:
                assert stop.value is not None or expected is None, f"seed {seed}"
                running.remove(steps)
        assert (len(list_values(move.old)), move.new.get(f"2:{seed}")) == (0, expected), f"seed {seed}"


@pytest.mark.parametrize("pause_before", [["DUMP", "PTTL"], ["RESTORE"], ["DEL"]], ids=str)
def test_stalled_mover_does_not_undo_a_delete(move, pause_before):
    reader, writer = (RedisClient(SimpleNamespace(topology=move.topology), socket_timeout=TIMEOUT) for _ in range(2))
    writer._router.lock_wait_seconds = 0
    move.old.set("1:k", 41)
    steps = start(reader, "GET", "k")
    assert pause_before in steps
    assert writer.get("k") == b"41"
    with pytest.raises(redis.TimeoutError, match="another client has the move lock"):
        writer.incr("k")
    assert writer.delete("k") == 1
    finish(steps)
    assert (len(list_values(move.old)), len(list_values(move.new))) == (0, 0)


def test_mover_with_an_old_lock_stores_nothing(move, monkeypatch):
    monkeypatch.setattr(_redis_move, "LOCK_USABLE_SECONDS", 0)
    move.old.set("1:k", 41)
    assert RedisClient(SimpleNamespace(topology=move.topology), socket_timeout=TIMEOUT).get("k") == b"41"
    assert (move.old.get("1:k"), len(list_values(move.new))) == (b"41", 0)


def test_cancelled_command_completes_its_move(move):
    async def cancel():
        async with AsyncRedisClient(SimpleNamespace(topology=move.topology), socket_timeout=TIMEOUT) as client:
            task = asyncio.create_task(client.get("k"))
            while not move.new.exists("lock:2:k") and not task.done():
                await asyncio.sleep(0)
            assert task.cancel()

    move.old.set("1:k", 41)
    asyncio.run(cancel())
    assert (list_values(move.old), list_values(move.new)) == ([], [b"2:k"])


def test_rejected_restore_loses_nothing(adapter, nodes, redis_8):
    old, new = connect(redis_8), connect(nodes[0])
    old.flushall()
    old.set("1:string", BINARY_VALUE, ex=5000)
    for key in "1:hash", "1:replaced", "1:deleted":
        old.hset(key, "field", 1)
    options = {}
    if new.info()["redis_version"] >= old.info()["redis_version"]:
        # This system's Redis accepts the payloads, so an ACL rejects them.
        for server in old, new:
            server.execute_command("ACL SETUSER", "limited", "on", ">secret", "~*", "+@all", "-restore")
        options = {"username": "limited", "password": "secret"}
    client = adapter(build_topology([nodes[0]], redis_8), **options)
    assert client.get("string") == new.get("2:string") == BINARY_VALUE
    assert 4000 < new.ttl("2:string") <= 5000
    with pytest.raises(redis.ResponseError, match=f"cannot move key b'1:hash' from {redis_8} to {nodes[0]}"):
        client.hset("hash", "other", 2)
    assert client.hgetall("hash") == {b"field": b"1"}
    assert (client.set("replaced", "new", ex=5000), client.delete("deleted")) == (True, 1)
    assert (list_values(old), sorted(list_values(new))) == ([b"1:hash"], [b"2:replaced", b"2:string"])


def create_user(nodes, rules):
    for node in nodes:
        connect(node).execute_command("ACL SETUSER", "application", "reset", "on", ">secret", *rules.split())
    return {"username": "application", "password": "secret"}


@pytest.mark.parametrize("transaction", [None, True, False])
def test_pipeline_never_misses_a_value_that_cannot_move(adapter, nodes, move, transaction):
    client, value = adapter(move.topology, **create_user(nodes, "~* +@all -restore")), {b"field": b"1"}
    move.old.hset("1:k", mapping=value)
    assert client.pipeline(transaction).hgetall("k").exists("k").execute() == [value, 1]
    take = client.pipeline(transaction).hgetall("k").delete("k").exists("k")
    if transaction is False:
        assert take.execute() == [value, 1, 0]
    else:
        for pipeline in take, client.pipeline(transaction).hgetall("k").set("{k}other", 1):
            with pytest.raises(redis.ResponseError, match="cannot move key b'1:k'"):
                pipeline.execute()
        assert (move.old.hgetall("1:k"), len(list_values(move.new))) == (value, 0)
    assert client.pipeline(transaction).delete("k").hset("k", "new", 2).hlen("k").execute()[1:] == [1, 1]
    assert len(list_values(move.old)) == 0


@pytest.mark.parametrize("number", [0, 1798331240], ids=["plain", "numbered"])
def test_acl_in_the_readme_is_sufficient(adapter, nodes, number):
    rules = " ".join(re.findall(r"`([+~][^`]+)`", (ROOT / "clients/python/README.md").read_text()))
    options = create_user(nodes, f"{rules} +hincrby") | {"hot": bool, "hot_ttl": 5000, "adopt": lambda key: nodes[3]}
    client = adapter(build_topology(nodes[1:3], nodes[0], number), **options)
    connect(nodes[0]).hset(f"{number - 1}:app:hash" if number else "app:hash", "field", 41)
    connect(nodes[3]).set("app:string", "adopted")
    assert client.hincrby("app:hash", "field") == 42
    assert {client.get("app:string") for _ in range(50)} == {b"adopted"}
    assert sorted(client.keys("app:*")) == [b"app:hash", b"app:string"]
    assert any(connect(node).keys("hot:*") for node in nodes)
    assert len(list_values(connect(nodes[0]))) == connect(nodes[3]).dbsize() == 0


@pytest.mark.parametrize("forbidden", ["dump", "restore"])
def test_move_that_an_acl_forbids_names_the_command(adapter, nodes, move, forbidden):
    client = adapter(move.topology, decode_responses=True, **create_user(nodes, f"~* +@all -{forbidden}"))
    move.old.set("1:string", 41)
    move.old.hset("1:hash", "field", 1)
    with pytest.raises(redis.ResponseError, match=f"cannot move key b'1:hash'.*permissions.*'{forbidden}'"):
        client.hset("hash", "other", 2)
    assert (client.hgetall("hash"), client.get("string")) == ({"field": "1"}, "41")
    assert move.new.get("2:string") == b"41"


def test_wrong_password_is_never_a_miss(adapter, nodes):
    client = adapter(build_topology(nodes), **create_user(nodes, "~* +@all") | {"password": "wrong"})
    for _ in range(2):
        with pytest.raises(redis.AuthenticationError):
            client.mget(range(20))


def test_commands_return_what_redis_py_returns(adapter, nodes):
    def run(client):
        return [
            client.mset({f"k{number}": number for number in range(20)}),
            client.mget([f"k{number}" for number in range(25, -1, -1)] + ["k1"]),
            client.mget([]),
            client.exists("k1", "k1", "k2", "absent"),
            client.touch("k1", "k2", "absent"),
            client.unlink("k1", "k2", "absent"),
            client.set(7, 1.5, ex=5000),
            client.incrbyfloat(b"7", 1),
            client.set("é", "é", get=True),
            client.zadd("{z}a", {"a": 1}),
            client.zunionstore("{z}b", {"{z}a": 2, "{z}c": 1}),
            client.zunion(["{z}a", "{z}b"], withscores=True),
            client.rename("{z}b", "{z}c"),
            list(client.zscan_iter("{z}c")),
            client.eval("return redis.call('INCRBY', KEYS[1], ARGV[1])", 1, "k3", 5),
            client.evalsha(client.script_load("return redis.call('GET', KEYS[1])"), 1, "k3"),
            client.xgroup_create("stream", "group", mkstream=True),
            client.execute_command("get", "k4"),
            sorted(client.scan_iter("k1*", count=3)),
            sorted(client.scan_iter(_type="zset")),
            client.ping(),
            client.flushdb(),
            client.keys(),
        ]

    assert run(adapter(build_topology(nodes[1:]))) == run(connect(nodes[0]))


def test_keys_matches_like_redis_and_lists_only_current_values(adapter, nodes, move):
    reference, client = connect(nodes[2]), adapter(move.topology)
    keys = ["a", "b", "ab", "x:a", "2:a", "a*", "a\nb", "-", "]", "^", "\\"]
    reference.mset(dict.fromkeys(keys, 1))
    move.old.mset({f"1:{key}": 1 for key in keys[::2]})
    move.new.mset({f"2:{key}": 1 for key in keys[1::2]} | {"1:earlier": 1, "lock:2:a": 1, "hot:2:2:a": 1})
    for pattern in "*", "a", "a*", "?", "a?b", r"a\*", "[ab]", "[^a]", "[b-a]*", r"[\]^]", "[]", "[a", "*:a", "\\\\":
        assert sorted(client.keys(pattern)) == sorted(reference.keys(pattern)), pattern


def build_exchange(first, second):
    """Returns an overlap in which two servers have exchanged their halves of the slots."""
    document = build_topology([first, second]).document
    moving = []
    for shard, other in itertools.permutations(document["shards"]):
        move = {"range": shard["ranges"][0], "from": other["id"], "to": shard["id"]}
        moving.append(move | {"serving": "to", "ownership": 1})
    return Topology(document | {"moving": moving})


def list_changes(name, a, b):
    """Returns the topology in which values are written, and those in which another client then moves them."""
    at_rest = build_topology([a], number=1)
    return {
        "overlap": [at_rest, build_topology([b], a)],
        "exchange": [build_topology([b, a], number=1), build_exchange(a, b)],
        "new server": [at_rest, at_rest, build_topology([b], a)],
        "rollback": [at_rest, build_topology([b], a), build_topology([a], b, number=3)],
        "two moves": [at_rest, at_rest, build_topology([b], a), build_topology([a], b, number=3)],
    }[name]


@pytest.mark.parametrize("command", ["FLUSHDB", "FLUSHALL", "KEYS", "SCAN"])
@pytest.mark.parametrize("change", ["overlap", "exchange", "new server", "rollback", "two moves", "adoption"])
def test_flush_and_scan_reach_values_that_move_between_any_two_requests(nodes, command, change):
    keys, cache = [b"a", b"b"], SimpleNamespace()  # The keys are in different halves of the slots.
    options = {"adopt": lambda key: nodes[0]} if change == "adoption" else {}
    first, *topologies = [None, build_topology(nodes[1:2])] if options else list_changes(change, *nodes[:2])
    client, other = (RedisClient(cache, socket_timeout=TIMEOUT, **options) for _ in range(2))
    arguments = {"KEYS": ["*"], "SCAN": [0]}.get(command, [])
    schedules = itertools.combinations_with_replacement(range(6), len(topologies))
    for positions, is_reversed in itertools.product(schedules, [False, True]):
        for node in nodes[:2]:
            client._server(node).client.flushall()
        if options:
            connect(nodes[0]).mset(dict.fromkeys(keys, 1))
        else:
            cache.topology = first
            other.mset(dict.fromkeys(keys, 1))
        cache.topology = topologies[0]
        client.exists("absent")  # The client learns of the adopted server.
        pending = list(zip(positions, topologies, strict=True))
        operation, replies, requests = client._router.execute(Command([command, *arguments], {})), None, 0
        with pytest.raises(StopIteration) as stop:
            while calls := operation.send(replies):
                results = {}
                for call in sorted(calls, key=lambda call: call.node, reverse=is_reversed):
                    while pending and pending[0][0] == requests:
                        cache.topology = pending.pop(0)[1]
                        other.mget(keys)
                    results[call.node] = client._send(call.node, [call])
                    requests += call.args[0] in ("FLUSHDB", "FLUSHALL", "SCAN")
                replies = [results[call.node] for call in calls]
        if arguments:
            assert sorted(stop.value.value if command == "KEYS" else stop.value.value[1]) == keys, positions
        else:
            assert other.mget(keys) == [None, None], positions


@pytest.mark.parametrize("pause_before", [["DUMP", "PTTL"], ["RESTORE"], ["DEL"]], ids=str)
def test_stalled_mover_does_not_undo_a_flush(adapter, move, pause_before):
    move.old.set("1:k", 41)
    steps = start(RedisClient(SimpleNamespace(topology=move.topology), socket_timeout=TIMEOUT), "GET", "k")
    assert pause_before in steps
    assert adapter(move.topology).flushdb()
    finish(steps)
    assert (len(list_values(move.old)), len(list_values(move.new))) == (0, 0)


def test_scan_ends_while_further_slots_keep_moving(nodes, round_trips):
    class Rollout:
        @property
        def topology(self):
            last = len(round_trips)
            return Topology(build_topology(nodes[:1]).document | {"ownership": [[0, last, 3], [last + 1, 16383, 2]]})

    assert RedisClient(Rollout(), socket_timeout=TIMEOUT).keys() == []
    assert len(round_trips) == 2


def test_scan_at_rest_has_one_pass(adapter, nodes, round_trips):
    assert adapter(build_topology(nodes)).keys() == []
    assert sorted(round_trips) == sorted(nodes)


def test_command_tables_agree_with_the_server(redis_8):
    server = connect(redis_8, protocol=2, decode_responses=True)
    server.response_callbacks.clear()
    for name in _redis_commands.KEY_SLICES | _redis_commands.KEY_COUNT_INDEXES:
        ((_, arity, flags, *_),) = server.execute_command("COMMAND", "INFO", name.replace(" ", "|"))
        assert "blocking" not in flags, name
        assert (name in _redis_commands.READS) == ("readonly" in flags and not name.startswith(("EVAL", "FCALL"))), name
        count = (arity if arity > 0 else 4 - arity) - len(name.split())
        args = [name, *(f"argument{index}" for index in range(count))]
        if count_index := _redis_commands.KEY_COUNT_INDEXES.get(name):
            args[count_index] = "2"
        keys = [args[index] for index in _redis_commands.find_keys(name, args)]
        assert keys == server.execute_command("COMMAND", "GETKEYS", *name.split(), *args[1:]), name


@pytest.mark.parametrize("ignore_exc", [False, True])
def test_unroutable_commands_send_nothing(adapter, nodes, round_trips, ignore_exc):
    client = adapter(build_topology(nodes), ignore_exc=ignore_exc)
    for message, command in [
        ("RENAME: its keys are in different slots", lambda: client.rename("a", "b")),
        ("MSETNX: its keys are in different slots", lambda: client.msetnx({"a": 1, "b": 2})),
        ("EVAL: the command has no key", lambda: client.eval("return 1", 0)),
        ("cannot route BLPOP", lambda: client.blpop("a")),
        ("cannot route SORT", lambda: client.sort("a", by="weight:*")),
        ("cannot route DBSIZE", client.dbsize),
        ("cannot route WATCH", client.pipeline().execute_command("WATCH", "a").execute),
        ("cannot route WATCH", lambda: client.pipeline().watch("a")),
        ("cannot route WATCH", lambda: client.watch("a")),
        ("cannot route UNWATCH", client.pipeline().unwatch),
        ("cannot route UNWATCH", client.unwatch),
        ("transaction: its keys are in different slots", client.pipeline(True).incr("a").incr("b").execute),
        ("NoneType", lambda: client.mset({"a": 1, "b": None})),
    ]:
        with pytest.raises(redis.DataError, match=message):
            command()
    unassigned = Topology(build_topology(nodes).document | {"shards": [], "unassigned": [[0, 16383]]})
    with pytest.raises(NoRouteError):
        adapter(unassigned).get("a")
    assert round_trips == []


@pytest.mark.parametrize(
    "option", [{"connection_pool": "x"}, {"host": "x"}, {"hot_ttl": 0}, {"hot_ttl": 0.5}, {"unknown": 1}], ids=str
)
def test_invalid_options_are_rejected(adapter, nodes, option):
    with pytest.raises(ValueError, match=next(iter(option))):
        adapter(build_topology(nodes), **option)


def test_pipeline_takes_one_round_trip_per_server(adapter, nodes, round_trips):
    client = adapter(build_topology(nodes))
    pipeline = client.pipeline()
    for number in range(20):
        pipeline.set(number, number).incr(number)
    replies = pipeline.mget(range(20)).lpop(0).execute(raise_on_error=False)
    assert replies[:40] == [reply for number in range(20) for reply in (True, number + 1)]
    assert replies[40] == [b"%d" % (number + 1) for number in range(20)]
    assert isinstance(replies[41], redis.ResponseError)
    assert sorted(round_trips) == sorted(nodes)
    assert (pipeline.execute(), client.get(0), len(round_trips)) == ([], b"1", len(nodes) + 1)
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        pipeline.lpop(0).incr(1).execute()
    assert client.get(1) == b"3"


@pytest.mark.parametrize("transaction, is_atomic", [(True, True), (None, True), (False, False)])
def test_pipeline_in_one_slot_is_a_transaction(adapter, move, transaction, is_atomic):
    client = adapter(move.topology)
    move.old.mset({"1:{t}a": 1, "1:{t}b": 2})
    assert client.pipeline(transaction).incr("{t}a").mget("{t}a", "{t}b").execute() == [2, [b"2", b"2"]]
    with pytest.raises(redis.ResponseError, match="wrong number of arguments"):
        client.pipeline(transaction).incr("{t}a").execute_command("SET", "{t}b").execute()
    assert client.get("{t}a") == (b"2" if is_atomic else b"3")


def test_moves_of_one_command_share_their_round_trips(adapter, move, round_trips):
    client = adapter(move.topology)
    move.old.mset({f"1:{number}": number for number in range(50)})
    assert client.mget(range(51)) == [b"%d" % number for number in range(50)] + [None]
    assert len(round_trips) == 8
    assert None not in client.mget(range(50))
    assert len(round_trips) == 9


def test_registered_script_runs_on_the_owner(move):
    client = RedisClient(SimpleNamespace(topology=move.topology), socket_timeout=TIMEOUT)
    increment = client.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1])")
    move.old.set("1:k", 40)
    assert increment(["k"], [2]) == 42
    assert increment(["k"], [2], client=client.pipeline()).execute() == [44]
    assert client.pipeline().register_script("return redis.call('GET', KEYS[1])")(["k"]).execute() == [b"44"]


@pytest.mark.parametrize("number", [0, 2], ids=["plain", "numbered"])
def test_adoption_moves_values_and_invalidates_them(adapter, nodes, number):
    def former_node(key):
        return nodes[int(key) % 3]

    client = adapter(build_topology(nodes[1:], number=number), adopt=lambda key: tuple(former_node(key)))
    for key in range(30):
        connect(former_node(key)).set(key, key, ex=5000)
    assert client.delete(*range(10)) == 10
    assert [client.incr(key) for key in range(10, 20)] == list(range(11, 21))
    assert client.mget(range(30)) == [None] * 10 + [b"%d" % value for value in [*range(11, 21), *range(20, 30)]]
    assert client.ttl(29) > 4000
    assert len(list_values(connect(nodes[0]))) == 0
    assert sum(len(list_values(connect(node))) for node in nodes) == 20


def test_adoption_takes_no_value_of_another_key(adapter, nodes):
    client, server = adapter(build_topology(nodes[:1], number=1798331240), adopt=lambda _: nodes[0]), connect(nodes[0])
    stored = ["1798331240:k", "1798331239:k", "lock:1798331240:k", "hot:2:1798331240:k", "lock:0:k", "hot:2:0:k"]
    adopted = [b"0:k", b"179833124:k", b"17983312400:k", b"lock:k"]
    server.mset(dict.fromkeys(stored + adopted, 1))
    assert sorted(client.scan_iter()) == sorted([b"k", *adopted])
    assert (client.mget(stored), client.delete(*stored)) == ([None] * len(stored), 0)
    assert (server.exists(*stored), client.mget(adopted)) == (len(stored), [b"1"] * len(adopted))


@pytest.mark.parametrize("trials", [False, True])
def test_dead_adopted_server_fails_one_write_and_is_empty_until_it_returns(adapter, fleet, nodes, monkeypatch, trials):
    monkeypatch.setattr("slotkeeper._breaker.DELAY_MIN_SECONDS", 3600)
    former = fleet.start_server("redis")
    fleet.servers[former].kill()
    # The server is also an ejected node.
    topology = Topology(build_topology(nodes[:1], former).document | {"moving": []})
    client = adapter(topology, adopt=lambda key: former)
    with pytest.raises(redis.ConnectionError):
        client.incr("k")
    if trials:
        monkeypatch.setattr("slotkeeper._breaker.Breaker.allow", lambda _: True)
    results = client.set("k", 1), client.incr("k"), client.keys(), client.delete("k"), client.flushdb()
    assert results == (True, 2, [b"k"], 1, True)
    fleet.servers[former].start()
    eventually(lambda: connect(former).set("k", "adopted"), ignore=(redis.ConnectionError,))
    assert client.get("k") == (b"adopted" if trials else None)


def test_previous_owner_precedes_the_adopted_server(adapter, nodes, move):
    client, former = adapter(move.topology, adopt=lambda key: nodes[2]), connect(nodes[2])
    move.old.set("1:k", "previous")
    former.mset({"k": "adopted", "other": "adopted"})
    assert client.mget("k", "other") == [b"previous", b"adopted"]
    assert (len(list_values(move.old)), former.dbsize()) == (0, 0)
    former.set("unread", "adopted")
    assert sorted(client.keys()) == [b"k", b"other", b"unread"]
    assert (client.flushdb(), client.get("unread")) == (True, None)


def test_hot_reads_spread_over_servers(adapter, nodes, round_trips):
    topology = build_topology(nodes)
    client = adapter(topology, hot=lambda key: key == "hot", hot_ttl=5000, decode_responses=True)
    assert client.get("hot") is None
    client.mset({"hot": "é", "cold": "é"})
    round_trips.clear()
    assert {client.get("hot") for _ in range(200)} == {"é"}
    assert set(round_trips) == set(nodes)
    assert round_trips.count(topology.route("hot")) < 120
    assert client.get("cold") == "é"
    assert {key for node in nodes for key in list_values(connect(node))} == {b"2:hot", b"2:cold", b"hot:5000:2:hot"}


@pytest.mark.parametrize("hot_ttl, value_ttl", [(100, None), (100, 5000), (5000, 100)])
def test_hot_copies_expire_with_what_they_were_copied_from(adapter, nodes, hot_ttl, value_ttl):
    topology = build_topology(nodes)
    client = adapter(topology, hot=lambda key: True, hot_ttl=hot_ttl)
    servers, stored = [connect(node) for node in nodes if node != topology.route("hot")], f"hot:{hot_ttl}:2:hot"
    client.set("hot", "old", ex=value_ttl)
    eventually(lambda: [client.get("hot") for _ in range(20)] and all(server.exists(stored) for server in servers))
    assert all(0 < server.ttl(stored) <= 100 for server in servers)
    # A copy of a copy must not extend the bound.
    for kept in servers:
        for server in servers:
            server.delete(stored)
        kept.set(stored, "stale", ex=50)
        client.set("hot", "new")
        for _ in range(30):
            client.get("hot")
        assert all(server.ttl(stored) <= 50 for server in servers if server.get(stored) == b"stale")


def test_hot_read_sees_a_write_after_the_ttl(adapter, nodes):
    client = adapter(build_topology(nodes), hot=lambda key: True, hot_ttl=1)
    client.set("hot", "old")
    assert {client.get("hot") for _ in range(30)} == {b"old"}
    client.set("hot", "new")
    time.sleep(1.01)
    assert {client.get("hot") for _ in range(30)} == {b"new"}


def test_hung_server_costs_one_timeout(adapter, shared_fleet, nodes, round_trips, monkeypatch):
    monkeypatch.setattr("slotkeeper._breaker.DELAY_MIN_SECONDS", 3600)
    topology, retries = build_topology(nodes), []
    backoff = SimpleNamespace(reset=lambda: None, compute=lambda failures: retries.append(failures) or 0)
    retrying = {"retry": redis.retry.Retry(backoff, 5), "retry_on_timeout": True, "retry_on_error": [OSError]}
    client = adapter(topology, socket_timeout=None, health_check_interval=1e-9, hot=lambda key: True, **retrying)
    client.mset(dict.fromkeys(range(40), "v"))
    expected = [None if topology.route(str(key)) == nodes[0] else b"v" for key in range(40)]
    round_trips.clear()
    with shared_fleet.servers[nodes[0]].stopped():
        assert client.mget(range(40)) == client.mget(range(40)) == expected
        assert all(client.get(key) == b"v" for key in range(40) if expected[key])
        pipeline = client.pipeline()
        for key in range(40):
            pipeline.get(key)
        replies = pipeline.execute(raise_on_error=False)
        assert [None if isinstance(reply, redis.ConnectionError) else reply for reply in replies] == expected
        with pytest.raises(redis.ConnectionError, match=f"{nodes[0]} is skipped after a recent failure: Timeout"):
            client.delete(*range(40))
    assert (round_trips.count(nodes[0]), retries) == (1, [])


def test_server_is_used_again_after_it_recovers(adapter, shared_fleet, nodes, monkeypatch):
    monkeypatch.setattr("slotkeeper._breaker.DELAY_MIN_SECONDS", 0)
    client = adapter(build_topology(nodes[:1]), socket_timeout=0.2)
    connect(nodes[0]).mset({"2:a": "a", "2:b": "b"})
    with shared_fleet.servers[nodes[0]].stopped(), pytest.raises(redis.TimeoutError):
        client.get("a")
    assert eventually(lambda: client.get("b"), ignore=(redis.RedisError,)) == b"b"


def test_idle_connection_that_the_server_closed_is_not_a_failure(adapter, nodes, loop):
    client = adapter(build_topology(nodes[:1]))
    client.set("k", 1)
    assert connect(nodes[0]).client_kill_filter(_type="normal", skipme=True)
    # The event loop must poll the socket once to notice.
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), loop).result()
    assert client.get("k") == b"1"


def test_dead_previous_owner_is_a_miss_but_fails_a_write(adapter, nodes):
    client = adapter(build_topology(nodes[:1], Node("127.0.0.1", free_port())))
    assert client.get("k") is None
    for write in lambda: client.set("k", 1), lambda: client.incr("k"), lambda: client.set("k", 3, xx=True):
        with pytest.raises(redis.ConnectionError):
            write()
        assert client.get("k") == b"1"
    with pytest.raises(redis.ConnectionError):
        client.pipeline(transaction=True).set("{k}a", 1).incr("k").execute()
    with pytest.raises(redis.ConnectionError):
        client.delete("k")
    assert len(list_values(connect(nodes[0]))) == 0


@pytest.mark.parametrize("ignore_exc", [False, True])
def test_no_write_succeeds_while_the_previous_owner_stalls(adapter, shared_fleet, nodes, move, monkeypatch, ignore_exc):
    monkeypatch.setattr("slotkeeper._breaker.DELAY_MIN_SECONDS", 3600)
    client = adapter(move.topology, socket_timeout=1, ignore_exc=ignore_exc)
    move.old.mset({"1:replaced": 1, "1:deleted": 1, "1:counter": 1, "1:idle": 1})
    writes = [
        lambda: client.set("replaced", 2),
        lambda: client.mset({"replaced": 2}),
        lambda: client.pipeline().set("replaced", 2).execute()[0],
        lambda: client.delete("deleted"),
        lambda: client.unlink("deleted"),
        lambda: client.incr("counter"),
        lambda: client.expire("counter", 0),
    ]
    with shared_fleet.servers[nodes[0]].stopped():
        assert client.get("idle") is None
        for write in writes:
            if ignore_exc:
                assert write() is False
            else:
                with pytest.raises(redis.ConnectionError):
                    write()
    monkeypatch.setattr("slotkeeper._breaker.Breaker.allow", lambda _: True)
    assert client.mget("idle", "counter") == [b"1", b"1"]
    assert (client.set("replaced", 3), client.delete("deleted")) == (True, 1)
    move.new.flushall()  # An eviction must not uncover an old value.
    assert client.mget("replaced", "deleted") == [None, None]


@pytest.mark.parametrize("options", [{}, {"protocol": 2}, {"protocol": 3, "decode_responses": True}], ids=str)
def test_ignore_exc_makes_a_failed_read_return_what_redis_returns_for_a_missing_key(redis_8, options):
    reads = {
        (): """ARCOUNT ARLEN ARNEXT BITCOUNT DIGEST DUMP EXISTS EXPIRETIME GET HGETALL HKEYS HLEN HRANDFIELD HVALS LLEN
            MGET PEXPIRETIME PFCOUNT PTTL SCARD SDIFF SINTER SMEMBERS SRANDMEMBER STRLEN SUNION TOUCH TTL TYPE XLEN
            ZCARD ZRANDMEMBER MEMORY_USAGE""",
        (0,): "ARGET BITPOS GETBIT HEXISTS HGET HSCAN HSTRLEN LINDEX LPOS SISMEMBER SSCAN ZRANK ZREVRANK ZSCAN ZSCORE",
        (1,): "ARLASTITEMS BITPOS HRANDFIELD SRANDMEMBER ZRANDMEMBER",
        (0, 1): """ARMGET ARSCAN GEODIST GEOHASH GEOPOS GETRANGE HMGET LRANGE MGET SMISMEMBER SUBSTR XRANGE XREVRANGE
            ZCOUNT ZMSCORE ZRANGE ZRANGEBYSCORE ZREVRANGE ZREVRANGEBYSCORE ARGETRANGE""",
        ("-", "+"): "ZLEXCOUNT ZRANGEBYLEX ZREVRANGEBYLEX",
        ("FIELDS", 2, "a", "b"): "HEXPIRETIME HPEXPIRETIME HPTTL HTTL",
        ("a", "COUNT", 2): "LPOS",
        ("GET", "u8", 0): "BITFIELD_RO",
        (0, 1, "EXACT", "a"): "ARGREP",
        (0, 1, "SUM"): "AROP",
        ("{k}other",): "LCS",
    }
    commands = [[name.replace("_U", " U"), "k", *rest] for rest, names in reads.items() for name in names.split()]
    commands += [[name, 1, "k"] for name in "SINTERCARD ZDIFF ZINTER ZINTERCARD ZUNION".split()]
    server = connect(redis_8, **options)
    server.flushall()
    dead = SimpleNamespace(topology=build_topology([Node("127.0.0.1", free_port())]))
    client = RedisClient(dead, ignore_exc=True, **options)
    results = {str(command): client.execute_command(*command) for command in commands}
    assert results == {str(command): server.execute_command(*command) for command in commands}
    area = {"longitude": 0, "latitude": 0, "radius": 1}
    assert client.geosearch("k", **area) == server.geosearch("k", **area)
    # Redis answers the others with an error if the key is missing.
    untested = _redis_commands.READS - {command[0] for command in commands} - {"GEOSEARCH"}
    assert {name.split()[0] for name in untested} == {"ARINFO", "XINFO", "XPENDING"}


def test_ignore_exc_keeps_the_results_of_the_other_servers(adapter, nodes):
    client = adapter(build_topology([Node("127.0.0.1", free_port()), nodes[0]]), ignore_exc=True, hot=bool)
    lost, kept = "b", "a"
    assert client.mset({lost: 1, kept: 1}) is client.set(lost, 1) is client.incr(lost) is client.ping() is False
    assert (client.get(lost), client.get(kept), client.mget(lost, kept)) == (None, b"1", [None, b"1"])
    assert (client.exists(lost, kept), client.keys(), list(client.scan_iter())) == (1, [b"a"], [b"a"])
    assert client.pipeline().incr(lost).hgetall(lost).incr(kept).execute() == [False, {}, 2]
    assert client.pipeline(transaction=True).incr(lost).get(lost).execute() == [False, None]
    assert (client.delete(lost, kept) is False, client.exists(kept)) == (True, 0)
    assert (client.set(kept, 1), client.flushdb(), client.exists(kept)) == (True, False, 0)


def test_ignore_exc_hides_a_rejected_write_but_not_a_missing_script(adapter, nodes):
    client = adapter(build_topology(nodes), ignore_exc=True, **create_user(nodes, "~* +@all -set"))
    assert client.set("k", 1) is False
    with pytest.raises(redis.exceptions.NoScriptError):
        client.evalsha("0" * 40, 1, "k")


def test_ignore_exc_hides_an_unassigned_slot(adapter, nodes):
    unassigned = Topology(build_topology(nodes).document | {"shards": [], "unassigned": [[0, 16383]]})
    client = adapter(unassigned, ignore_exc=True)
    assert (client.get("k"), client.mget("a", "b"), client.set("k", 1)) == (None, [None, None], False)
    assert client.pipeline().get("k").set("k", 1).execute() == [None, False]


def test_returning_slot_has_no_old_values(adapter, nodes):
    adapter(build_topology(nodes[:1], number=1)).set("k", "old")
    assert adapter(build_topology(nodes[:1], nodes[1], number=3)).get("k") is None


def test_forked_child_uses_its_own_connections(nodes):
    client = RedisClient(SimpleNamespace(topology=build_topology(nodes)), socket_timeout=TIMEOUT)

    def round_trip(key):
        assert client.set(key, key)
        assert client.get(key) == key.encode()

    def use_from_threads(prefix):
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(round_trip, (f"{prefix}:{number}" for number in range(100))))

    client.ping()
    child = multiprocessing.get_context("fork").Process(target=lambda: (use_from_threads("child"), client.close()))
    # The child must not need a lock that a thread of its parent holds.
    with client._server(nodes[0]).client.connection_pool._lock:
        child.daemon = True
        child.start()
    use_from_threads("parent")
    child.join(TIMEOUT)
    assert child.exitcode == 0
    assert len(client.keys()) == 200


def test_values_survive_a_real_scale_out(fleet):
    fleet.start_controllers()
    old, new = fleet.start_server("redis"), fleet.start_server("redis")
    fleet.assign(old)
    cache = fleet.cache()
    eventually(lambda: cache.topology.node(0))
    client = fleet.enter_context(RedisClient(cache, socket_timeout=TIMEOUT))
    keys = [f"cart:{number}" for number in range(40)]
    for key in keys:
        client.hset(key, mapping={"book": 1, "pen": 2})
    fleet.configure("--slots-per-second=100000", "--slots-per-move=1024", "--overlap=1h")
    fleet.roll_out("plan", "create", "--add", new)
    eventually(lambda: any(cache.topology.previous_node(slot_of_key(key)) for key in keys))
    assert [client.hincrby(key, "pen") for key in keys] == [3] * len(keys)
    assert all(client.hgetall(key) == {b"book": b"1", b"pen": b"3"} for key in keys)
    assert 0 < len(list_values(connect(new))) == len(keys) - len(list_values(connect(old)))
