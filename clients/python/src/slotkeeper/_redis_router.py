"""The cache protocol for Redis (docs/reference/cache-protocol.md). Performs no I/O.

An operation is a generator that yields a list of calls and receives their replies in the same order. The reply to a
failed call is its exception. Calls to one server run in order and in one round trip. An empty list requests a pause.
"""

import secrets
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

import redis
from redis.client import NEVER_DECODE

from ._adapter import LOCK_TTL_SECONDS, LOCK_USABLE_SECONDS, plan_passes
from ._cache import log
from ._errors import NoRouteError
from ._redis_commands import (
    BROADCAST,
    FLUSHES,
    READS,
    SPLITTABLE,
    build_miss,
    compile_glob,
    find_keys,
    normalize_word,
    replaces_value,
)
from ._topology import Location, Node, Placement, ServerKind, Topology

SCAN_COUNT = 1000
SERVER_FAILURES = (redis.ConnectionError, redis.TimeoutError)
# These are connection errors in redis-py, although the server is up. Older versions lack some of them.
_CLIENT_FAULTS = tuple(
    getattr(redis.exceptions, name, redis.AuthenticationError)
    for name in ("AuthenticationError", "AuthorizationError", "ExternalAuthProviderError", "MaxConnectionsError")
)
_RAW: dict[str, Any] = {NEVER_DECODE: True}


class Command(NamedTuple):
    """The arguments of redis-py's `execute_command`."""

    args: Sequence[Any]
    options: dict[str, Any]


class Call(NamedTuple):
    """A command with stored keys for one server. `atomic` calls to a server form one transaction."""

    node: Node
    args: Sequence[Any]
    options: dict[str, Any] = {}
    atomic: bool = False


T = TypeVar("T")
Operation = Generator[list[Call], list[Any], T]


@dataclass
class _Part:
    """The share of a command that goes to one owner. `indexes` has the positions of its keys in the whole command."""

    name: str
    call: Call
    indexes: list[int]
    moving: list[Placement]
    reply: Any = None


class _FailedMove(NamedTuple):
    error: Exception
    holder: Location | None = None
    """The source that still has the value, if one is known."""


@dataclass
class Router:
    """Turns commands into operations. An operation returns or raises what redis-py would."""

    read_topology: Callable[[], Topology]
    encoder: Any
    lock_wait_seconds: float
    read_previous: bool
    ignore_exc: bool
    hot: Callable[[Any], bool] | None
    hot_ttl_seconds: int
    adopt: Callable[[Any], tuple[str, int]] | None
    is_down: Callable[[Node], bool]
    """Returns whether the last request to a server failed."""
    _adopted_nodes: set[Node] = field(default_factory=set)

    def execute(self, command: Command) -> Operation[Any]:
        try:
            return (yield from self._execute(command))
        except Exception as error:
            if not self._ignores(error):
                raise
            return self._replace_error(command.args, error)

    def execute_pipeline(
        self, commands: list[Command], transaction: bool | None, raise_on_error: bool
    ) -> Operation[list[Any]]:
        """If `transaction` is `None`, the pipeline is a transaction if all keys are in one slot."""
        try:
            return (yield from self._execute_batch(self.read_topology(), commands, transaction, raise_on_error))
        except Exception as error:
            if not self._ignores(error):
                raise
            return [self._replace_error(command.args, error) for command in commands]

    def _ignores(self, reply: object) -> bool:
        """Returns whether a reply is an error that `ignore_exc` hides."""
        # The caller of EVALSHA needs NOSCRIPT, which tells it to load the script.
        if not self.ignore_exc or isinstance(reply, redis.exceptions.NoScriptError):
            return False
        return isinstance(reply, (*SERVER_FAILURES, redis.ResponseError, NoRouteError))

    def _replace_error(self, args: Sequence[Any], error: Exception) -> Any:
        """Returns a miss for a failed read, and `False` for any other failed command."""
        name = normalize_word(args[0])
        log.debug("Redis command %s failed: %r", name, error)
        if name in READS or name in ("KEYS", "SCAN"):
            return self.encoder.decode(build_miss(name, args))
        return False

    def _execute(self, command: Command) -> Operation[Any]:
        name = normalize_word(command.args[0])
        if name in FLUSHES:
            return (yield from self._flush(command))
        if name == "KEYS":
            return (yield from self._scan(["MATCH", command.args[1]]))
        if name == "SCAN":
            return 0, (yield from self._scan(command.args[2:]))
        topology = self.read_topology()
        if name in BROADCAST:
            replies = yield [Call(node, *command) for node in (yield from self._list_nodes(topology))]
            return _check(replies)[0] if replies else None
        if name == "GET" and self.hot and self.hot(command.args[1]):
            return (yield from self._get_hot(topology, command.args[1]))
        return (yield from self._execute_batch(topology, [command], transaction=False))[0]

    def _execute_batch(
        self, topology: Topology, commands: list[Command], transaction: bool | None, raise_on_error: bool = True
    ) -> Operation[list[Any]]:
        names = [normalize_word(command.args[0]) for command in commands]
        atomic = False
        if transaction is not False:
            keys = [args[i] for name, (args, _) in zip(names, commands, strict=True) for i in find_keys(name, args)]
            atomic = self._share_slot(topology, keys)
            if transaction and not atomic:
                raise redis.DataError("cannot route the transaction: its keys are in different slots")
        if self.adopt:
            yield from self._send_trials(self._adopted_nodes.copy())
        splits = [self._split(topology, *pair, atomic) for pair in zip(names, commands, strict=True)]
        parts = [part for split in splits for part in split]
        if len(parts) > 1:
            # An invalid argument must fail before any server runs a part.
            for part in parts:
                for argument in part.call.args:
                    self.encoder.encode(argument)
        if not any(part.moving for part in parts):
            yield from _send(parts)
        elif all(name in READS for name in names) and not atomic:
            yield from self._read_then_move(parts)
        else:
            yield from self._move_then_send(parts)
        replies = [self._join(*pair) for pair in zip(names, splits, strict=True)]
        return _check(replies) if raise_on_error else replies

    def _join(self, name: str, parts: list[_Part]) -> Any:
        """Returns the reply to a command from the replies to its parts."""
        for part in parts:
            if self._ignores(part.reply) or (name == "MGET" and is_unreachable(part.reply)):
                part.reply = self._replace_error(part.call.args, part.reply)
        replies = [part.reply for part in parts]
        if name not in SPLITTABLE:
            return replies[0]
        if error := _first_error(replies):
            return error
        if name == "MGET":
            values: dict[int, Any] = {}
            for part in parts:
                values.update(zip(part.indexes, part.reply, strict=True))
            return [values[index] for index in sorted(values)]
        # A write has failed if any of its parts has.
        if any(reply is False for reply in replies):
            return False
        return all(replies) if name == "MSET" else sum(replies)

    def _list_nodes(self, topology: Topology) -> Operation[set[Node]]:
        """Returns the primaries and the servers that `adopt` has returned so far, except unused ones that are down."""
        primaries = set(topology.primaries.values())
        required = primaries - topology.idle_nodes
        optional = (self._adopted_nodes | primaries) - required
        yield from self._send_trials(self._adopted_nodes - required)
        # No other call goes to an idle node, so only this one can show that it is down.
        if idle := optional - self._adopted_nodes:
            yield [Call(node, ["PING"]) for node in idle]
        return required | {node for node in optional if not self.is_down(node)}

    def _send_trials(self, nodes: set[Node]) -> Operation[None]:
        """Lets the circuit breakers notice that servers have returned, since no other call goes to them."""
        if trials := [Call(node, ["PING"]) for node in nodes if self.is_down(node)]:
            yield trials

    def _encode(self, key: Any) -> bytes:
        return bytes(self.encoder.encode(key))

    def _share_slot(self, topology: Topology, keys: Iterable[Any]) -> bool:
        return len({topology.slot_of(self._encode(key)) for key in keys}) <= 1

    def _locate(self, topology: Topology, key: Any) -> Placement:
        encoded = self._encode(key)
        adopted = None
        if self.adopt:
            host, port = self.adopt(key)
            node = Node(host, int(port))
            self._adopted_nodes.add(node)
            adopted = None if self.is_down(node) else Location(node, encoded)
        return topology.locate(encoded, ServerKind.REDIS, adopted)

    def _split(self, topology: Topology, name: str, command: Command, atomic: bool) -> list[_Part]:
        args = list(command.args)
        indexes = find_keys(name, args)
        if len(indexes) > 1 and name not in SPLITTABLE and not self._share_slot(topology, (args[i] for i in indexes)):
            raise redis.DataError(f"cannot route {name}: its keys are in different slots")
        parts: dict[tuple[Node, int], _Part] = {}
        for index in indexes:
            placement = self._locate(topology, args[index])
            node, args[index] = placement.copies[0]
            is_moving = bool(placement.sources) and (self.read_previous or name not in READS)
            # A moving key gets its own part, because its move can fail alone. MSET stays atomic on each server.
            group = node, index if is_moving and name in SPLITTABLE and name != "MSET" else 0
            if group not in parts:
                parts[group] = _Part(name, Call(node, args, command.options, atomic), [], [])
            parts[group].indexes.append(index)
            if is_moving:
                parts[group].moving.append(placement)
        if len(parts) > 1:
            width = 2 if name == "MSET" else 1
            for part in parts.values():
                share = [argument for index in part.indexes for argument in args[index : index + width]]
                part.call = part.call._replace(args=[args[0], *share])
        return list(parts.values())

    def _read_then_move(self, parts: list[_Part]) -> Operation[None]:
        # The replies to most reads do not tell a missing key from a missing field or an empty range.
        placements = _moving(parts)
        probes = [_call("EXISTS", placement.copies[0]) for placement in placements]
        replies = yield probes + [part.call for part in parts]
        missing = {placement for placement, exists in zip(placements, replies, strict=False) if exists == 0}
        for part, reply in zip(parts, replies[len(probes) :], strict=True):
            part.reply = reply
            part.moving = [placement for placement in part.moving if placement in missing]
        if missing:
            # The read is repeated even if no source has the key, because another client may just have moved it.
            yield from self._move_then_send([part for part in parts if part.moving])

    def _move_then_send(self, parts: list[_Part]) -> Operation[None]:
        placements = _moving(parts)
        results = yield from _gather([self._move(placement) for placement in placements])
        failures = {placement: failure for placement, failure in zip(placements, results, strict=True) if failure}
        runnable: list[_Part] = []
        source_reads: list[_Part] = []
        discards: list[tuple[_Part, Location]] = []
        for part in parts:
            unmoved = [placement for placement in part.moving if placement in failures]
            if unmoved and replaces_value(part.name, part.call.args):
                for placement in unmoved:
                    discards += [(part, source) for source in placement.sources]
                    failures.pop(placement, None)
            elif unmoved and part.name in READS and len(part.indexes) == 1:
                error, holder = failures[unmoved[0]]
                if holder:
                    # The key is the first argument after the name, except in commands that count their keys.
                    index = 1 if part.name in SPLITTABLE else part.indexes[0]
                    args = [*part.call.args[:index], holder.key, *part.call.args[index + 1 :]]
                    part.call = part.call._replace(node=holder.node, args=args)
                    source_reads.append(part)
                    source_error = error
                    continue
            elif unmoved:
                part.reply = failures[unmoved[0]].error
                if part.call.atomic:
                    raise part.reply
                continue
            runnable.append(part)
        if source_reads and parts[0].call.atomic and (runnable or len({p.call.node for p in source_reads}) > 1):
            # A transaction cannot span servers.
            raise source_error
        # These reads precede every command that replaces their keys.
        yield from _send(source_reads)
        deletions = (yield [_call("DEL", source) for _, source in discards]) if discards else []
        yield from _send(runnable)
        for (part, _), deleted in zip(discards, deletions, strict=True):
            if isinstance(deleted, Exception):
                part.reply = deleted
            elif part.name in ("DEL", "UNLINK") and part.reply == 0:
                part.reply = deleted

    def _move(self, placement: Placement) -> Operation[_FailedMove | None]:
        """Takes the move lock and moves the value to its owner, if a source has it."""
        owner = placement.copies[0]
        deadline = time.monotonic() + self.lock_wait_seconds
        while True:
            replies = yield [_call("EXISTS", source) for source in placement.sources]
            holders = [source for source, exists in zip(placement.sources, replies, strict=True) if exists == 1]
            if error := _first_error(replies):
                return _FailedMove(error, *holders[:1])
            if not holders:
                return None
            locked_at = time.monotonic()
            (locked,) = yield [Call(owner.node, ["SET", placement.lock, 1, "NX", "EX", LOCK_TTL_SECONDS])]
            if isinstance(locked, Exception):
                return _FailedMove(locked, holders[0])
            if locked:
                break
            if time.monotonic() > deadline:
                reason = _describe(holders[0], owner, "another client has the move lock")
                return _FailedMove(redis.TimeoutError(reason), holders[0])
            yield []
        failure = yield from _transfer(holders, owner, locked_at)
        if _holds_lock(locked_at):
            yield [Call(owner.node, ["DEL", placement.lock])]
        return failure

    def _get_hot(self, topology: Topology, key: Any) -> Operation[Any]:
        path = topology.locate_hot_copies(
            self._encode(key), ServerKind.REDIS, self.hot_ttl_seconds, secrets.randbits(32)
        )
        missed: list[Location] = []
        # PTTL precedes GET, so that an old value never gets the TTL of a newer one.
        for copy in path:
            read_at = time.monotonic()
            ttl_ms, value = yield [_call("PTTL", copy), Call(copy.node, ["GET", copy.key], _RAW)]
            if _first_error([ttl_ms, value]):
                continue
            if value is not None:
                break
            missed.append(copy)
        else:
            read_at = time.monotonic()
            commands = [Command(["PTTL", key], {}), Command(["GET", key], _RAW)]
            ttl_ms, value = yield from self._execute_batch(topology, commands, transaction=False)
        limit_ms = self.hot_ttl_seconds * 1000
        remaining_ms = limit_ms if ttl_ms == -1 else min(ttl_ms, limit_ms)
        remaining_ms = int(remaining_ms - (time.monotonic() - read_at) * 1000)
        if missed and value is not None and remaining_ms > 0:
            yield [_call("SET", copy, value, "PX", remaining_ms) for copy in missed]
        return self.encoder.decode(value)

    def _flush(self, command: Command) -> Operation[Any]:
        replies = []
        for topology in plan_passes(self.read_topology, is_flush=True, adopts=self.adopt is not None):
            nodes = yield from self._list_nodes(topology)
            replies += yield [Call(node, *command) for node in nodes]
        return _check(replies)[0] if replies else None

    def _scan(self, arguments: Sequence[Any]) -> Operation[list[Any]]:
        """Returns the application's keys that match the options of `SCAN`, from all servers."""
        found: set[bytes] = set()
        for topology in plan_passes(self.read_topology, is_flush=False, adopts=self.adopt is not None):
            found |= yield from self._scan_servers(topology, arguments)
        return [self.encoder.decode(key) for key in found]

    def _scan_servers(self, topology: Topology, arguments: Sequence[Any]) -> Operation[set[bytes]]:
        options = dict(zip(map(normalize_word, arguments[::2]), arguments[1::2], strict=True))
        pattern = self._encode(options.get("MATCH", "*"))
        glob = compile_glob(pattern)
        options = {"COUNT": SCAN_COUNT} | options | {"MATCH": b"*" + pattern}
        words = [word for option in options.items() for word in option]
        found: set[bytes] = set()
        cursors = dict.fromkeys((yield from self._list_nodes(topology)), 0)
        while cursors:
            replies = yield [Call(node, ["SCAN", cursor, *words], _RAW) for node, cursor in cursors.items()]
            replies = [self._replace_error(["SCAN"], reply) if self._ignores(reply) else reply for reply in replies]
            pages = dict(zip(cursors, _check(replies), strict=True))
            cursors = {node: cursor for node, (cursor, _) in pages.items() if cursor}
            for node, (_, stored_keys) in pages.items():
                for stored in stored_keys:
                    for key in stored, stored.partition(b":")[2]:
                        if glob.fullmatch(key) and self._is_current(topology, key, Location(node, stored)):
                            found.add(key)
        return found

    def _is_current(self, topology: Topology, key: bytes, location: Location) -> bool:
        """Returns whether reads of the key use the location, unlike a lock or a value from an earlier ownership."""
        if topology.node(topology.slot_of(key)) is None:
            return False
        try:
            placement = self._locate(topology, key.decode(self.encoder.encoding))
        except UnicodeDecodeError:
            placement = self._locate(topology, key)
        return location in placement.copies + placement.sources


def is_unreachable(reply: object) -> bool:
    """Returns whether a reply is the error of a server that did not respond."""
    return isinstance(reply, SERVER_FAILURES) and not isinstance(reply, _CLIENT_FAULTS)


def _transfer(holders: list[Location], owner: Location, locked_at: float) -> Operation[_FailedMove | None]:
    """Stores the value of the first holder on the owner, and then deletes it on all holders. Needs the move lock."""
    source = holders[0]
    rejections: list[Exception] = []
    # RESTORE rejects the payloads of newer servers, and an ACL can forbid it. GET and SET can still move a string.
    for read in "DUMP", "GET":
        # redis-py's own transactions would decode the value if `decode_responses` is set.
        begin, end = Call(source.node, ["MULTI"]), Call(source.node, ["EXEC"], _RAW)
        replies = yield [begin, Call(source.node, [read, source.key], _RAW), _call("PTTL", source), end]
        if error := _first_error(replies):
            if isinstance(error, SERVER_FAILURES):
                return _FailedMove(error, source)
            rejections.append(error)
            continue
        value, ttl_ms = replies[-1]
        if value is None:
            return (yield from _transfer(holders[1:], owner, locked_at)) if holders[1:] else None
        if isinstance(value, Exception):
            rejections.append(value)
            continue
        if time.monotonic() > locked_at + LOCK_USABLE_SECONDS:
            return _FailedMove(redis.TimeoutError(_describe(source, owner, "the move lock is too old")), source)
        ttl_ms = 0 if ttl_ms == -1 else max(ttl_ms, 1)
        if read == "DUMP":
            (stored,) = yield [_call("RESTORE", owner, ttl_ms, value)]
        else:
            (stored,) = yield [_call("SET", owner, value, "NX", *(["PX", ttl_ms] if ttl_ms else []))]
        if isinstance(stored, SERVER_FAILURES):
            return _FailedMove(stored, source)
        if isinstance(stored, Exception) and not str(stored).startswith("BUSYKEY"):
            rejections.append(stored)
            continue
        deletions = yield [_call("DEL", holder) for holder in holders]
        is_stored = stored is not None and not isinstance(stored, Exception)
        if is_stored and deletions[0] == 0 and _holds_lock(locked_at):
            # A writer that did not get the lock has invalidated the value since it was read.
            deletions += yield [_call("DEL", owner)]
        error = _first_error(deletions)
        return _FailedMove(error) if error else None
    return _FailedMove(redis.ResponseError(_describe(source, owner, rejections[0])), source)


def _holds_lock(locked_at: float) -> bool:
    return time.monotonic() < locked_at + LOCK_TTL_SECONDS


def _describe(source: Location, owner: Location, reason: object) -> str:
    return f"cannot move key {source.key!r} from {source.node} to {owner.node}: {reason}"


def _call(name: str, location: Location, *arguments: Any) -> Call:
    return Call(location.node, [name, location.key, *arguments])


def _moving(parts: list[_Part]) -> list[Placement]:
    return list(dict.fromkeys(placement for part in parts for placement in part.moving))


def _send(parts: list[_Part]) -> Operation[None]:
    if parts:
        replies = yield [part.call for part in parts]
        for part, reply in zip(parts, replies, strict=True):
            part.reply = reply


def _gather(operations: list[Operation[T]]) -> Operation[list[T]]:
    """Runs operations in lockstep, so that they share their round trips."""
    results: dict[int, T] = {}
    inputs: dict[int, Any] = dict.fromkeys(range(len(operations)))
    while True:
        steps: dict[int, list[Call]] = {}
        for index, received in inputs.items():
            try:
                steps[index] = operations[index].send(received)
            except StopIteration as stop:
                results[index] = stop.value
        if not steps:
            return [results[index] for index in sorted(results)]
        replies = iter((yield [call for calls in steps.values() for call in calls]))
        inputs = {index: [next(replies) for _ in calls] for index, calls in steps.items()}


def _first_error(replies: list[Any]) -> Exception | None:
    return next((reply for reply in replies if isinstance(reply, Exception)), None)


def _check(replies: list[Any]) -> list[Any]:
    if error := _first_error(replies):
        raise error
    return replies
