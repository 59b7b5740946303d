"""The redis-py adapter. Install it with the `redis` extra."""

from datetime import timedelta
from typing import Any

from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from ._adapter import Adapter
from ._topology import Key, Node


class RedisClient(Adapter[Redis]):
    """A thread-safe client for a fleet of standalone Redis or Valkey servers that are used as a cache.

    `read_previous=False` disables previous-owner reads, which apply only to string values. Other keyword arguments go
    to `redis.Redis`. By default, timeouts are one second and commands are not retried.
    """

    _node_errors = (RedisError, OSError)

    def set(self, key: Key, value: bytes | str | float, ex: int | timedelta | None = None) -> None:
        """Stores a value for `ex` seconds (`None` means no limit) and deletes it on the previous owner."""
        with self._writing(key) as owner:
            owner.set(key, value, ex=ex)

    def _create_client(self, node: Node) -> Redis:
        for option in "connection_pool", "unix_socket_path", "single_connection_client":
            if self._options.get(option):
                raise ValueError(f"{option} is not supported because the adapter keeps one connection pool per node")
        defaults: dict[str, Any] = {"socket_connect_timeout": 1, "socket_timeout": 1, "retry": Retry(NoBackoff(), 0)}
        return Redis(host=node.host, port=node.port, **(defaults | self._options))

    def _read(self, client: Redis, keys: list[Key]) -> dict[Key, Any]:
        return {key: value for key, value in zip(keys, client.mget(keys), strict=True) if value is not None}

    def _copy(self, key: Key, previous: Redis, owner: Redis) -> tuple[dict[Key, Any], bool]:
        transaction = previous.pipeline(transaction=True)
        transaction.mget([key])  # Unlike GET, MGET treats a value of another type as a miss.
        transaction.pttl(key)
        (value,), ttl_ms = transaction.execute()
        if value is None:
            return {}, False
        if ttl_ms == -1:  # The key does not expire.
            return {key: value}, bool(owner.set(key, value, nx=True))
        return {key: value}, ttl_ms > 0 and bool(owner.set(key, value, px=ttl_ms, nx=True))
