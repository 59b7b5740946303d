"""Creates topology caches and adapters from the settings of a web framework."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ._cache import TopologyCache
from ._errors import NoRouteError

_TOPOLOGY_OPTIONS = "cluster", "token", "file", "ssl_context"
_STARTUP_WAIT_SECONDS = 10.0

# Django creates a backend for each thread or task, so the process keeps the clients. Options need not be hashable.
_shared: list[tuple[object, Any, float]] = []


def get_adapter(adapter_class: Callable[..., Any], endpoints: list[str], options: dict[str, Any]) -> Any:
    """Returns the adapter of this process for the settings."""
    topology_options = {name: value for name, value in options.items() if name in _TOPOLOGY_OPTIONS}
    adapter_options = {name: value for name, value in options.items() if name not in _TOPOLOGY_OPTIONS}
    cache, created_at = _share(TopologyCache, list(endpoints), topology_options)
    # Only requests at startup wait for the first topology. Later ones fail at once if there is still none.
    with suppress(NoRouteError):
        cache.ready(max(created_at + _STARTUP_WAIT_SECONDS - time.monotonic(), 0))
    return _share(adapter_class, cache, adapter_options)[0]


def _share(create: Callable[..., Any], argument: object, options: dict[str, Any]) -> tuple[Any, float]:
    """Returns the first result of `create` for equal arguments, and the time of its creation."""
    identity = create, argument, options
    created = None
    # The first entry wins a race. A lock could be inherited in its locked state by a forked child.
    while not (entry := next((entry for entry in _shared if entry[0] == identity), None)):
        created = create(argument, **options)
        _shared.append((identity, created, time.monotonic()))
    if created is not None and created is not entry[1]:
        created.close()
    return entry[1:]
