"""What the memcached and Redis adapters share. docs/reference/cache-protocol.md specifies the rules."""

import inspect
import time
from collections import Counter
from collections.abc import Callable, Iterable

from ._markers import Markers, Steps
from ._topology import SLOTS, Topology

DEFAULT_TIMEOUT_SECONDS = 1.0
LOCK_TTL_SECONDS = 10
LOCK_USABLE_SECONDS = 5
LOCK_POLL_SECONDS = 0.002


def check_options(options: Iterable[str], client_class: type) -> None:
    accepted = inspect.signature(client_class).parameters
    for option in options:
        if option not in accepted:
            name = f"{client_class.__module__}.{client_class.__name__}"
            raise ValueError(f"unsupported option {option!r}: it is not an argument of the adapter or of {name}")


def plan_passes(markers: Markers, *, is_flush: bool, adopts: bool) -> Callable[[], Steps[Topology | None]]:
    """Returns a function that gives the topology for the next pass of a flush or a scan, or `None` after the last.

    A value escapes a pass only if it moves to a server that the pass has already visited. There is therefore one pass
    more than a value can have moves.
    """
    # The topology does not show the fill of a replica, so a flush needs a further pass.
    passes_min = 1 + adopts + is_flush
    passes = 0
    moves: Counter[int] = Counter()
    previous: Topology | None = None

    def begin_pass() -> Steps[Topology | None]:
        nonlocal passes, previous
        if is_flush and moves and passes + 1 == passes_min + max(moves.values()):
            # A move that has read its value before the earlier passes can still store it.
            deadline = time.monotonic() + LOCK_USABLE_SECONDS
            while time.monotonic() < deadline:
                yield []
        # This also restores the markers that a flush has deleted.
        topology = yield from markers.refresh()
        if previous is None:
            moves.update(slot for slot in range(SLOTS) if topology.previous_node(slot))
        elif topology is not previous:
            for slot in range(SLOTS):
                if topology.node(slot) != previous.node(slot) or topology.ownership(slot) != previous.ownership(slot):
                    moves[slot] += 1
        passes, previous = passes + 1, topology
        return topology if passes <= passes_min + max(moves.values(), default=0) else None

    return begin_pass


def check_hot_ttl(hot_ttl: object) -> None:
    if type(hot_ttl) is not int or hot_ttl < 1:
        raise ValueError(f"invalid hot_ttl {hot_ttl!r}: expected a positive whole number of seconds")
