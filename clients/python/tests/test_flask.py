"""Runs the tests of Flask-Caching and cachelib with both backends, each on three servers.

scripts/install-tools downloads their source packages. All tests of the modules and classes below run. The other
upstream tests do not apply:

- Flask-Caching's `test_basic_app`, `test_cachelib`, `test_init` and `test_serializer` test how it configures its own
  backends. `test_hash_method` and `test_py314_annotations` test how it derives keys.
- Its other classes in `test_backend_cache`, and cachelib's other modules, construct a particular backend or client.

The upstream tests wait for short timeouts, which is slow and fails on a busy machine. Here, `Clock` multiplies each
timeout by 100, and replaces waiting by shortening the TTLs on the servers.
"""

import importlib.metadata
import importlib.util
import sys
from contextlib import closing, nullcontext
from types import SimpleNamespace
from unittest import mock

import cachelib
import flask
import flask_caching
import pymemcache
import pytest
import redis

from fleet import ROOT, TIMEOUT, Fleet, eventually
from slotkeeper._topology import ServerKind
from slotkeeper.flask import MemcachedCache, RedisCache

SOURCES = ROOT / "target/tools/python-client"
BACKENDS = {"memcached": MemcachedCache, "redis": RedisCache}
TIME_FACTOR = 100
DAY_SECONDS = 24 * 3600


def find_tests(package):
    return SOURCES / f"{package}-{importlib.metadata.version(package)}" / "tests"


def load(package, name, **modules):
    """Imports an upstream test module. `modules` replaces modules that it imports."""
    spec = importlib.util.spec_from_file_location(f"{package}_{name}", find_tests(package) / f"{name}.py")
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    with mock.patch.dict(sys.modules, modules) if modules else nullcontext():
        spec.loader.exec_module(module)
    return module


def collect(module):
    """Returns a test class with the test functions of a Flask-Caching module."""
    tests = {name: staticmethod(test) for name, test in vars(module).items() if name.startswith("test_")}
    assert tests
    return type(module.__name__, (), tests)


class Clock:
    def __init__(self, servers, monkeypatch):
        self.servers, self.memcached_keys = servers, set()
        normalize_timeout, normalize_key = cachelib.BaseCache._normalize_timeout, MemcachedCache._normalize_key

        def stretch(backend, timeout):
            seconds = normalize_timeout(backend, timeout)
            return seconds * TIME_FACTOR if seconds < DAY_SECONDS else seconds

        def record(backend, key):
            self.memcached_keys.add(normalize_key(backend, key))
            return normalize_key(backend, key)

        monkeypatch.setattr(cachelib.BaseCache, "_normalize_timeout", stretch)
        monkeypatch.setattr(MemcachedCache, "_normalize_key", record)

    def advance(self, seconds):
        for key, ttl, expire in self.read_ttls():
            if ttl >= 0:
                remaining = ttl - seconds * TIME_FACTOR
                expire(key, remaining if remaining > TIME_FACTOR / 10 else -1)

    def read_ttls(self):
        if self.servers.kind == "redis":
            for client in self.servers.clients.values():
                yield from ((key, client.ttl(key), client.expire) for key in client.keys())
        for key in self.memcached_keys:
            node, stored = self.servers.cache.topology.locate(key, ServerKind.MEMCACHED).copies[0]
            client = self.servers.clients[node]
            if (reply := client.raw_command(b"mg %s t" % stored)) != b"EN":
                yield stored, int(reply.split(b" t")[1]), client.touch


@pytest.fixture(scope="module", params=BACKENDS)
def servers(request, tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp(request.param)) as fleet:
        fleet.start_controllers()
        nodes = [fleet.start_server(request.param) for _ in range(3)]
        fleet.assign(*nodes)
        cache = fleet.cache()
        eventually(lambda: cache.topology.node(0))
        options = {"endpoints": fleet.urls, "token": fleet.client_token}
        if request.param == "redis":
            clients = {node: redis.Redis(*node, socket_timeout=TIMEOUT) for node in nodes}
            options["socket_timeout"] = TIMEOUT
        else:
            clients = {node: pymemcache.Client(tuple(node), default_noreply=False, timeout=TIMEOUT) for node in nodes}
            options["timeout"] = TIMEOUT
        for client in clients.values():
            fleet.enter_context(closing(client))
        yield SimpleNamespace(kind=request.param, cache=cache, clients=clients, options=options)


@pytest.fixture
def app(servers, monkeypatch):
    for client in servers.clients.values():
        client.flushall() if servers.kind == "redis" else client.flush_all()
    backend = BACKENDS[servers.kind]
    app = flask.Flask(__name__, template_folder=find_tests("flask_caching"))
    app.testing = True
    app.config.update(CACHE_TYPE=f"slotkeeper.flask.{backend.__name__}", CACHE_OPTIONS=servers.options)
    # A few upstream tests name a backend.
    for name in "SimpleCache", "RedisCache":
        monkeypatch.setattr(flask_caching.backends, name, backend)
    return app


@pytest.fixture
def cache(app):
    return flask_caching.Cache(app)


@pytest.fixture(autouse=True)
def clock(servers, monkeypatch):
    return Clock(servers, monkeypatch)


@pytest.fixture(params=flask_caching.SUPPORTED_HASH_FUNCTIONS)
def hash_method(request):
    return request.param


@pytest.fixture
def redis_server():
    """Replaces the upstream fixture that starts a server."""


signal_tests = load("flask_caching", "test_signals")
subclassing_tests = load("flask_caching", "test_subclassing")
signals_cache, recording_cache = signal_tests.signals_cache, subclassing_tests.recording_cache
TestSignals, TestSubclassing = collect(signal_tests), collect(subclassing_tests)
TestCache = collect(load("flask_caching", "test_cache"))
TestMemoize = collect(load("flask_caching", "test_memoize"))
TestTemplates = collect(load("flask_caching", "test_templates"))
TestView = collect(load("flask_caching", "test_view"))


class TestBackend(load("flask_caching", "test_backend_cache").GenericCacheTests):
    @pytest.fixture
    def make_cache(self, cache):
        return lambda: cache.cache


cachelib_conftest = load("cachelib", "conftest", xprocess=mock.Mock())
common, clear, has, prefix = (
    load("cachelib", name, conftest=cachelib_conftest) for name in ("common", "clear", "has", "delete_many_with_prefix")
)


class TestCachelib(common.CommonTests, clear.ClearTests, has.HasTests, prefix.DeleteManyWithPrefixTests):
    @pytest.fixture(autouse=True, params=[None, "prefix:"])
    def configure(self, request, app, servers, clock, monkeypatch):
        def create(**options):
            config = {"CACHE_KEY_PREFIX": request.param, "CACHE_OPTIONS": servers.options | options}
            return flask_caching.Cache(app, config=config).cache

        self.cache_factory = create
        monkeypatch.setattr(common, "sleep", clock.advance)


def test_values_spread_over_the_servers_and_clear_removes_them(app, servers, cache):
    def count_values():
        if servers.kind == "redis":
            return [client.dbsize() for client in servers.clients.values()]
        return [client.stats()[b"total_items"] for client in servers.clients.values()]

    other = flask_caching.Cache(app, config={"CACHE_KEY_PREFIX": "other:"})
    other.set("kept", 1)
    values, before = {f"clé:{number}": number for number in range(30)}, count_values()
    assert cache.set_many(values) == list(values)
    assert all(after > count for after, count in zip(count_values(), before, strict=True))
    assert cache.get_dict(*values) == values
    assert cache.clear()
    assert cache.get_many(*values) == [None] * len(values)
    assert other.get("kept") == (1 if servers.kind == "redis" else None)


def test_missing_endpoints_are_reported(app):
    with pytest.raises(ValueError, match='CACHE_OPTIONS has no "endpoints"'):
        flask_caching.Cache(app, config={"CACHE_OPTIONS": {}})
