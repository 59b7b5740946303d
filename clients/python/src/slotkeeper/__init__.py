"""Routes keys to nodes with the topology from slotkeeper.

Start with `TopologyCache`. `slotkeeper.memcached` and `slotkeeper.redis` contain the adapters for cache libraries.
"""

from ._cache import TopologyCache
from ._errors import InvalidTopologyError, NoRouteError, SlotkeeperError
from ._file import read_topology_file
from ._topology import Node, Topology, Version, slot_of_key

__all__ = [
    "InvalidTopologyError",
    "NoRouteError",
    "Node",
    "SlotkeeperError",
    "Topology",
    "TopologyCache",
    "Version",
    "read_topology_file",
    "slot_of_key",
]
