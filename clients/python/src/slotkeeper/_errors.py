class SlotkeeperError(Exception):
    """The base class of this package's errors. Errors of pymemcache and redis-py pass through unchanged."""


class InvalidTopologyError(SlotkeeperError):
    """A topology, a delta or a topology file is malformed or inconsistent."""


class NoRouteError(SlotkeeperError):
    """No topology is available yet, or the key's slot is unassigned."""
