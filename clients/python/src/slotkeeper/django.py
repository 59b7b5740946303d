"""Django cache backends. Each needs Django and the extra for its server.

`LOCATION` lists the controller endpoints. `OPTIONS` takes `cluster`, `token`, `file` and `ssl_context` of
`TopologyCache`, and the arguments of the adapter.
"""

from collections.abc import Mapping
from functools import cached_property
from typing import Any

from django.core.cache.backends import memcached, redis

from ._settings import get_adapter

# Django has a Redis pool for each thread, so its limits would be too low for the pools that all threads share here.
_IGNORED_REDIS_OPTIONS = "pool_class", "parser_class", "max_connections", "timeout", "queue_class"


class MemcachedCache(memcached.PyMemcacheCache):  # type: ignore[misc]
    """Django's `PyMemcacheCache` on a `MemcachedClient`."""

    def __init__(self, server: str | list[str], params: dict[str, Any]) -> None:
        from .memcached import MemcachedClient

        super().__init__(server, params)
        self._class = MemcachedClient

    @cached_property
    def _cache(self) -> Any:
        return get_adapter(self._class, self._servers, self._options)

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
        options = {name: value for name, value in options.items() if name not in _IGNORED_REDIS_OPTIONS}
        self._adapter = get_adapter(RedisClient, servers, options)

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
