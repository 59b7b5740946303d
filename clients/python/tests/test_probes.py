"""Tests that a cache sends its clients only to servers that can serve them."""

import json
import socket
import sys
from contextlib import closing
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import redis

from fleet import FAST_MOVES, ROOT, TIMEOUT, CommandError, eventually, free_port
from slotkeeper import Node
from slotkeeper.memcached import MemcachedClient
from slotkeeper.redis import RedisClient
from test_failover import PROBES, add_redis_replica, connect, join, owners, replicate, wait_for_probes, wait_for_status


def start(fleet, kind, probe="auto"):
    """Creates a cache with one server, and returns that server."""
    fleet.start_controllers()
    fleet.configure(f"--probe={probe}", *PROBES, *FAST_MOVES)
    first = fleet.start_server(kind)
    fleet.finish("plan", "create", "--add", first)
    return first


def assert_refused(fleet, change, *nodes, **options):
    headers = {"Authorization": f"Bearer {fleet.token_file.read_text().strip()}", "Content-Type": "application/json"}
    items = [{"host": node.host, "port": node.port, **options} if options else str(node) for node in nodes]
    body = json.dumps({change: items}).encode()
    request = Request(f"{fleet.urls[0]}/v1/clusters/default/plans", body, headers)
    with pytest.raises(HTTPError) as refusal:
        build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT)
    with refusal.value as reply:
        assert json.load(reply)["code"] == "node-unreachable"


def test_default_probe_is_auto(fleet):
    fleet.start_controllers()
    fleet.cli("cluster", "create", "other", "--driver=cache")
    assert fleet.cli("cluster", "show", "other")["policy"]["health"]["probe"] == "auto"


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_working_servers_are_added(fleet, kind):
    first, second = start(fleet, kind), fleet.start_server(kind)
    fleet.finish("plan", "create", "--add", second)
    wait_for_status(fleet, "healthy", first, second)
    cache = fleet.cache()
    assert set(owners(cache)) == {first, second}
    client = RedisClient(cache, socket_timeout=TIMEOUT) if kind == "redis" else MemcachedClient(cache, timeout=TIMEOUT)
    with closing(client):
        for key in "foo", "bar":
            client.set(key, b"value")
            assert client.get(key) == b"value"


@pytest.mark.parametrize(("kind", "other_kind"), [("memcached", "redis"), ("redis", "memcached")])
def test_another_program_is_refused(fleet, kind, other_kind):
    start(fleet, kind)
    web = Node("127.0.0.1", free_port())
    empty = fleet.directory / "empty"
    empty.mkdir()
    fleet.spawn("web", sys.executable, "-m", "http.server", "-b", web.host, "-d", empty, web.port)
    eventually(lambda: socket.create_connection(web)).close()
    assert_refused(fleet, "add", web)
    assert_refused(fleet, "add", fleet.start_server(other_kind))


def test_first_servers_must_have_the_same_protocol(fleet):
    fleet.start_controllers()
    fleet.configure("--probe=auto", *PROBES)
    assert_refused(fleet, "add", fleet.start_server("redis"), fleet.start_server("memcached"))


@pytest.mark.parametrize("kind", ["memcached", "redis"])
def test_hung_server_is_refused_and_reported(fleet, kind):
    first, second = start(fleet, kind), fleet.start_server(kind)
    fleet.configure("--probe-timeout=500ms")
    with fleet.servers[second].stopped():
        assert_refused(fleet, "add", second)
    with fleet.servers[first].stopped():
        wait_for_status(fleet, "unhealthy", first)


@pytest.mark.parametrize("probe", ["auto", "redis"])
def test_redis_that_refuses_requests_is_refused(fleet, probe):
    first = start(fleet, "redis", probe=probe)
    for options in [
        ["--replicaof", *first],
        ["--requirepass", "secret"],
        ["--cluster-enabled", "yes", "--cluster-port", free_port()],
        ["--min-replicas-to-write", 1],
    ]:
        assert_refused(fleet, "add", fleet.start_server("redis", *options))


def test_server_with_tls_needs_another_probe(fleet):
    start(fleet, "memcached")
    files = ROOT / "tests/fixtures/tls"
    options = f"ssl_chain_cert={files / 'server.pem'},ssl_key={files / 'server.key'}"
    server = fleet.start_server("memcached", "--enable-ssl", "-o", options)
    assert_refused(fleet, "add", server)
    fleet.configure("--probe=tcp")
    fleet.finish("plan", "create", "--add", server)


@pytest.mark.parametrize("probe", ["auto", "redis"])
def test_primary_that_becomes_read_only_is_reported(fleet, probe):
    primary = start(fleet, "redis", probe=probe)
    server = fleet.enter_context(connect(primary, "redis"))
    wait_for_status(fleet, "healthy", primary)
    server.replicaof("127.0.0.1", free_port())
    wait_for_status(fleet, "unknown", primary)
    with pytest.raises(CommandError):
        fleet.cli("check")
    server.replicaof("NO", "ONE")
    wait_for_status(fleet, "healthy", primary)


def test_ejected_server_does_not_return_as_another_program(fleet):
    first, second = start(fleet, "memcached"), fleet.start_server("memcached")
    fleet.finish("plan", "create", "--add", second)
    fleet.configure("--healing=automatic")
    cache = fleet.cache()
    fleet.servers[first].kill()
    eventually(lambda: first not in owners(cache))
    fleet.spawn("redis", "redis-server", "--bind", first.host, "--port", first.port)
    wait_for_status(fleet, "unknown", first)
    wait_for_probes(second)
    assert set(owners(cache)) == {second}


def test_drain_does_not_leave_a_read_only_primary(fleet):
    primary = start(fleet, "redis")
    assert_refused(fleet, "add", fleet.start_server("redis", "--replicaof", *primary), replica_of=str(primary))
    fleet.configure("--probe=redis")
    replica, server = add_redis_replica(fleet, primary, primary)
    assert_refused(fleet, "drain", primary)
    # The promotion must not wait for the next round of probes.
    fleet.configure("--healing=propose", "--probe-interval=10m")
    fleet.finish("plan", "create", "--drain", primary)
    assert set(owners(fleet.cache())) == {replica}
    eventually(lambda: server.set("key", b"value"), ignore=(redis.ReadOnlyError,))


def test_drain_to_a_replica_of_another_server_is_refused(fleet):
    primary = start(fleet, "redis", probe="redis")
    add_redis_replica(fleet, primary, fleet.start_server("redis"))
    fleet.configure("--healing=propose")
    assert_refused(fleet, "drain", primary)


def test_new_redis_replica_must_receive_the_writes_of_its_primary(fleet):
    primary, replica = start(fleet, "redis", probe="redis"), fleet.start_server("redis")
    fleet.configure("--healing=automatic")
    server = fleet.enter_context(connect(replica, "redis"))
    assert_refused(fleet, "add", replica, replica_of=str(primary))
    replicate(server, fleet.start_server("redis"))
    assert_refused(fleet, "add", replica, replica_of=str(primary))
    server.config_set("masterauth", "wrong")
    server.replicaof(*primary)
    assert_refused(fleet, "add", replica, replica_of=str(primary))
    server.config_set("masterauth", "")
    replicate(server, primary)
    join(fleet, replica, primary)
    wait_for_status(fleet, "healthy", replica)


def test_redis_replica_is_checked_against_a_primary_of_the_same_plan(fleet):
    first = start(fleet, "redis", probe="redis")
    fleet.configure("--healing=automatic")
    second, replica = fleet.start_server("redis"), fleet.start_server("redis")
    server = fleet.enter_context(connect(replica, "redis"))
    command = ["plan", "create", "--add", second, "--add", f"{replica},replica-of={second}"]
    replicate(server, first)
    with pytest.raises(CommandError):
        fleet.cli(*command)
    replicate(server, second)
    fleet.finish(*command)
    wait_for_status(fleet, "healthy", second, replica)


def test_empty_redis_server_can_replace_a_primary(fleet):
    old, new = start(fleet, "redis", probe="redis"), fleet.start_server("redis")
    fleet.configure("--healing=automatic")
    fleet.finish("plan", "create", "--add", f"{new},replica-of={old}", "--drain", old)
    assert set(owners(fleet.cache())) == {new}
