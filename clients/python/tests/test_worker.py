"""Tests `Worker`, the driver `none` and the HTTP probes on a real controller."""

import json
import shutil
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from fleet import ROOT, TIMEOUT, CommandError, eventually, free_port
from slotkeeper import Node, Worker

A, B = Node("10.0.0.1", 9000), Node("10.0.0.2", 9000)
KEY = "bar"
KEY_SLOT = 5061
TLS = ROOT / "tests/fixtures/tls"


def start(fleet, *options):
    fleet.start_controllers(1, *options)
    recreate_cluster(fleet)


def recreate_cluster(fleet):
    fleet.cli("cluster", "delete", "default")
    fleet.cli("cluster", "create", "default", "--driver=none", "--author-may-approve=true")


def serve(fleet, node, respond, tls=None):
    """Answers each request with the status and the text that `respond` returns."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, text = (200, "") if self.path == "/elsewhere" else respond(self.headers["Slotkeeper-Node"])
            self.send_response(status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            self.wfile.write(text.encode())

    server = fleet.enter_context(ThreadingHTTPServer(("127.0.0.1", node.port), Handler))
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    fleet.callback(server.shutdown)


def serve_worker(fleet, worker):
    def respond(listed_as):
        reason = worker.check_health(listed_as)
        return (503, reason) if reason else (200, "")

    serve(fleet, worker.address, respond)


def move_key(fleet, cache, node):
    fleet.finish("plan", "create", f"--move-slots={KEY_SLOT}", f"--to={node}")
    fleet.catch_up(cache)


def test_slot_that_left_and_returned_is_lost_and_gained(fleet):
    start(fleet)
    fleet.assign(A, B)
    cache = fleet.cache()
    worker = Worker(cache, A)
    changes = worker.watch()
    first = next(changes)
    assert (first.lost, list(first.gained)) == ({}, list(range(8192)))
    move_key(fleet, cache, B)
    assert worker.find_ownership(KEY) is None
    _, between = Worker(cache, B).find_ownership(KEY)
    move_key(fleet, cache, A)
    _, last = worker.find_ownership(KEY)
    assert next(changes) == ({KEY_SLOT: first.gained[KEY_SLOT]}, {KEY_SLOT: last})
    assert first.gained[KEY_SLOT] < between < last < 2**53
    cache.close()
    assert next(changes, None) is None


def test_numbers_rise_across_an_export_and_an_import(fleet):
    start(fleet)
    fleet.assign(A, B)
    fleet.cli("check")
    exported = fleet.cli("topology", "show")
    recreate_cluster(fleet)
    fleet.cli("cluster", "adopt", "--nodes", "-", stdin=json.dumps(exported))
    assert fleet.cache().topology.ownership(0) > max(number for *_, number in exported["ownership"])


def test_worker_lets_go_without_a_current_topology(fleet):
    start(fleet)
    fleet.assign(A, B)
    cache = fleet.cache(wait=1)
    with pytest.raises(ValueError, match="release_after"):
        Worker(cache, A, release_after=2)
    worker = Worker(cache, A, release_after=3)
    changes = worker.watch()
    owned = next(changes).gained
    with fleet.members[0].stopped():
        assert next(changes) == (owned, {})
        assert worker.check_health(None) and not worker.find_ownership(KEY)
        assert Worker(cache, A).find_ownership(KEY)
    assert next(changes) == ({}, owned)


def test_stopping_worker_waits_until_its_slots_are_gone(fleet):
    start(fleet)
    cache = fleet.cache()
    first, last = (Worker(cache, ("127.0.0.1", free_port())) for _ in range(2))
    for worker in first, last:
        serve_worker(fleet, worker)
    fleet.assign(first.address, last.address)
    fleet.configure("--probe=http", "--probe-interval=100ms", "--healing=automatic")
    fleet.catch_up(cache)
    assert first.stop(TIMEOUT)
    assert len(cache.topology.list_owned(last.address)) == 16384
    assert first.check_health(None) in fleet.cli("cluster", "show")["health"]["problems"][0]
    assert not last.stop(0.5)


def test_worker_is_added_only_under_its_own_address(fleet):
    start(fleet)
    fleet.configure("--probe=http", "--probe-timeout=60s")
    cache, port = fleet.cache(), free_port()
    worker = Worker(cache, ("LocalHost", port))
    serve_worker(fleet, worker)
    with pytest.raises(CommandError, match="HTTP 503"):
        fleet.cli("plan", "create", f"--add=127.0.0.1:{port}")
    fleet.finish("plan", "create", f"--add=LocalHost:{port}")
    fleet.catch_up(cache)
    assert worker.find_ownership(KEY)


def test_probe_follows_no_redirect_and_quotes_only_status_503(fleet):
    start(fleet)
    fleet.configure("--probe=http", "--probe-timeout=60s")
    for status, is_quoted in (302, False), (403, False), (500, False), (503, True):
        node = Node("127.0.0.1", free_port())
        serve(fleet, node, lambda _, own=status: (own, "disk\nfull" + "!" * 1000))
        with pytest.raises(CommandError, match=f"HTTP {status}") as refusal:
            fleet.cli("plan", "create", f"--add={node}")
        assert ("disk full" in str(refusal.value)) == is_quoted
        assert "!" * 201 not in str(refusal.value)


def test_https_probe_verifies_the_node_and_presents_a_certificate(fleet):
    trusted, unknown = Node("localhost", free_port()), Node("127.0.0.1", free_port())
    shutil.copytree(TLS, fleet.directory / "tls")
    (fleet.directory / "tls/client.key").chmod(0o600)
    (fleet.directory / "config.toml").write_text(
        f'[[redis.access]]\nservers = ["{trusted}"]\n'
        'tls = { ca = "tls/ca.pem", cert = "tls/client.pem", key = "tls/client.key" }\n'
    )
    start(fleet, "--config=config.toml")
    fleet.configure("--probe=https", "--probe-timeout=60s")
    for node, mode in (trusted, ssl.CERT_REQUIRED), (unknown, ssl.CERT_NONE):
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=TLS / "ca.pem")
        tls.load_cert_chain(TLS / "server.pem", TLS / "server.key")
        tls.verify_mode = mode
        serve(fleet, node, lambda _: (200, ""), tls)
    fleet.finish("plan", "create", f"--add={trusted}")
    eventually(lambda: fleet.cli("cluster", "show")["health"]["status"] == "healthy")
    with pytest.raises(CommandError, match="certificate"):
        fleet.cli("plan", "create", f"--add={unknown}")


def test_probe_ends_the_backoff_after_an_outage(fleet, monkeypatch):
    start(fleet)
    fleet.assign(A, B)
    worker = Worker(fleet.cache(wait=1), A)
    assert worker.check_health(str(A)) is None
    # After a failed poll, the next one comes only after the test has timed out.
    monkeypatch.setattr("slotkeeper._cache.MIN_DELAY", 4 * TIMEOUT)
    monkeypatch.setattr("slotkeeper._cache.MAX_DELAY", 4 * TIMEOUT)
    monkeypatch.setattr("slotkeeper._cache.RECONNECT_SPREAD", 0)
    fleet.members[0].kill()
    eventually(lambda: worker.check_health(None) and worker._cache.error)
    fleet.members[0].start()
    eventually(lambda: worker.check_health(str(A)) is None)
