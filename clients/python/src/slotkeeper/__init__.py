"""Routes keys to nodes with the topology from slotkeeper.

Start with `TopologyCache`. `slotkeeper.memcached` and `slotkeeper.redis` contain the adapters for cache libraries.
"""

from ._async_worker import AsyncWorker
from ._cache import AsyncTopologyCache, TopologyCache
from ._errors import InvalidTopologyError, NoRouteError, NotOwnerError, SlotkeeperError
from ._file import read_topology_file
from ._probe import ProbeReply
from ._relay import Request
from ._topology import Location, Node, Placement, ServerKind, Topology, Version, slot_of_key
from ._worker import SlotChange, Worker

__all__ = [
    "AsyncTopologyCache",
    "AsyncWorker",
    "InvalidTopologyError",
    "Location",
    "NoRouteError",
    "Node",
    "NotOwnerError",
    "Placement",
    "ProbeReply",
    "Request",
    "ServerKind",
    "SlotChange",
    "SlotkeeperError",
    "Topology",
    "TopologyCache",
    "Version",
    "Worker",
    "read_topology_file",
    "slot_of_key",
]
