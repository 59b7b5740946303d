"""Key hashing, topologies and deltas. Performs no I/O."""

from __future__ import annotations

import re
from binascii import crc_hqx
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from hashlib import sha256
from itertools import groupby
from typing import Any, NamedTuple

from ._errors import InvalidTopologyError, NoRouteError

SLOTS = 16384
MEMCACHED_KEY_MAX_BYTES = 250
TREE_ARITY = 4
TREE_POSITIONS_MIN = 21
Key = str | bytes
_TAG_START = ord("{")
# Ownership numbers start at a Unix time, so they have ten digits. With plain keys, locks and hot copies use 0.
_STORED_KEY_PREFIX = re.compile(rb"(lock:|hot:\d+:)?\d{10}[:#]|(lock:|hot:\d+:)0[:#]")


def slot_of_key(key: Key, hash_tags: bool = True) -> int:
    """Returns the Redis Cluster hash slot of a key. A `str` is encoded as UTF-8."""
    if isinstance(key, str):
        key = key.encode()
    # Most keys have no tag, and the search for an integer is much faster than `find`.
    if _TAG_START in key and hash_tags and (end := key.find(b"}", start := key.find(b"{") + 1)) > start:
        key = key[start:end]
    return crc_hqx(key, 0) % SLOTS


class ServerKind(Enum):
    """The software of the cache servers."""

    MEMCACHED = "memcached"
    REDIS = "redis"


class Version(NamedTuple):
    """A topology version, ordered by generation and then epoch."""

    generation: int
    epoch: int

    def __str__(self) -> str:
        return f"{self.generation}.{self.epoch}"

    @classmethod
    def parse(cls, text: str) -> Version:
        """Reads the form that `str` returns. Raises `ValueError` for any other text."""
        if not (match := re.fullmatch(r"([0-9]{1,20})\.([0-9]{1,20})", text.strip())):
            raise ValueError(f"invalid version {text!r}: expected GENERATION.EPOCH")
        return cls(int(match[1]), int(match[2]))


class Node(NamedTuple):
    """The address of a data node."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Location(NamedTuple):
    """A server and the stored key under which it keeps a value."""

    node: Node
    key: bytes


class Placement(NamedTuple):
    """Where the value of one key is stored.

    Attributes:
        copies: The preference list, which starts with the owner.
        sources: Where the value may still be, in the order of reading: the previous owner, then the adopted server.
        lock: The stored key of the move lock on the owner, or `None` if there are no sources.
    """

    copies: tuple[Location, ...]
    sources: tuple[Location, ...]
    lock: bytes | None


class PendingRelease(NamedTuple):
    """An entry of `releasing`: a worker that has lost these slots, and has not confirmed their release."""

    node: Node
    ranges: tuple[range, ...]
    timeout_seconds: float


class _Copy(NamedTuple):
    node: Node
    ownership: int


class Topology:
    """One version of a cluster's slot table. Threads share it, so treat its attributes as read-only.

    `document` is the parsed JSON of a full topology, `primaries` maps shard IDs to nodes, and `nodes` also has the
    replicas. `idle_nodes` has those that neither own a slot nor are a previous owner, such as an ejected node.
    `run_ids` identifies the process of each Redis primary of a cache, if the controller knows it.
    The constructor raises `InvalidTopologyError` if the document is invalid.
    """

    def __init__(self, document: dict[str, Any]) -> None:
        with _parsing():
            for field, expected in ("kind", "full"), ("slots", SLOTS), ("key_hash", "crc16-xmodem"):
                _require(document[field] == expected, f"{field} is {document[field]!r}: expected {expected!r}")
            hash_tag = document["hash_tag"]
            _require(hash_tag in ("{}", ""), f"hash_tag is {hash_tag!r}: expected '{{}}' or ''")
            self.document = document
            self.cluster_id = _string(document["cluster_id"])
            self.version = Version(_integer(document["generation"]), _integer(document["epoch"]))
            self._marker_key = f"slotkeeper:version:{self.cluster_id}".encode()
            self._final_marker = b"%d.%d all" % self.version
            self._hash_tags = bool(hash_tag)
            self._copies = {_string(shard["id"]): _preference_list(shard) for shard in document["shards"]}
            _require(len(self._copies) == len(document["shards"]), "a shard is listed twice")
            self.primaries = {shard: copies[0].node for shard, copies in self._copies.items()}
            bodies = [shard["primary"] for shard in document["shards"]]
            self.run_ids = {_node(body): _string(body["run_id"]) for body in bodies if "run_id" in body}
            self.nodes = frozenset(copy.node for copies in self._copies.values() for copy in copies)
            self._owners = _owners(document)
            self._nodes = list(map(self.primaries.get, self._owners))  # type: ignore[arg-type]
            self._ownership = _ownership(document.get("ownership", []))
            self._previous = self._previous_owners(document["moving"])
            self.releasing = tuple(map(_pending_release, document.get("releasing", [])))
            in_use = set(self._owners).union(move["from"] for move in document["moving"])
            self.idle_nodes = self.nodes - {copy.node for shard in in_use if shard for copy in self._copies[shard]}

    def slot_of(self, key: Key) -> int:
        """Returns the slot of a key under this cluster's setting for hash tags."""
        return slot_of_key(key, self._hash_tags)

    def locate(self, key: Key, kind: ServerKind, adopted: Location | None = None) -> Placement:
        """Returns where a key is stored. Raises `NoRouteError` if its slot is unassigned.

        `adopted` is where the application's former client stores the key. It is ignored if it looks like a stored key,
        because moving it could take the value of another key.
        """
        key = _encode(key)
        slot = self.slot_of(key)
        ownership = self._ownership[slot]
        members = self._copies[self._shard(slot)]
        if kind is ServerKind.REDIS:
            members = members[:1]
        copies = tuple([_locate_copy(copy, ownership, key, kind) for copy in members])
        sources: tuple[Location, ...] = ()
        if previous := self._previous.get(slot):
            sources += (_locate_copy(*previous, key, kind),)
        if adopted and adopted not in copies + sources and not _STORED_KEY_PREFIX.match(adopted.key):
            sources += (adopted,)
        return Placement(copies, sources, self._locate_lock(key, kind).key if sources else None)

    def _locate_lock(self, key: bytes, kind: ServerKind) -> Location:
        """Returns the move lock of a key. A move can hold it beyond the end of its overlap."""
        slot = self.slot_of(key)
        return Location(self.primaries[self._shard(slot)], _prefix_key(b"lock:%d" % self._ownership[slot], key, kind))

    def locate_hot_copies(self, key: Key, kind: ServerKind, ttl_seconds: int, draw: int) -> list[Location]:
        """Returns the copies of a hot key to read before its owner. The random number `draw` selects the first one.

        Source: Karger et al., "Consistent hashing and random trees", 1997. Raises `NoRouteError` like `locate`.
        """
        key = _encode(key)
        slot = self.slot_of(key)
        owner = self.primaries[self._shard(slot)]
        positions = max(len(self.primaries), TREE_POSITIONS_MIN)
        first_leaf = (positions - 2) // TREE_ARITY + 1
        position = first_leaf + draw % (positions - first_leaf)
        nodes: list[Node] = []
        while position and (node := self.node(_tree_slot(slot, position))) != owner:
            if node and node not in nodes:
                nodes.append(node)
            position = (position - 1) // TREE_ARITY
        stored = _prefix_key(b"hot:%d:%d" % (ttl_seconds, self._ownership[slot]), key, kind)
        return [Location(node, stored) for node in nodes]

    def route(self, key: Key) -> Node:
        """Returns the primary for a key. Raises `NoRouteError` if its slot is unassigned."""
        slot = slot_of_key(key, self._hash_tags)
        return self._nodes[slot] or self.primaries[self._shard(slot)]

    def node(self, slot: int) -> Node | None:
        """Returns the primary for a slot, or `None` if the slot is unassigned."""
        return self._nodes[slot]

    def ownership(self, slot: int) -> int:
        """Returns the ownership number of a slot, or 0 if the cluster has no such numbers."""
        return self._ownership[slot]

    def list_owned(self, node: Node) -> dict[int, int]:
        """Returns the ownership number of each slot whose primary is `node`."""
        return {slot: number for slots, number in self.list_owned_ranges(node) for slot in slots}

    def list_owned_ranges(self, node: Node) -> list[tuple[range, int]]:
        """Returns the slots of `list_owned` as ascending ranges, each with its ownership number."""
        shards = [shard for shard in self.document["shards"] if self.primaries[shard["id"]] == node]
        return [
            (range(start + first, start + last + 1), number)
            for start, stop in sorted(_bounds(pair) for shard in shards for pair in shard["ranges"])
            for first, last, number in _runs(self._ownership[start:stop])
            if number
        ]

    def previous_node(self, slot: int) -> Node | None:
        """Returns the previous owner of a slot during the overlap that follows its move."""
        previous = self._previous.get(slot)
        return previous[0].node if previous else None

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
            for first, last, owner in _runs(owners):
                (unassigned if owner is None else shards[owner]["ranges"]).append([first, last])
            numbers = self._ownership.copy()
            for *pair, number in delta.get("ownership", []):
                _require(self._is_numbered(), "the delta has ownership numbers, but the topology has none")
                start, stop = _bounds(pair)
                numbers[start:stop] = [_integer(number, 1)] * (stop - start)
            changes = {
                "epoch": version.epoch,
                "version": str(version),
                "shards": [shards[shard] for shard in sorted(shards)],
                "unassigned": unassigned,
                "moving": delta["moving"],
                "ownership": list(_runs(numbers)) if self._is_numbered() else [],
            }
            document = self.document | changes | {"releasing": delta.get("releasing", [])}
            # Like the controller, leave out the empty list.
            if document["releasing"] == []:
                del document["releasing"]
            return Topology(document)

    def _shard(self, slot: int) -> str:
        shard = self._owners[slot]
        if shard is None:
            raise NoRouteError(f"slot {slot} is unassigned in version {self.version}; run a plan that assigns it")
        return shard

    def _is_numbered(self) -> bool:
        return self._ownership[0] != 0

    def _previous_owners(self, moving: list[dict[str, Any]]) -> dict[int, tuple[_Copy, int]]:
        previous: dict[int, tuple[_Copy, int]] = {}
        end = 0
        for move in moving:
            start, stop = _bounds(move["range"])
            _require(start >= end, "moving ranges must be sorted and disjoint")
            _require(len(self.primaries.keys() & {move["from"], move["to"]}) == 2, "a move needs two known shards")
            _require(set(self._owners[start:stop]) == {move[move["serving"]]}, "the owner must serve a moving range")
            if move["serving"] == "to":
                ownership = _integer(move["ownership"], 1) if self._is_numbered() else 0
                previous.update(dict.fromkeys(range(start, stop), (self._copies[move["from"]][0], ownership)))
            end = stop
        return previous


def _encode(key: Key) -> bytes:
    return key.encode() if isinstance(key, str) else key


def _locate_copy(copy: _Copy, ownership: int, key: bytes, kind: ServerKind) -> Location:
    if ownership == 0:
        return Location(copy.node, key)
    if kind is ServerKind.MEMCACHED:
        ownership = max(ownership, copy.ownership)
    return Location(copy.node, _prefix_key(b"%d" % ownership, key, kind))


def _prefix_key(prefix: bytes, key: bytes, kind: ServerKind) -> bytes:
    stored = prefix + b":" + key
    if kind is ServerKind.MEMCACHED and len(stored) > MEMCACHED_KEY_MAX_BYTES:
        return prefix + b"#" + sha256(key).hexdigest().encode()
    return stored


def _tree_slot(slot: int, position: int) -> int:
    """Returns the top 14 bits of the SplitMix64 finalizer (Steele, Lea and Flood, 2014)."""
    value = slot << 32 | position
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    value = (value ^ value >> 27) * 0x94D049BB133111EB % 2**64
    return value >> 50


def _preference_list(shard: dict[str, Any]) -> list[_Copy]:
    replicas = [replica for replica in shard["replicas"] if "ownership" in replica]
    return [_Copy(_node(body), _integer(body.get("ownership", 0))) for body in [shard["primary"], *replicas]]


def _pending_release(entry: dict[str, Any]) -> PendingRelease:
    ranges = tuple(range(*_bounds(pair)) for pair in entry["ranges"])
    return PendingRelease(_node(entry), ranges, _integer(entry["timeout_ms"]) / 1000)


def _ownership(runs: list[list[int]]) -> list[int]:
    """Returns the ownership number of each slot. All are zero if the cluster has plain keys."""
    numbers: list[int] = []
    for *pair, number in runs:
        start, stop = _bounds(pair)
        _require(start == len(numbers), "ownership ranges must be sorted and contiguous")
        numbers += [_integer(number, 1)] * (stop - start)
    _require(len(numbers) in (0, SLOTS), f"slot {len(numbers)} has no ownership number")
    return numbers or [0] * SLOTS


def _runs(values: list[Any]) -> Iterator[list[Any]]:
    """Yields `[first, last, value]` for each run of equal values."""
    stop = 0
    for value, run in groupby(values):
        start, stop = stop, stop + len(list(run))
        yield [start, stop - 1, value]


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
    except (AttributeError, TypeError, ValueError) as error:
        raise InvalidTopologyError(f"invalid topology: {error}") from error
