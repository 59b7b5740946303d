"""Tells a process which slots it owns in a cluster with the driver `none`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from ipaddress import ip_address
from typing import NamedTuple

from ._cache import TopologyCache
from ._topology import Key, Node, Topology, Version

# How often a waiting thread checks whether the topology has expired, or has been confirmed again.
EXPIRY_CHECK_SECONDS = 0.1
# A topology stays current for at least this many heartbeat intervals, in which the cache can leave a hung controller.
HEARTBEATS_MIN = 3


class SlotChange(NamedTuple):
    """How the slots of a `Worker` have changed. Both fields map slots to ownership numbers.

    A slot whose number has changed is in both, because another process may have owned it meanwhile. Handle `lost`
    first.
    """

    lost: dict[int, int]
    gained: dict[int, int]


class Worker:
    """The slots of one process. The class is thread-safe.

    Processes learn of a change at different times, so two of them can believe that they own a slot. Only fencing
    excludes the former owner: store the highest ownership number with the data, and refuse writes with a lower one.

    Args:
        cache: The topology of the cluster. A `client` token is enough.
        address: The host and port of this process, written as in the topology.
        release_after: Let go of the slots after this many seconds without a current topology, until there is one again.
            By default, the worker keeps serving while the controllers are unreachable.

    Raises:
        ValueError: `address` is no pair, or `release_after` is less than three times the cache's `wait`.
    """

    def __init__(self, cache: TopologyCache, address: tuple[str, int], *, release_after: float | None = None) -> None:
        if isinstance(address, str):
            raise ValueError(f"invalid address {address!r}: expected (host, port)")
        self._current_seconds = cache._wait * HEARTBEATS_MIN
        if release_after is not None and not release_after >= self._current_seconds:
            raise ValueError(f"invalid release_after {release_after!r}: expected at least {self._current_seconds} s")
        host, port = address
        self.address = Node(_normalize_host(host), int(port))
        self._cache = cache
        self._release_after = release_after
        self._is_stopping = False

    def find_ownership(self, key: Key) -> tuple[int, int] | None:
        """Returns the slot of a key and its ownership number, or `None` if the worker does not own that slot."""
        topology = self._read_topology()
        if topology is None:
            return None
        slot = topology.slot_of(key)
        if topology.node(slot) != self.address or not topology.ownership(slot):
            return None
        return slot, topology.ownership(slot)

    def watch(self) -> Iterator[SlotChange]:
        """Yields each change until the cache is closed. The first one has the slots that the worker already owns."""
        known: Topology | None = None
        before: dict[int, int] = {}
        while not self._cache._closed:
            topology = self._read_topology()
            if topology is known:
                self._wait_briefly()
                continue
            known = topology
            owned = self._list_owned(topology)
            if owned != before:
                yield SlotChange(lost=_subtract(before, owned), gained=_subtract(owned, before))
            before = owned

    def check_health(self, listed_as: str | None) -> str | None:
        """Returns why the worker cannot take slots, or `None`. Send the reason with status 503 to the probe.

        `listed_as` is the request's header `Slotkeeper-Node`. Under another address, the worker would find no slots.

        Do not call this for the platform's readiness or liveness probe. It fails on all workers while the controllers
        are down, although they keep serving their slots.
        """
        if listed_as is not None and listed_as != str(self.address):
            return f"the address of this worker is {self.address}"
        if self._is_stopping:
            return "the worker is stopping"
        if not self._is_current(self._current_seconds):
            # The probe shows that a controller runs. After its outage, the cache can back off for so long that the next
            # probes would fail too, and the worker would lose its slots.
            if listed_as is not None:
                self._cache._request_confirmation()
            reason = self._cache.error or "no up-to-date controller has responded"
            return f"the worker has no current topology: {reason}"
        if not self._cache.topology.ownership(0):
            return "the topology has no ownership numbers: a worker needs a cluster with the driver none"
        return None

    def stop(self, timeout: float) -> bool:
        """Makes `check_health` fail, and waits up to `timeout` seconds until the worker has no slots.

        Keep serving meanwhile. Returns whether the slots are gone. They stay if no other worker can take them.
        """
        self._is_stopping = True
        deadline = time.monotonic() + timeout
        while self._list_owned(self._read_topology()):
            if self._cache._closed or time.monotonic() >= deadline:
                return False
            self._wait_briefly()
        return True

    def _is_current(self, seconds: float) -> bool:
        age = self._cache.poll_age
        return age is not None and age < seconds

    def _read_topology(self) -> Topology | None:
        if self._release_after is not None and not self._is_current(self._release_after):
            return None
        return self._cache._topology

    def _list_owned(self, topology: Topology | None) -> dict[int, int]:
        return {} if topology is None else topology.list_owned(self.address)

    def _wait_briefly(self) -> None:
        cached = self._cache._topology
        self._cache.wait_for_change(cached.version if cached else Version(0, 0), EXPIRY_CHECK_SECONDS)


def _normalize_host(host: str) -> str:
    """Returns the spelling that the controller publishes."""
    try:
        return str(ip_address(host.strip("[]")))
    except ValueError:
        return host.lower()


def _subtract(numbers: dict[int, int], others: dict[int, int]) -> dict[int, int]:
    return {slot: ownership for slot, ownership in numbers.items() if others.get(slot) != ownership}
