"""Tells whether the replies of a Redis server belong to a topology, by its marker and its run ID. Performs no I/O."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import redis

from ._markers import Attempt, Failure, Marker, Reply
from ._redis_calls import RAW, Call, Operation, is_unreachable
from ._topology import Node

INFO_SECTIONS = "server", "persistence"
_EMPTY_START = {b"loading:0", b"rdb_last_load_keys_loaded:0", b"aof_enabled:0"}
# The arguments are the generation, the epoch, the marker and the database. The leader marks a database only if it has
# keys, or is number 0. A full server refuses SET, except in a script that has already written.
RAISE_SCRIPT = """\
local function compare(marker)
  local generation, epoch = string.match(string.gsub(marker or '', ' all$', ''), '^(%d+)%.(%d+)$')
  return generation and (generation - ARGV[1]) * 2^32 + (epoch - ARGV[2]) or -1
end
local old = redis.call('GET', KEYS[1])
if not old and ARGV[4] ~= '0' then
  redis.call('SELECT', 0)
  local first = redis.call('GET', KEYS[1])
  if compare(first) > 0 then return first end
  redis.call('SELECT', ARGV[4])
end
if compare(old) < 0 or (compare(old) == 0 and #old < #ARGV[3]) then
  redis.call('DEL', KEYS[1])
  redis.call('SET', KEYS[1], ARGV[3])
end
return old
"""


@dataclass
class ServerState:
    """What the connections to one server have shown.

    Attributes:
        loaded_run_id: The run ID of its process, if that may have loaded values from a disk.
        refuses_connections: Whether the last failure was a refused connection.
        denial: The error if the user may not read the marker.
    """

    loaded_run_id: str | None = None
    refuses_connections: bool = False
    denial: Exception | None = None

    def note_process(self, info: bytes) -> None:
        """Takes the `INFO_SECTIONS` of a new connection. They are empty if the user may not read them."""
        # The user may have more permissions by now.
        self.denial = None
        lines = set(info.splitlines())
        run_ids = [line.removeprefix(b"run_id:").decode() for line in lines if line.startswith(b"run_id:")]
        self.loaded_run_id = run_ids[0] if run_ids and not lines >= _EMPTY_START else None


class RedisMarkers:
    def __init__(self, read_state: Callable[[Node], ServerState], database: int) -> None:
        self._read_state, self._database = read_state, database

    def exchange(self, attempt: Attempt, calls: list[Call]) -> Operation[list[Any]]:
        """Sends calls, and reads the marker of each server of the cluster after them."""
        topology = attempt.topology
        servers = {call.node: call.atomic for call in calls if call.node in topology.nodes}
        args = "GET", topology._marker_key
        reads = [Call(node, args, RAW, atomic) for node, atomic in servers.items() if not self._read_state(node).denial]
        replies = yield calls + reads
        for read, marker in zip(reads, replies[len(calls) :], strict=True):
            if not is_unreachable(marker):
                attempt.note(read.node, None if isinstance(marker, Exception) else _to_bytes(marker))
        for node in servers if topology.run_ids else ():
            run_id = self._read_state(node).loaded_run_id
            if run_id and topology.run_ids.get(node, run_id) != run_id:
                reason = f"server {node} has restarted with old values, and is unusable until a controller notices that"
                attempt.failures[node] = redis.ConnectionError(reason)
        if attempt.failures:
            return [attempt.failures.get(call.node, reply) for call, reply in zip(calls, replies, strict=False)]
        return replies[: len(calls)]

    def raise_markers(self, key: bytes, marker: Marker, nodes: list[Node]) -> Operation[list[Reply]]:
        """Stores a marker on the servers that have a lower one. Returns the former values."""
        replies: dict[Node, Any] = {node: self._read_state(node).denial for node in nodes}
        replies |= yield from _send([node for node in nodes if not replies[node]], "GET", key)
        for node, reply in replies.items():
            if isinstance(reply, redis.exceptions.NoPermissionError) and "key" in str(reply):
                self._read_state(node).denial = reply
        readable = [node for node in nodes if not isinstance(replies[node], Exception)]
        lower = [node for node in readable if Marker.parse(replies[node]) < marker]
        raised = yield from _send(lower, "EVAL", RAISE_SCRIPT, 1, key, *marker.version, marker.encode(), self._database)
        # A user without scripts can lower a marker in a race. The next request of the other client raises it again.
        refused = [node for node, reply in raised.items() if isinstance(reply, redis.ResponseError)]
        for node, reply in (yield from _send(refused, "SET", key, marker.encode())).items():
            raised[node] = reply if isinstance(reply, Exception) else replies[node]
        return [self._interpret(node, reply) for node, reply in (replies | raised).items()]

    def _interpret(self, node: Node, reply: bytes | None | Exception) -> Reply:
        if not isinstance(reply, Exception):
            return reply
        is_reachable = not is_unreachable(reply) or self._read_state(node).refuses_connections
        return Failure(reply, is_reachable, has_replied=isinstance(reply, redis.ResponseError))


def _send(nodes: list[Node], *args: Any) -> Operation[dict[Node, Any]]:
    replies = (yield [Call(node, args, RAW) for node in nodes]) if nodes else []
    return dict(zip(nodes, replies, strict=True))


def _to_bytes(marker: bytes | str | None) -> bytes | None:
    """A transaction decodes all of its replies if `decode_responses` is set."""
    return marker.encode() if isinstance(marker, str) else marker
