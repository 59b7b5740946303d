from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._topology import Node, Version


class SlotkeeperError(Exception):
    """The base class of this package's errors. Errors of pymemcache and redis-py pass through unchanged."""


class InvalidTopologyError(SlotkeeperError):
    """A topology, a delta or a topology file is malformed or inconsistent."""


class NoRouteError(SlotkeeperError):
    """No topology is available yet, or the key's slot is unassigned."""


class NotOwnerError(SlotkeeperError):
    """A worker does not own the slot of a request. Refuse the request, or forward it to `owner` with `version`.

    Attributes:
        slot: The slot of the key.
        owner: Its owner, or `None` if the slot is unassigned, or this worker has stopped without a successor.
        version: The version of the topology that says so.
    """

    def __init__(self, slot: int, owner: Node | None, version: Version) -> None:
        super().__init__(slot, owner, version)
        self.slot, self.owner, self.version = slot, owner, version

    def __str__(self) -> str:
        return f"slot {self.slot} belongs to {self.owner or 'no running worker'} in version {self.version}"
