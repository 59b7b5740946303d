"""Tests the Django backends on a real controller and three servers."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import flask
import flask_caching
import pytest
from django.core.cache.backends.memcached import PyMemcacheCache
from pymemcache import HashClient
from pymemcache.client.rendezvous import RendezvousHash
from pymemcache.serde import pickle_serde

from fleet import TIMEOUT, Fleet, eventually
from slotkeeper import NoRouteError, TopologyCache, _settings
from slotkeeper import django as backends
from slotkeeper.memcached import MemcachedClient

BACKENDS = {"memcached": backends.MemcachedCache, "redis": backends.RedisCache}


@pytest.fixture(scope="module")
def fleets(tmp_path_factory):
    """A fleet of each kind in which slots are moving to the third server."""
    with Fleet(tmp_path_factory.mktemp("memcached")) as memcached, Fleet(tmp_path_factory.mktemp("redis")) as redis:
        fleets = {"memcached": memcached, "redis": redis}
        with ThreadPoolExecutor() as pool:
            list(pool.map(start_scale_out, fleets.values(), fleets))
        yield fleets
        for _, shared, _ in _settings._shared:
            shared.close()
        _settings._shared.clear()


def start_scale_out(fleet, kind):
    fleet.start_controllers()
    *old, new = (fleet.start_server(kind) for _ in range(3))
    fleet.assign(*old)
    fleet.configure("--slots-per-second=100000", "--slots-per-move=1024", "--overlap=1h")
    fleet.roll_out("plan", "create", "--add", new)
    cache = fleet.cache()
    eventually(lambda: sum(cache.topology.previous_node(slot) is not None for slot in range(16384)) >= 16384 // 3)


def create_backend(fleet, kind, **options):
    timeout = {"timeout" if kind == "memcached" else "socket_timeout": TIMEOUT}
    return BACKENDS[kind](fleet.urls, {"OPTIONS": {"token": fleet.client_token} | timeout | options})


def test_backends_pass_the_cache_tests_of_django(fleets):
    def run_suite(kind):
        options = create_backend(fleets[kind], kind)._options.copy()
        options.pop("serde", None)
        backend = f"slotkeeper.django.{BACKENDS[kind].__name__}"
        params = {"BACKEND": backend, "LOCATION": ",".join(fleets[kind].urls), "OPTIONS": options}
        command = [sys.executable, Path(__file__).with_name("django_suite.py"), kind, json.dumps(params)]
        return subprocess.run(command, timeout=TIMEOUT).returncode

    # Each suite sleeps for 13 s.
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(run_suite, BACKENDS)) == [0, 0]


@pytest.mark.parametrize("kind", BACKENDS)
def test_threads_share_one_client_that_stays_open(fleets, kind):
    def handle_request(number):
        backend = create_backend(fleets[kind], kind, cluster="default")
        backend.set(f"key:{number}", number)
        backend.close()
        assert backend.get(f"key:{number}") == number
        return backend._cache if kind == "memcached" else backend._cache.get_client()

    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(handle_request, range(50)))) == 1


@pytest.mark.parametrize("kind", BACKENDS)
def test_options_of_the_stock_backends_work_with_many_threads(fleets, kind):
    options = {
        "memcached": {"use_pooling": True, "max_pool_size": 1, "hasher": RendezvousHash, "no_delay": True}
        | {"retry_attempts": 2, "retry_timeout": 1, "dead_timeout": 5},
        "redis": {"pool_class": "redis.BlockingConnectionPool", "max_connections": 1, "timeout": 5, "db": "10"}
        | {"parser_class": "redis.connection.DefaultParser", "serializer": json},
    }

    def handle_request(number):
        backend = create_backend(fleets[kind], kind, **options[kind])
        backend.set(f"options:{number}", (number,))
        return backend.get(f"options:{number}")

    with ThreadPoolExecutor(8) as pool:
        # JSON turns a tuple into a list.
        assert list(pool.map(handle_request, range(100))) == [[n] if kind == "redis" else (n,) for n in range(100)]
    with pytest.raises(ValueError, match="unsupported option 'connection_class'"):
        create_backend(fleets[kind], kind, connection_class=object).get("key")


def test_stock_backend_keeps_what_it_sets_through_the_adapter(fleets):
    class Backend(PyMemcacheCache):
        _cache = MemcachedClient(fleets["memcached"].cache(), serde=pickle_serde, timeout=TIMEOUT)

    backend = Backend("unused", {})
    backend.set("greeting", "hello", 60)
    assert backend.get("greeting") == "hello"


def test_backend_adopts_the_values_of_the_stock_backend(fleets):
    fleet, values = fleets["memcached"], {f"adopted:{number}": [number] for number in range(30)}
    servers = list(map(str, fleet.servers))
    PyMemcacheCache(servers, {}).set_many(values)
    assert create_backend(fleet, "memcached", adopt=HashClient(servers)).get_many(values) == values


@pytest.mark.parametrize("kind", BACKENDS)
def test_ignore_exc_hides_a_dead_server_from_django_and_flask(fleet, kind):
    fleet.start_controllers()
    fleet.assign(node := fleet.start_server(kind))
    backend = create_backend(fleet, kind, ignore_exc=True)
    options = {"endpoints": fleet.urls, "token": fleet.client_token, "ignore_exc": True}
    config = {"CACHE_TYPE": f"slotkeeper.flask.{BACKENDS[kind].__name__}", "CACHE_OPTIONS": options}
    flask_backend = flask_caching.Cache(flask.Flask(__name__), config=config).cache
    eventually(lambda: backend.add("k", 1) and flask_backend.set("k", 1))
    fleet.servers[node].kill()

    backend.set("k", 2)
    backend.set_many({"k": 2})
    backend.delete_many(["k"])
    assert (backend.get("k", 7), backend.get_many(["k"]), backend.get_or_set("k", 7)) == (7, {}, 7)
    for cache in backend, flask_backend:
        assert not any([cache.get("k"), cache.add("k", 2), cache.delete("k"), cache.clear()])
    assert not any([backend.touch("k"), backend.has_key("k"), flask_backend.set("k", 2)])
    assert (flask_backend.get_many("k"), flask_backend.set_many({"k": 2})) == ([None], [])


@pytest.mark.parametrize("kind", BACKENDS)
def test_backend_without_a_topology_waits_only_at_startup(monkeypatch, kind):
    waits = []
    ready = TopologyCache.ready
    monkeypatch.setattr(_settings, "_STARTUP_WAIT_SECONDS", 0.1)
    monkeypatch.setattr(TopologyCache, "ready", lambda self, wait: (waits.append(wait), ready(self, wait)))
    with pytest.raises(NoRouteError):
        BACKENDS[kind]("http://127.0.0.1:1", {}).get("key")
    assert BACKENDS[kind]("http://127.0.0.1:1", {"OPTIONS": {"ignore_exc": True}}).get("key", 7) == 7
    assert waits[1] == 0
