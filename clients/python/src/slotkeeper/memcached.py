"""The pymemcache adapter. Install it with the `memcached` extra."""

import time
from typing import Any

from pymemcache.client.base import PooledClient
from pymemcache.exceptions import MemcacheError

from ._adapter import Adapter
from ._topology import Key, Node

# memcached reads a larger expiry as a Unix time.
_RELATIVE_EXPIRY_MAX = 30 * 24 * 3600


class MemcachedClient(Adapter[PooledClient]):
    """A thread-safe client for a fleet of memcached servers. Previous-owner reads need memcached 1.6 or later.

    `read_previous=False` disables previous-owner reads. Other keyword arguments go to `pymemcache.PooledClient`.
    Timeouts default to one second.
    """

    _node_errors = (MemcacheError, OSError)

    def set(self, key: Key, value: Any, expire: int = 0) -> None:
        """Stores a value for `expire` seconds (0 means no limit) and deletes it on the previous owner."""
        with self._writing(key) as owner:
            owner.set(key, value, expire)

    def _create_client(self, node: Node) -> PooledClient:
        if self._options.get("key_prefix"):
            raise ValueError("key_prefix is not supported because routing needs the entire key; prefix the keys")
        if self._options.get("default_noreply"):
            raise ValueError("default_noreply is not supported because an invalidation must finish before the write")
        defaults = {"connect_timeout": 1, "timeout": 1, "no_delay": True, "default_noreply": False}
        return PooledClient(tuple(node), **(defaults | self._options))

    def _read(self, client: PooledClient, keys: list[Key]) -> dict[Key, Any]:
        return dict(client.get_many(keys))

    def _copy(self, key: Key, previous: PooledClient, owner: PooledClient) -> tuple[dict[Key, Any], bool]:
        found = previous.gets_many([key])
        if not found:
            return {}, False
        value, cas = found[key]
        # Only the meta protocol reports the TTL. The reply is `HD tSECONDS fFLAGS cCAS`, or `EN` for a miss.
        reply = previous.raw_command(b"mg %s t f c" % previous.check_key(key))
        fields = {field[:1]: int(field[1:]) for field in reply.split()[1:]}
        ttl = fields.get(b"t", 0)
        # A different CAS value means that the TTL and flags belong to a later write.
        if ttl == 0 or fields[b"c"] != int(cas):
            return {key: value}, False
        expire = int(time.time()) + ttl if ttl > _RELATIVE_EXPIRY_MAX else max(ttl, 0)
        # A serializer encodes the value again and chooses the flags itself.
        flags = None if self._options.get("serde") or self._options.get("serializer") else fields[b"f"]
        return {key: value}, bool(owner.add(key, value, expire, flags=flags))
