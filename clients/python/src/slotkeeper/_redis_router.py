"""The cache protocol for Redis (docs/reference/cache-protocol.md). Performs no I/O."""

import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

import redis

from ._adapter import plan_passes
from ._cache import log
from ._errors import NoRouteError
from ._markers import ATTEMPTS_MAX, Attempt, Fate, Markers, OvertakenError, TopologySource
from ._redis_calls import RAW, SERVER_FAILURES, Call, Operation, build_call, check_replies, first_error, is_unreachable
from ._redis_commands import (
    BROADCAST,
    FLUSHES,
    READS,
    SPLITTABLE,
    build_miss,
    compile_glob,
    find_keys,
    normalize_word,
    only_sets_ttl,
    replaces_value,
)
from ._redis_markers import RedisMarkers, ServerState
from ._redis_move import move_values
from ._topology import Location, Node, Placement, ServerKind, Topology

SCAN_COUNT = 1000


class Command(NamedTuple):
    """The arguments of redis-py's `execute_command`."""

    args: Sequence[Any]
    options: dict[str, Any]


class _Access(Enum):
    """How the commands of a batch use a key. All but `OTHER` are safe to repeat."""

    READ = "they read it"
    TOUCH = "they set its TTL, and may read it"
    REPLACE = "the first one replaces or deletes it"
    OTHER = "they depend on its old value"

    @classmethod
    def of(cls, command: Command) -> "_Access":
        name = normalize_word(command.args[0])
        if name in READS:
            return cls.READ
        if only_sets_ttl(name, command.args):
            return cls.TOUCH
        return cls.REPLACE if replaces_value(name, command.args) else cls.OTHER

    def then(self, later: "_Access") -> "_Access":
        if self in (_Access.REPLACE, later):
            return self
        return _Access.TOUCH if {self, later} == {_Access.READ, _Access.TOUCH} else _Access.OTHER


@dataclass
class _Part:
    """The share of a command that goes to one owner. `indexes` has the positions of its keys in the whole command."""

    name: str
    call: Call
    indexes: list[int]
    moving: list[Placement]
    reply: Any = None


@dataclass
class Router:
    """Turns commands into operations. An operation returns or raises what redis-py would."""

    source: TopologySource
    encoder: Any
    lock_wait_seconds: float
    read_previous: bool
    ignore_exc: bool
    hot: Callable[[Any], bool] | None
    hot_ttl_seconds: int
    adopt: Callable[[Any], tuple[str, int]] | None
    is_down: Callable[[Node], bool]
    """Returns whether the last request to a server failed."""
    read_state: Callable[[Node], ServerState]
    database: int
    _adopted_nodes: set[Node] = field(default_factory=set)

    def __post_init__(self) -> None:
        self._servers = RedisMarkers(self.read_state, self.database)
        self._markers = Markers(self.source, ServerKind.REDIS, self._servers.raise_markers, redis.ConnectionError)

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
            return (yield from self._execute_batch(commands, transaction, raise_on_error))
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
        if name in BROADCAST:
            replies = yield [Call(node, *command) for node in (yield from self._list_nodes(self.source.topology))]
            return check_replies(replies)[0] if replies else None
        if name == "GET" and self.hot and self.hot(command.args[1]):
            return (yield from self._get_hot(self.source.topology, command.args[1]))
        return (yield from self._execute_batch([command], transaction=False))[0]

    def _execute_batch(
        self, commands: list[Command], transaction: bool | None, raise_on_error: bool = True
    ) -> Operation[list[Any]]:
        """Runs commands, and repeats those that have met a newer version and are safe to repeat."""
        names = [normalize_word(command.args[0]) for command in commands]
        replies: list[Any] = [None] * len(commands)
        due = list(range(len(commands)))
        lost: list[int] = []
        for _ in range(ATTEMPTS_MAX):
            attempt = yield from self._markers.begin()
            try:
                batch = self._try_batch(attempt, [names[i] for i in due], [commands[i] for i in due], transaction)
                results = yield from batch
            except OvertakenError:
                yield from self._markers.confirm(attempt)
                continue
            for index, reply in zip(due, results, strict=True):
                # The first run of a repeated deletion has already removed some keys.
                is_count = type(reply) is int and type(replies[index]) is int and names[index] not in READS
                replies[index] = max(reply, replies[index]) if is_count else reply
            if not self._markers.needs_confirmation(attempt) or (yield from self._markers.confirm(attempt)):
                break
            due, unsafe = yield from self._list_affected(attempt, {i: commands[i] for i in due}, transaction)
            lost += unsafe
            if not due:
                break
            # What is left of a pipeline may be in one slot, but is no transaction.
            transaction = transaction if len(due) == len(commands) else False
        else:
            lost += due
        for index in lost:
            error = self._markers.describe_loss(_list_keys(names[index], commands[index])[0])
            replies[index] = self._replace_error(commands[index].args, error) if self._ignores(error) else error
        return check_replies(replies) if raise_on_error else replies

    def _list_affected(
        self, attempt: Attempt, commands: dict[int, Command], transaction: bool | None
    ) -> Operation[tuple[list[int], list[int]]]:
        """Returns the commands of an outdated attempt that must be repeated, and those that must fail instead."""
        keys: dict[int, set[bytes]] = {}
        accesses: dict[bytes, _Access] = {}
        originals: dict[bytes, Any] = {}
        for index, command in commands.items():
            named = {self._encode(key): key for key in _list_keys(normalize_word(command.args[0]), command)}
            keys[index], access = set(named), _Access.of(command)
            originals |= named
            accesses |= {key: accesses.get(key, access).then(access) for key in named}
        is_atomic = transaction is not False and self._share_slot(attempt.topology, accesses)
        if is_atomic and _Access.OTHER in accesses.values():
            accesses = dict.fromkeys(accesses, _Access.OTHER)
        moved = yield from self._list_moved(attempt, [(originals[key], access) for key, access in accesses.items()])
        safe = {index for index in commands if all(accesses[key] is not _Access.OTHER for key in keys[index])}
        # The commands on a key are repeated together, from the first one.
        while others := {key for index in safe if keys[index] & moved for key in keys[index]} - moved:
            moved |= others
        affected = [index for index in commands if keys[index] & moved]
        return [index for index in affected if index in safe], [index for index in affected if index not in safe]

    def _list_moved(self, attempt: Attempt, keys: list[tuple[Any, _Access]]) -> Operation[set[bytes]]:
        """Waits for a newer topology, and returns the keys for which the replies of an outdated attempt do not hold."""
        check = yield from self._markers.begin()
        latest = check.topology
        moved: set[bytes] = set()
        unsettled: dict[bytes, Location] = {}
        for key, access in keys:
            old, new = self._locate(attempt.topology, key), self._locate(latest, key)
            fate = attempt.find_fate(old, latest, new)
            is_read = access is _Access.READ
            if fate is Fate.MOVED or (fate is Fate.MOVING and access is not _Access.OTHER) or (is_read and old != new):
                moved.add(self._encode(key))
            if fate is not Fate.KEPT and not is_read:
                unsettled[self._encode(key)] = new.copies[0]
        # A move in flight may have read the value before the write. A write on the previous owner holds unless the key
        # has left it.
        deadline = time.monotonic() + self.lock_wait_seconds
        while unsettled:
            locks = [latest._locate_lock(key, ServerKind.REDIS) for key in unsettled]
            calls = [build_call("EXISTS", location) for location in [*locks, *unsettled.values()]]
            replies = check_replies((yield from self._servers.exchange(check, calls)))
            for key, is_locked, has_arrived in zip(list(unsettled), replies, replies[len(locks) :], strict=False):
                if not is_locked:
                    del unsettled[key]
                    if has_arrived or check.is_outdated:
                        moved.add(key)
                elif time.monotonic() > deadline:
                    raise self._markers.describe_loss(key)
            if unsettled:
                yield []
        return moved

    def _try_batch(
        self, attempt: Attempt, names: list[str], commands: list[Command], transaction: bool | None
    ) -> Operation[list[Any]]:
        """Raises `OvertakenError` if a server shows a newer version before any of the commands that write is sent."""
        topology = attempt.topology
        atomic = False
        if transaction is not False:
            keys = [key for pair in zip(names, commands, strict=True) for key in _list_keys(*pair)]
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
        if atomic and parts:
            # A marker that the user may not read would abort the transaction.
            yield from self._markers.raise_once(attempt, [parts[0].call.node])
        if not any(part.moving for part in parts):
            yield from self._send(attempt, parts)
        elif all(name in READS for name in names) and not atomic:
            yield from self._read_then_move(attempt, parts)
        else:
            yield from self._move_then_send(attempt, parts)
        return [self._join(*pair) for pair in zip(names, splits, strict=True)]

    def _send(self, attempt: Attempt, parts: list[_Part]) -> Operation[None]:
        if parts:
            replies = yield from self._servers.exchange(attempt, [part.call for part in parts])
            for part, reply in zip(parts, replies, strict=True):
                part.reply = reply

    def _join(self, name: str, parts: list[_Part]) -> Any:
        """Returns the reply to a command from the replies to its parts."""
        for part in parts:
            if self._ignores(part.reply) or (name == "MGET" and is_unreachable(part.reply)):
                part.reply = self._replace_error(part.call.args, part.reply)
        replies = [part.reply for part in parts]
        if name not in SPLITTABLE:
            return replies[0]
        if error := first_error(replies):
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

    def _read_then_move(self, attempt: Attempt, parts: list[_Part]) -> Operation[None]:
        # The replies to most reads do not tell a missing key from a missing field or an empty range.
        placements = _moving(parts)
        probes = [build_call("EXISTS", placement.copies[0]) for placement in placements]
        replies = yield from self._servers.exchange(attempt, probes + [part.call for part in parts])
        missing = {placement for placement, exists in zip(placements, replies, strict=False) if exists == 0}
        for part, reply in zip(parts, replies[len(probes) :], strict=True):
            part.reply = reply
            part.moving = [placement for placement in part.moving if placement in missing]
        if missing:
            # The read is repeated even if no source has the key, because another client may just have moved it.
            yield from self._move_then_send(attempt, [part for part in parts if part.moving])

    def _move_then_send(self, attempt: Attempt, parts: list[_Part]) -> Operation[None]:
        placements = _moving(parts)
        sources = dict.fromkeys(source.node for placement in placements for source in placement.sources)
        yield from self._markers.raise_once(attempt, sources)
        results = yield from move_values(self._servers, attempt, placements, self.lock_wait_seconds)
        if attempt.is_outdated:
            raise OvertakenError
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
        yield from self._send(attempt, source_reads)
        calls = [build_call("DEL", source) for _, source in discards]
        deletions = (yield from self._servers.exchange(attempt, calls)) if calls else []
        yield from self._send(attempt, runnable)
        for (part, _), deleted in zip(discards, deletions, strict=True):
            if isinstance(deleted, Exception):
                part.reply = deleted
            elif part.name in ("DEL", "UNLINK") and part.reply == 0:
                part.reply = deleted

    def _get_hot(self, topology: Topology, key: Any) -> Operation[Any]:
        path = topology.locate_hot_copies(
            self._encode(key), ServerKind.REDIS, self.hot_ttl_seconds, secrets.randbits(32)
        )
        missed: list[Location] = []
        # PTTL precedes GET, so that an old value never gets the TTL of a newer one.
        for copy in path:
            read_at = time.monotonic()
            ttl_ms, value = yield [build_call("PTTL", copy), Call(copy.node, ["GET", copy.key], RAW)]
            if first_error([ttl_ms, value]):
                continue
            if value is not None:
                break
            missed.append(copy)
        else:
            read_at = time.monotonic()
            commands = [Command(["PTTL", key], {}), Command(["GET", key], RAW)]
            ttl_ms, value = yield from self._execute_batch(commands, transaction=False)
        limit_ms = self.hot_ttl_seconds * 1000
        remaining_ms = limit_ms if ttl_ms == -1 else min(ttl_ms, limit_ms)
        remaining_ms = int(remaining_ms - (time.monotonic() - read_at) * 1000)
        if missed and value is not None and remaining_ms > 0:
            yield [build_call("SET", copy, value, "PX", remaining_ms) for copy in missed]
        return self.encoder.decode(value)

    def _flush(self, command: Command) -> Operation[Any]:
        replies = []
        begin_pass = plan_passes(self._markers, is_flush=True, adopts=self.adopt is not None)
        while topology := (yield from begin_pass()):
            nodes = yield from self._list_nodes(topology)
            replies += yield [Call(node, *command) for node in nodes]
        return check_replies(replies)[0] if replies else None

    def _scan(self, arguments: Sequence[Any]) -> Operation[list[Any]]:
        """Returns the application's keys that match the options of `SCAN`, from all servers."""
        found: set[bytes] = set()
        begin_pass = plan_passes(self._markers, is_flush=False, adopts=self.adopt is not None)
        while topology := (yield from begin_pass()):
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
            replies = yield [Call(node, ["SCAN", cursor, *words], RAW) for node, cursor in cursors.items()]
            replies = [self._replace_error(["SCAN"], reply) if self._ignores(reply) else reply for reply in replies]
            pages = dict(zip(cursors, check_replies(replies), strict=True))
            cursors = {node: cursor for node, (cursor, _) in pages.items() if cursor}
            for node, (_, stored_keys) in pages.items():
                for stored in stored_keys:
                    for key in stored, stored.partition(b":")[2]:
                        if glob.fullmatch(key) and self._is_current(topology, key, Location(node, stored)):
                            found.add(key)
        return found

    def _is_current(self, topology: Topology, key: bytes, location: Location) -> bool:
        """Returns whether reads of the key use the location, unlike a lock or a value from an earlier ownership."""
        if topology.node(topology.slot_of(key)) is None or location.key == topology._marker_key:
            return False
        try:
            placement = self._locate(topology, key.decode(self.encoder.encoding))
        except UnicodeDecodeError:
            placement = self._locate(topology, key)
        return location in placement.copies + placement.sources


def _list_keys(name: str, command: Command) -> list[Any]:
    return [command.args[index] for index in find_keys(name, command.args)]


def _moving(parts: list[_Part]) -> list[Placement]:
    return list(dict.fromkeys(placement for part in parts for placement in part.moving))
