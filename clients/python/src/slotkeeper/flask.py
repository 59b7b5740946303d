"""Flask-Caching backends for `CACHE_TYPE`. Each needs Flask-Caching 2.5 or later and the extra for its server.

`CACHE_OPTIONS` takes `endpoints`, `cluster`, `token`, `file` and `ssl_context` of `TopologyCache`, and the arguments of
the adapter.
"""

from collections.abc import Callable
from typing import Any

from flask import Flask
from flask_caching.backends import memcache, rediscache

from ._settings import get_adapter

_BACKEND_OPTIONS = "default_timeout", "ignore_delete_many_errors", "key_prefix"


class MemcachedCache(memcache.MemcachedCache):
    """Flask-Caching's `MemcachedCache` on a `MemcachedClient`. `clear` flushes every server."""

    @classmethod
    def factory(cls, app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]) -> Any:
        from pymemcache.serde import pickle_serde

        from .memcached import MemcachedClient

        defaults = {"serde": pickle_serde, "allow_unicode_keys": True}
        return _create_backend(cls, MemcachedClient, config, defaults | kwargs)


class RedisCache(rediscache.RedisCache):
    """Flask-Caching's `RedisCache` on a `RedisClient`. `clear` deletes the keys with `CACHE_KEY_PREFIX`."""

    @classmethod
    def factory(cls, app: Flask, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]) -> Any:
        from .redis import RedisClient

        if kwargs.get("decode_responses"):
            raise ValueError("decode_responses is not supported because the backend stores pickled values")
        defaults = {"password": config.get("CACHE_REDIS_PASSWORD"), "db": config.get("CACHE_REDIS_DB", 0)}
        return _create_backend(cls, RedisClient, config, defaults | kwargs)


def _create_backend(
    backend_class: Callable[..., Any], adapter_class: Callable[..., Any], config: dict[str, Any], kwargs: dict[str, Any]
) -> Any:
    options = {"key_prefix": config.get("CACHE_KEY_PREFIX")} | kwargs
    endpoints = options.pop("endpoints", None)
    if not endpoints:
        raise ValueError('CACHE_OPTIONS has no "endpoints": set it to the URLs of the controllers')
    backend_options = {name: options.pop(name) for name in _BACKEND_OPTIONS if name in options}
    adapter = get_adapter(adapter_class, endpoints.split(",") if isinstance(endpoints, str) else endpoints, options)
    return backend_class(adapter, **backend_options)
