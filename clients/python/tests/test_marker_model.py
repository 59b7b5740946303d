"""Model-checks the version markers: runs the real Redis router on model servers, in every order of its commands.

A *writer* runs commands on a key one after another, each as a new process with any topology that has been published.
It can get a newer one whenever it looks. *Readers* with any topology read the key meanwhile, one at a time, and so move
it. The reply to a write, and to a read in any state between two writes, must follow from the last successful write or
from a later failed one. No clock runs.
"""

import functools
import itertools
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import redis

from slotkeeper import Node, Topology, _markers, _redis_move, _redis_router
from slotkeeper._markers import Attempt, Fate, Marker, Markers
from slotkeeper._redis_markers import ServerState
from slotkeeper._redis_router import Command, Router

A, B = Node("a", 1), Node("b", 1)
# Each further write multiplies the states by about ten.
WRITES_MAX = 1
READER = "MGET", "k"
MARKER = b"slotkeeper:version:c"


def build_topology(version, owner, number, previous=None):
    """`previous` is the number under which the other server has the values during an overlap."""
    [other] = {A, B} - {owner}
    move = {"range": [0, 16383], "from": other.host, "to": owner.host, "serving": "to", "ownership": previous}
    # In the first version, B has not joined yet.
    shards = [(owner, [[0, 16383]])] + [(other, [])] * (version != (1, 1))
    return Topology(
        {"kind": "full", "slots": 16384, "key_hash": "crc16-xmodem", "hash_tag": "{}", "cluster_id": "c"}
        | {"generation": version[0], "epoch": version[1], "unassigned": [], "moving": [move] if previous else []}
        | {"shards": [{"id": n.host, "primary": n._asdict(), "replicas": [], "ranges": r} for n, r in shards]}
        | {"ownership": [[0, 16383, number]]}
    )


START, OVERLAP = build_topology((1, 1), A, 1), build_topology((1, 2), B, 2, previous=1)
HISTORIES = {
    "move": [START, OVERLAP, build_topology((1, 3), B, 2)],
    "rollback": [START, OVERLAP, build_topology((1, 3), A, 1, previous=2), build_topology((1, 4), A, 1)],
    "failover of a running server": [START, build_topology((1, 2), B, 2)],
    "restore": [build_topology((1, 2), B, 2), build_topology((2, 1), A, 9)],
}


def run_command(values, name, *args):
    """Runs a command on a model server, whose values are numbers. The Redis documentation defines the replies."""
    key = args[2] if name == "EVAL" else args[0]
    old = values.get(key)
    if name == "EVAL" and Marker.parse(old) < Marker.parse(args[5]):
        values[key] = args[5]
    elif name == "MGET":
        return (old,)
    elif name == "GETDEL":
        values.pop(key, None)
    elif name == "DEL":
        return int(values.pop(key, None) is not None)
    elif name == "INCR":
        values[key] = (old or 0) + 1
        return values[key]
    elif name in ("SET", "RESTORE"):
        if old is not None and (name == "RESTORE" or "NX" in args):
            return None if name == "SET" else "BUSYKEY"
        values[key] = args[1] if name == "SET" else args[2]
        return True
    return {"EXISTS": int(old is not None), "PTTL": -2 if old is None else -1}.get(name, old)


def skip(*_):
    yield from ()


class Client(NamedTuple):
    """A command in progress. `inputs` has the index of the topology and the replies for each step so far."""

    command: tuple
    inputs: tuple = ()
    replies: tuple = ()


class Result(NamedTuple):
    value: object
    has_failed: bool = False


class State(NamedTuple):
    servers: tuple
    published: int = 0
    is_source_empty: bool = False
    writer: Client | None = None
    reader: Client | None = None
    possible: frozenset = frozenset([10])
    writes: int = 0


class Checker:
    def __init__(self, history, monkeypatch):
        self.topologies = HISTORIES[history]
        # Without an overlap, the value stays behind.
        self.may_lose = len(self.topologies) == 2
        if not self.may_lose:
            # A move must be safe whenever the other markers rise, so `list_changes` raises them. That saves states.
            monkeypatch.setattr(Markers, "_raise_all", skip)
        self.replay, self.run_alone = functools.cache(self.replay), functools.cache(self.run_alone)
        self.encoder = redis.Redis().get_encoder()

    def replay(self, command, inputs):
        """Returns the next calls or the `Result`, and whether the last step has looked at the topology."""
        looks = []

        class Source:
            @property
            def topology(_):
                looks.append(index)
                return self.topologies[index]

        options = self.encoder, 1, True, False, None, 1, None, lambda _: False, lambda _: ServerState(), 0
        operation = Router(Source(), *options).execute(Command(command, {}))
        pauses = 0
        try:
            for step, (index, replies) in enumerate(inputs):  # noqa: B007 (`Source` reads the index)
                looks.clear()
                replies = [redis.ResponseError(reply) if reply == "BUSYKEY" else reply for reply in replies]
                calls = operation.send(replies if step else None)
                pauses += not calls
        except StopIteration as stop:
            return Result(None if command == READER else stop.value), bool(looks)
        except redis.ConnectionError:
            return Result(None, has_failed=True), bool(looks)
        # A client that waits twice does nothing that a slower one could not do without waiting.
        return (calls if pauses < 2 else None), bool(looks)

    def step(self, state, client):
        """Yields the servers after one step of `client`, with its new state or its `Result`."""
        calls = self.replay(client.command, client.inputs)[0] if client.inputs else []
        if len(client.replies) < len(calls):
            # A server runs a small pipeline in one piece.
            due, replies = calls[len(client.replies) :], client.replies
            servers = [dict(values) for values in state.servers]
            for call in itertools.takewhile(lambda call: call.node == due[0].node, due):
                reply = run_command(servers[call.node == B], *call.args)
                if MARKER in call.args and not self.may_lose:
                    # Without `_raise_all`, only a newer marker matters. Equal replies save states.
                    version = self.topologies[client.inputs[-1][0]].version
                    reply = reply if Marker.parse(reply).version > version else None
                replies += (reply,)
            yield tuple(frozenset(values.items()) for values in servers), client._replace(replies=replies)
            return
        for index in range(client.inputs[-1][0] if client.inputs else 0, state.published + 1):
            inputs = (*client.inputs, (index, client.replies))
            outcome, has_looked = self.replay(client.command, inputs)
            if client.command == READER and client.inputs and has_looked:
                # A reader that starts again is as good as the next one.
                yield state.servers, Result(None)
                break
            if isinstance(outcome, Result):
                yield state.servers, outcome
            elif outcome is not None:
                # No other client can tell when this one has looked, so its next command follows at once.
                yield from self.step(state, Client(client.command, inputs))
            if not has_looked:
                break

    def judge(self, state, result):
        """Returns the values that the key can have after the writer's command."""
        name, _, *value = state.writer.command
        possible = state.possible | ({None} if self.may_lose else set())
        if name in ("GET", "GETDEL"):
            assert result.has_failed or result.value in possible, f"read {result.value}, expected {set(possible)}"
        if name == "INCR":
            counts = {(count or 0) + 1 for count in possible}
            assert result.has_failed or result.value in counts, f"counted {result.value}, expected {counts}"
            if result.has_failed:
                return state.possible | counts | {1}
            # A key that is created on the previous owner as its overlap ends stays behind.
            return frozenset([result.value, None] if result.value == 1 else [result.value])
        written = frozenset(value or [None])
        return state.possible | written if result.has_failed else written

    def list_changes(self, state):
        """Yields the steps of others. The leader raises the marker, scans the source, and then ends the overlap."""
        topology = self.topologies[state.published]
        if not self.may_lose:
            for index, values in enumerate(map(dict, state.servers)):
                raised = frozenset((values | {MARKER: Marker(topology.version).encode()}).items())
                if Marker.parse(values.get(MARKER)).version < topology.version:
                    yield state._replace(
                        servers=(raised, state.servers[1]) if index == 0 else (state.servers[0], raised)
                    )
        source = topology.previous_node(0)
        if source and not state.is_source_empty:
            values = dict(state.servers[source == B])
            stored = topology.locate("k", _markers.ServerKind.REDIS).sources[0].key
            if stored not in values and Marker.parse(values.get(MARKER)).version >= topology.version:
                yield state._replace(is_source_empty=True)
        elif state.published + 1 < len(self.topologies):
            yield state._replace(published=state.published + 1, is_source_empty=False)

    def list_successors(self, state):
        yield from self.list_changes(state)
        if len(self.topologies) > 3:
            # Four topologies allow too many orders, so no other client acts during a reader's command.
            for servers, _ in self.run_alone(State(state.servers, state.published), Client(READER)):
                yield state._replace(servers=servers)
        else:
            for servers, reader in self.step(state, state.reader or Client(READER)):
                yield state._replace(servers=servers, reader=None if isinstance(reader, Result) else reader)
        if state.writer is None:
            for _, result in self.run_alone(State(state.servers, state.published), Client(("GET", "k"))):
                self.judge(state._replace(writer=Client(("GET", "k"))), result)
        writes = [("SET", "k", 20 + 10 * state.writes), ("DEL", "k"), ("INCR", "k"), ("GETDEL", "k")]
        for client in [state.writer] if state.writer else map(Client, writes * (state.writes < WRITES_MAX)):
            for servers, writer in self.step(state, client):
                if isinstance(writer, Client):
                    yield state._replace(servers=servers, writer=writer)
                else:
                    possible = self.judge(state._replace(writer=client), writer)
                    yield state._replace(servers=servers, writer=None, possible=possible, writes=state.writes + 1)

    def run_alone(self, state, client):
        """Returns the servers and the results that a command can have while all others wait."""
        ends = set()
        for servers, outcome in self.step(state, client):
            is_done = isinstance(outcome, Result)
            ends |= {(servers, outcome)} if is_done else self.run_alone(state._replace(servers=servers), outcome)
        return ends

    def explore(self):
        """Returns all reachable states. Raises `AssertionError` at the first wrong reply."""
        first = self.topologies[0]
        node, stored = first.locate("k", _markers.ServerKind.REDIS).copies[0]
        values = frozenset({stored: 10, MARKER: first._final_marker}.items())
        start = State((values, frozenset()) if node == A else (frozenset(), values))
        seen, pending = {start: None}, [start]
        for state in pending:
            try:
                for successor in self.list_successors(state):
                    if successor not in seen:
                        seen[successor] = state
                        pending.append(successor)
            except AssertionError as error:
                raise AssertionError(f"{error}\n{self.describe_path(seen, state)}") from None
        return seen

    def describe_path(self, seen, state):
        lines = []
        while state:
            clients = [client and (client.command, client.inputs[-1:]) for client in (state.writer, state.reader)]
            lines.append(f"topology {state.published}, servers {list(map(dict, state.servers))}, clients {clients}")
            state = seen[state]
        return "\n".join(reversed(lines))


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch):
    for module in _markers, _redis_move, _redis_router:
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 0.0))


@pytest.mark.parametrize("history", HISTORIES)
def test_no_reply_precedes_the_last_successful_write(history, monkeypatch):
    states = Checker(history, monkeypatch).explore()
    last = len(HISTORIES[history]) - 1
    assert any(state.published == last and state.possible == {20} for state in states), "no run has reached the end"


@pytest.mark.parametrize(
    ("history", "target", "name", "replacement"),
    [
        ("move", Attempt, "is_outdated", False),
        ("move", Attempt, "find_fate", lambda *_: Fate.KEPT),
        ("move", Markers, "raise_once", skip),
        ("restore", Markers, "_raise_all", skip),
    ],
    ids=["markers are ignored", "no command is repeated", "the source is not marked", "other servers are not marked"],
)
def test_checker_finds_a_stale_reply_without_a_rule(monkeypatch, history, target, name, replacement):
    monkeypatch.setattr(target, name, replacement)
    with pytest.raises(AssertionError, match="expected"):
        Checker(history, monkeypatch).explore()
