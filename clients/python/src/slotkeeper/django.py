"""Django cache backends. Each needs Django and the extra for its server.

`LOCATION` lists the controller endpoints. `OPTIONS` takes `cluster`, `token`, `file` and `ssl_context` of
`TopologyCache`, and the arguments of the adapter.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any

from django.core.cache.backends import memcached, redis

from ._cache import TopologyCache
from ._errors import NoRouteError

_TOPOLOGY_OPTIONS = "cluster", "token", "file", "ssl_context"
_STARTUP_WAIT_SECONDS = 10.0

# Django creates a backend for each thread or task, so the process keeps the clients. Options need not be hashable.
_shared: list[tuple[object, Any, float]] = []


class MemcachedCache(memcached.PyMemcacheCache):  # type: ignore[misc]
    """Django's `PyMemcacheCache` on a `MemcachedClient`."""

    def __init__(self, server: str | list[str], params: dict[str, Any]) -> None:
        from .memcached import MemcachedClient

        super().__init__(server, params)
        self._class = MemcachedClient

    @cached_property
    def _cache(self) -> Any:
        return _get_adapter(self._class, self._servers, self._options)

    def close(self, **kwargs: Any) -> None:
        """Does nothing. Django calls this after each request, while other threads use the connections."""


class RedisCache(redis.RedisCache):  # type: ignore[misc]
    """Django's `RedisCache` on a `RedisClient`. `OPTIONS` also takes Django's `serializer`."""

    def __init__(self, server: str | list[str], params: dict[str, Any]) -> None:
        super().__init__(server, params)
        self._class = _RedisCacheClient


class _RedisCacheClient(redis.RedisCacheClient):  # type: ignore[misc]
    def __init__(self, servers: list[str], serializer: Any = None, **options: Any) -> None:
        from .redis import RedisClient

        super().__init__(servers, serializer)
        self._adapter = _get_adapter(RedisClient, servers, options)

    def get_client(self, key: str | None = None, *, write: bool = False) -> Any:
        return self._adapter

    def set_many(self, data: Mapping[str, Any], timeout: int | None) -> None:
        # Django sends MSET and EXPIRE in one transaction, which cannot span servers.
        pipeline = self._adapter.pipeline(transaction=False)
        for key, value in data.items():
            if timeout == 0:
                pipeline.delete(key)
            else:
                pipeline.set(key, self._serializer.dumps(value), ex=timeout)
        pipeline.execute()


def _get_adapter(adapter_class: Callable[..., Any], endpoints: list[str], options: dict[str, Any]) -> Any:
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
