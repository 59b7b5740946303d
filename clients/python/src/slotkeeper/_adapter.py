"""What the memcached and Redis adapters share. docs/reference/cache-protocol.md specifies the rules."""

import inspect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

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


def plan_passes(read_topology: Callable[[], Topology], *, is_flush: bool, adopts: bool) -> Iterator[Topology]:
    """Yields the topology for each pass of a flush or a scan over all servers. Finish a pass before taking the next.

    A value escapes a pass only if it moves to a server that the pass has already visited. There is therefore one pass
    more than a value can have moves.
    """
    passes_min = 1
    if adopts:
        passes_min += 1
    if is_flush:
        # The topology shows neither the fill of a replica nor a move that this client has yet to learn of.
        passes_min += 1
    topology = read_topology()
    moves = Counter(slot for slot in range(SLOTS) if topology.previous_node(slot))
    passes = 0
    while passes < passes_min + max(moves.values(), default=0):
        yield topology
        passes += 1
        latest = read_topology()
        if latest is not topology:
            for slot in range(SLOTS):
                if latest.node(slot) != topology.node(slot) or latest.ownership(slot) != topology.ownership(slot):
                    moves[slot] += 1
        topology = latest


def check_hot_ttl(hot_ttl: object) -> None:
    if type(hot_ttl) is not int or hot_ttl < 1:
        raise ValueError(f"invalid hot_ttl {hot_ttl!r}: expected a positive whole number of seconds")
