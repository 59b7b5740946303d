"""The version markers, from which a cache client learns that its topology is outdated. Performs no I/O.

docs/reference/cache-protocol.md specifies the rules. A function that needs a server or a pause is a generator. It
yields what its adapter's `raise_markers` yields, or an empty list for a pause.
"""

import re
import time
from collections.abc import Callable, Generator, Iterable
from enum import Enum
from typing import Any, NamedTuple, Protocol, TypeVar

from ._cache import _BaseCache, log
from ._topology import Node, Placement, ServerKind, Topology, Version

T = TypeVar("T")
Steps = Generator[list[Any], list[Any], T]

# A topology that neither a controller nor most servers have confirmed for this long may precede a failover.
CONFIRMATION_SECONDS = 5.0
# How long commands wait for a newer topology from an object other than a topology cache.
CATCH_UP_SECONDS = 4.5
# A healthy member sends a change sooner than this, so the other members need not be asked.
ASK_MEMBERS_AFTER_SECONDS = 0.1
RETRY_SECONDS = 1.0
ATTEMPTS_MAX = 5
_MARKER = re.compile(rb"([0-9]{1,20})\.([0-9]{1,20})( all)?")


class TopologySource(Protocol):
    @property
    def topology(self) -> Topology: ...


class Marker(NamedTuple):
    """The value of a marker. It `is_final` if its version has been sent to all servers."""

    version: Version
    is_final: bool = False

    @classmethod
    def parse(cls, value: bytes | None) -> "Marker":
        """Returns the lowest marker for one that is missing or damaged."""
        match = _MARKER.fullmatch(value or b"")
        return cls(Version(int(match[1]), int(match[2])), bool(match[3])) if match else cls(Version(0, 0))

    def encode(self) -> bytes:
        return b"%d.%d" % self.version + b" all" * self.is_final


class Failure(NamedTuple):
    """Why a marker was not raised. A server that refuses the command or the connection `is_reachable`."""

    error: Exception
    is_reachable: bool
    has_replied: bool = False


Reply = bytes | None | Failure


class OvertakenError(Exception):
    """A marker has shown a newer version before the application's command was sent, so it is safe to start again."""


class Fate(Enum):
    """What a newer topology has done to a key on which a command has just run."""

    KEPT = "the command has reached a present copy"
    MOVING = "the command has reached the previous owner"
    MOVED = "the command has reached a place that is no longer used"


class Attempt:
    """One run of a command under one topology.

    Attributes:
        newest: The highest version that the topology or a marker has shown.
        unmarked: The servers that lacked the final marker of the topology's version.
        failures: The servers whose replies must not be used, each with the error that replaces them.
    """

    __slots__ = ("failures", "newest", "topology", "unmarked")

    def __init__(self, topology: Topology) -> None:
        self.topology, self.newest = topology, topology.version
        self.unmarked: list[Node] = []
        self.failures: dict[Node, Exception] = {}

    @property
    def is_outdated(self) -> bool:
        return self.newest > self.topology.version

    def note(self, node: Node, marker: bytes | None) -> None:
        """Takes the marker that a server had after a request."""
        if marker != self.topology._final_marker:
            self.newest = max(self.newest, Marker.parse(marker).version)
            self.unmarked.append(node)

    def find_fate(self, old: Placement, latest: Topology, new: Placement) -> Fate:
        """Compares the placement that this attempt has used with that in the `latest` topology."""
        # A slot needs three versions to leave, to return with its former number, and to end that overlap.
        generation, epoch = self.topology.version
        may_have_returned = latest.version != self.newest and latest.version > (generation, epoch + 2)
        if may_have_returned:
            return Fate.MOVED
        if old.copies[0] in new.copies and set(new.sources) <= set(old.sources):
            return Fate.KEPT
        return Fate.MOVING if new.sources[:1] == old.copies[:1] else Fate.MOVED


class Markers:
    """What one adapter knows about the markers. Thread-safe without a lock: a lost update only repeats a request.

    Args:
        raise_markers: Raises the marker with the given key on servers, and returns its former values.
        error_class: The adapter's error for a failed server, which applications handle already.
    """

    def __init__(
        self,
        source: TopologySource,
        kind: ServerKind,
        raise_markers: Callable[[bytes, Marker, list[Node]], Steps[list[Reply]]],
        error_class: Callable[[str], Exception],
    ) -> None:
        self._source, self._kind, self._raise_markers, self._error_class = source, kind, raise_markers, error_class
        self._cache = source if isinstance(source, _BaseCache) else None
        self._newest = Version(0, 0)
        self._used: Topology | None = None
        self._newest_seen_at = self._asked_at = self._confirmed_at = float("-inf")
        self._raised: dict[Node, Version] = {}
        self._refused_at: dict[Node, float] = {}

    def begin(self) -> Steps[Attempt]:
        """Waits until the topology is as new as every marker that has been seen."""
        required, seen_at = self._newest, self._newest_seen_at
        while (topology := self._source.topology).version < required:
            now = time.monotonic()
            is_overdue = now - seen_at > (self._cache._silence_max if self._cache else CATCH_UP_SECONDS)
            if now - seen_at > ASK_MEMBERS_AFTER_SECONDS and now - self._asked_at > RETRY_SECONDS:
                self._asked_at = now
                if self._cache:
                    self._cache._request_confirmation()
                # An operator may have deleted the markers of a group that was restored by mistake.
                attempt = Attempt(topology)
                if is_overdue and not (yield from self._raise_all(attempt)) and not attempt.is_outdated:
                    required = self._newest = topology.version
                    continue
            if is_overdue:
                raise self._error_class(
                    f"cannot use the cache: its servers have version {required} in {topology._marker_key.decode()}, "
                    f"but no controller has sent this client a newer one than {topology.version}"
                )
            yield []
        attempt = Attempt(topology)
        used, self._used = self._used, topology
        # A restored controller does not know the servers that were added after its backup.
        if used and used.version.generation < topology.version.generation:
            yield from self._raise(attempt, sorted(self._list_marked(used) - topology.nodes), is_final=False)
        return attempt

    def raise_once(self, attempt: Attempt, nodes: Iterable[Node]) -> Steps[None]:
        """Raises the markers that this adapter has not raised under the attempt's version yet."""
        topology = attempt.topology
        due = [node for node in nodes if node in topology.nodes and self._raised.get(node) != topology.version]
        if due:
            for node, reply in (yield from self._raise(attempt, due, is_final=False)).items():
                if isinstance(reply, Failure) and not reply.has_replied:
                    attempt.failures[node] = reply.error

    def needs_confirmation(self, attempt: Attempt) -> bool:
        """Returns whether `confirm` has anything to do. It rarely has, and a generator costs time."""
        return bool(attempt.unmarked) or attempt.is_outdated or not self._is_in_touch()

    def confirm(self, attempt: Attempt) -> Steps[bool]:
        """Returns whether the attempt's topology was still the newest in use. Raises an error if that is unknown."""
        retry_before = time.monotonic() - RETRY_SECONDS
        is_unmarked = any(self._refused_at.get(node, retry_before) <= retry_before for node in attempt.unmarked)
        if not attempt.is_outdated and (is_unmarked or not self._is_in_touch()):
            silent = yield from self._raise_all(attempt)
            if silent and not attempt.is_outdated and not self._is_in_touch():
                raise self._error_class(
                    f"cannot tell whether version {attempt.topology.version} of the topology is current: "
                    f"neither a controller nor most cache servers respond; silent are {', '.join(map(str, silent))}"
                )
        if attempt.is_outdated and attempt.newest > self._newest:
            self._newest_seen_at, self._newest = time.monotonic(), attempt.newest
        return not attempt.is_outdated

    def refresh(self) -> Steps[Topology]:
        """Raises all markers, and returns a topology that is as new as they are."""
        attempt = yield from self.begin()
        yield from self._raise_all(attempt)
        attempt.unmarked.clear()
        if not (yield from self.confirm(attempt)):
            attempt = yield from self.begin()
        return attempt.topology

    def describe_loss(self, key: object) -> Exception:
        """Returns the error of a command that has run in a key's former place, and must not be repeated."""
        return self._error_class(f"the command may have had no effect, because the key {key!r} has just moved")

    def _is_in_touch(self) -> bool:
        if self._cache is None:
            return True
        age = self._cache.poll_age
        if age is not None and age < CONFIRMATION_SECONDS:
            return True
        return time.monotonic() - self._confirmed_at < CONFIRMATION_SECONDS

    def _list_marked(self, topology: Topology) -> frozenset[Node]:
        """A Redis replica gets its marker from its primary."""
        return frozenset(topology.primaries.values()) if self._kind is ServerKind.REDIS else topology.nodes

    def _raise_all(self, attempt: Attempt) -> Steps[list[Node]]:
        """Returns the servers in use that are unreachable, if they are enough to have taken over in a failover."""
        topology, started_at = attempt.topology, time.monotonic()
        nodes = self._list_marked(topology)
        replies = yield from self._raise(attempt, sorted(nodes), is_final=False)
        # A client that sees a final marker can skip all this.
        due = [node for node, old in replies.items() if not isinstance(old, Failure) and old != topology._final_marker]
        if due and not attempt.is_outdated:
            yield from self._raise(attempt, due, is_final=True)
        in_use = nodes - topology.idle_nodes
        failures = {node: reply for node, reply in replies.items() if isinstance(reply, Failure)}
        silent = [node for node, failure in failures.items() if node in in_use and not failure.is_reachable]
        if silent and len(silent) * 2 >= len(in_use):
            return silent
        self._confirmed_at = started_at
        return []

    def _raise(self, attempt: Attempt, nodes: list[Node], *, is_final: bool) -> Steps[dict[Node, Reply]]:
        topology = attempt.topology
        former = yield from self._raise_markers(topology._marker_key, Marker(topology.version, is_final), nodes)
        replies = dict(zip(nodes, former, strict=True))
        raised = {node: version for node, version in self._raised.items() if node in topology.nodes}
        for node, reply in replies.items():
            if not isinstance(reply, Failure):
                attempt.note(node, reply)
                if not attempt.is_outdated:
                    raised[node] = topology.version
            elif reply.has_replied:
                if node not in self._refused_at:
                    log.warning(
                        "%s refuses the version marker, which protects against old values: %s", node, reply.error
                    )
                self._refused_at[node] = time.monotonic()
        self._raised = raised
        return replies
