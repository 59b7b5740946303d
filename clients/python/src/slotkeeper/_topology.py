"""Key hashing, topologies and deltas. Performs no I/O."""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from typing import Any, NamedTuple

from ._errors import InvalidTopologyError, NoRouteError

SLOTS = 16384
Key = str | bytes


def slot_of_key(key: Key) -> int:
    """Returns the Redis Cluster hash slot of a key. A `str` is encoded as UTF-8."""
    if isinstance(key, str):
        key = key.encode()
    start = key.find(b"{") + 1
    if start and (end := key.find(b"}", start)) > start:
        key = key[start:end]
    return crc_hqx(key, 0) % SLOTS


class Version(NamedTuple):
    """A topology version, ordered by generation and then epoch."""

    generation: int
    epoch: int

    def __str__(self) -> str:
        return f"{self.generation}.{self.epoch}"


class Node(NamedTuple):
    """The address of a data node."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Topology:
    """One version of a cluster's slot table. Threads share it, so treat its attributes as read-only.

    `document` is the parsed JSON of a full topology, and `primaries` maps shard IDs to nodes. The constructor raises
    `InvalidTopologyError` if the document is invalid.
    """

    def __init__(self, document: dict[str, Any]) -> None:
        with _parsing():
            for field, expected in ("kind", "full"), ("slots", SLOTS), ("key_hash", "crc16-xmodem"), ("hash_tag", "{}"):
                _require(document[field] == expected, f"{field} is {document[field]!r}: expected {expected!r}")
            self.document = document
            self.cluster_id = _string(document["cluster_id"])
            self.version = Version(_integer(document["generation"]), _integer(document["epoch"]))
            self.primaries = {_string(shard["id"]): _node(shard["primary"]) for shard in document["shards"]}
            _require(len(self.primaries) == len(document["shards"]), "a shard is listed twice")
            self._owners = _owners(document)
            self._previous = self._previous_owners(document["moving"])

    def route(self, key: Key) -> Node:
        """Returns the primary for a key. Raises `NoRouteError` if its slot is unassigned."""
        slot = slot_of_key(key)
        node = self.node(slot)
        if node is None:
            raise NoRouteError(f"slot {slot} is unassigned in version {self.version}; run a plan that assigns it")
        return node

    def node(self, slot: int) -> Node | None:
        """Returns the primary for a slot, or `None` if the slot is unassigned."""
        shard = self._owners[slot]
        return None if shard is None else self.primaries[shard]

    def previous_node(self, slot: int) -> Node | None:
        """Returns the previous owner of a slot during the overlap that follows its move."""
        return self._previous.get(slot)

    def apply(self, delta: dict[str, Any]) -> Topology:
        """Returns the result of a delta. Raises `InvalidTopologyError` if it is invalid or has another base."""
        with _parsing():
            base = Version(delta["generation"], delta["from"])
            version = base._replace(epoch=delta["to"])
            applies = delta["cluster_id"] == self.cluster_id and self.version == base < version
            _require(applies, f"the delta does not apply to version {self.version} of cluster {self.cluster_id}")
            shards = {shard["id"]: {**shard, "ranges": []} for shard in self.document["shards"] + delta["shards"]}
            for removed in delta["removed"]:
                shards.pop(removed, None)
            owners = self._owners.copy()
            for change in delta["ranges"]:
                start, stop = _bounds(change["range"])
                owners[start:stop] = [change["shard"]] * (stop - start)
            unassigned: list[list[int]] = []
            stop = 0
            for owner, run in groupby(owners):
                start, stop = stop, stop + len(list(run))
                (unassigned if owner is None else shards[owner]["ranges"]).append([start, stop - 1])
            changes = {
                "epoch": version.epoch,
                "version": str(version),
                "shards": [shards[shard] for shard in sorted(shards)],
                "unassigned": unassigned,
                "moving": delta["moving"],
            }
            return Topology(self.document | changes)

    def _previous_owners(self, moving: list[dict[str, Any]]) -> dict[int, Node]:
        previous: dict[int, Node] = {}
        end = 0
        for move in moving:
            start, stop = _bounds(move["range"])
            _require(start >= end, "moving ranges must be sorted and disjoint")
            _require(len(self.primaries.keys() & {move["from"], move["to"]}) == 2, "a move needs two known shards")
            _require(set(self._owners[start:stop]) == {move[move["serving"]]}, "the owner must serve a moving range")
            if move["serving"] == "to":
                previous.update(dict.fromkeys(range(start, stop), self.primaries[move["from"]]))
            end = stop
        return previous


def _owners(document: dict[str, Any]) -> list[str | None]:
    runs = [(_bounds(pair), shard["id"]) for shard in document["shards"] for pair in shard["ranges"]]
    runs += [(_bounds(pair), None) for pair in document["unassigned"]]
    owners: list[str | None] = []
    for (start, stop), shard in sorted(runs, key=lambda run: run[0]):
        _require(start == len(owners), f"slot {min(start, len(owners))} is missing or listed twice")
        owners += [shard] * (stop - start)
    _require(len(owners) == SLOTS, f"slot {len(owners)} is missing")
    return owners


def _bounds(pair: list[int]) -> tuple[int, int]:
    """Converts an inclusive slot range to slice bounds."""
    first, last = pair
    return _integer(first, 0, SLOTS - 1), _integer(last, first, SLOTS - 1) + 1


def _node(body: dict[str, Any]) -> Node:
    return Node(_string(body["host"]), _integer(body["port"], 1, 65535))


def _integer(value: object, low: int = 0, high: int = 2**64 - 1) -> int:
    if type(value) is int and low <= value <= high:
        return value
    raise ValueError(f"{value!r} is not an integer from {low} to {high}")


def _string(value: object) -> str:
    if isinstance(value, str) and value:
        return value
    raise ValueError(f"{value!r} is not a non-empty string")


def _require(condition: bool, reason: str) -> None:
    if not condition:
        raise ValueError(reason)


@contextmanager
def _parsing() -> Iterator[None]:
    try:
        yield
    except KeyError as error:
        raise InvalidTopologyError(f"invalid topology: missing field or unknown shard {error}") from error
    except (TypeError, ValueError) as error:
        raise InvalidTopologyError(f"invalid topology: {error}") from error
