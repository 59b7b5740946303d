"""Runs the conformance vectors and the polling rules against a scripted controller."""

import asyncio
import json
import queue
import socket
import ssl
import threading
import time
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest

from fleet import ROOT, TIMEOUT, eventually
from slotkeeper import (
    AsyncTopologyCache,
    Location,
    Node,
    NoRouteError,
    ServerKind,
    Topology,
    TopologyCache,
    Worker,
    read_topology_file,
    slot_of_key,
)
from slotkeeper._http import Endpoint

VECTORS = json.loads((ROOT / "clients/conformance/topology.json").read_text())
BASE = VECTORS["base"]["response"]
PLACEMENT_VECTORS = json.loads((ROOT / "clients/conformance/placement.json").read_text())
ENDPOINT_VECTORS = json.loads((ROOT / "clients/conformance/endpoints.json").read_text())


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.queries.put(dict(parse_qsl(urlsplit(self.path).query)))
        status, body = self.server.responses.get()
        with suppress(OSError):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(b"" if body is None else json.dumps(body).encode())

    def log_message(self, *_):
        pass


class Controller(ThreadingHTTPServer):
    def __init__(self, cleanup):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.queries, self.responses, self.cleanup = queue.Queue(), queue.Queue(), cleanup

    def cache(self, **options):
        cache = self.cleanup.enter_context(TopologyCache(self.url, timeout=TIMEOUT, **options))
        assert self.queries.get(timeout=TIMEOUT) == {"max_stale": "10s"}
        return cache

    def reply(self, body, status=200):
        """Responds to the pending request and returns the query of the next one."""
        self.responses.put((status, body))
        return self.queries.get(timeout=TIMEOUT)


def start_controller(cleanup):
    server = cleanup.enter_context(Controller(cleanup))
    threading.Thread(target=server.serve_forever, args=[0.02]).start()
    cleanup.callback(server.shutdown)
    cleanup.callback(server.responses.put, (204, None))
    return server


@pytest.fixture
def controller():
    with ExitStack() as cleanup:
        yield start_controller(cleanup)


def test_key_slots_match_redis():
    vectors = json.loads((ROOT / "tests/fixtures/keyslot.json").read_text())["vectors"]
    assert len(vectors) > 300
    for vector in vectors:
        assert slot_of_key(bytes.fromhex(vector["key_hex"])) == vector["slot"], vector
    assert slot_of_key("é") == slot_of_key(b"\xc3\xa9")


@pytest.mark.parametrize("case", VECTORS["accepted"] + VECTORS["rejected"], ids=lambda case: case["name"])
def test_response_vector(controller, case):
    cache = controller.cache()
    controller.reply(BASE)
    controller.reply(case["response"])
    expected, topology = case.get("expect", VECTORS["base"]["expect"]), cache.topology
    assert str(topology.version) == expected["version"]
    for slot, *nodes in expected["routes"]:
        assert [node and str(node) for node in (topology.node(slot), topology.previous_node(slot))] == nodes, slot


def build_topology(case):
    topology = Topology(PLACEMENT_VECTORS["topologies"][case["topology"]])
    return topology.apply(case["delta"]) if "delta" in case else topology


def parse_location(pair):
    host, port = pair[0].rsplit(":", 1)
    return Location(Node(host, int(port)), pair[1].encode())


@pytest.mark.parametrize("case", PLACEMENT_VECTORS["placements"], ids=lambda case: case["name"])
def test_placement_vector(case):
    adopted = parse_location(case["adopted"]) if "adopted" in case else None
    placement = build_topology(case).locate(case["key"], ServerKind(case["server"]), adopted)
    assert placement.copies == tuple(map(parse_location, case["copies"]))
    assert placement.sources == tuple(map(parse_location, case["sources"]))
    assert placement.lock == (case["lock"] and case["lock"].encode())


@pytest.mark.parametrize("case", PLACEMENT_VECTORS["hot"], ids=lambda case: case["name"])
def test_hot_key_vector(case):
    path = build_topology(case).locate_hot_copies(case["key"], ServerKind(case["server"]), case["ttl"], case["leaf"])
    assert path == list(map(parse_location, case["path"]))


@pytest.mark.parametrize("case", VECTORS["files"], ids=lambda case: case["name"])
def test_file_vector(controller, tmp_path, caplog, case):
    file = tmp_path / "topology.json"
    file.write_text(case["text"])
    cache = controller.cache(file=file)
    assert controller.reply(None, 503).get("after") == case["version"]
    assert ("ignoring the topology file" in caplog.text) == (case["version"] is None)
    controller.reply(BASE | {"epoch": 11})
    assert read_topology_file(file).version == cache.topology.version == (7, 11)


@pytest.mark.parametrize("change, epoch", [({"epoch": 11}, 11), ({}, 10), ({"cluster_id": "recreated"}, 9)])
def test_first_response_wins_unless_the_file_is_newer(controller, tmp_path, change, epoch):
    (tmp_path / "file").write_text(VECTORS["files"][0]["text"])
    cache = controller.cache(file=tmp_path / "file")
    controller.reply(BASE | change)
    assert cache.topology.version.epoch == epoch


def test_first_topology_is_the_newest_that_a_member_sends_in_time(controller):
    current, foreign, hung = others = [start_controller(controller.cleanup) for _ in range(3)]
    current.responses.put((200, BASE | {"generation": 8}))
    foreign.responses.put((200, BASE | {"generation": 9, "cluster_id": "foreign"}))
    urls = [member.url for member in (controller, *others)]
    cache = controller.cleanup.enter_context(TopologyCache(urls, timeout=TIMEOUT, spread=False))
    controller.queries.get(timeout=TIMEOUT)
    # Whichever of the poll and the worker's read is second must wait for the other members too.
    Worker(cache, ("127.0.0.1", 1), acquire=print)
    assert controller.queries.get(timeout=TIMEOUT) == {"consistency": "linearizable"}
    for _ in range(2):
        controller.responses.put((200, BASE))
    assert cache.ready(TIMEOUT).version == (8, BASE["epoch"])
    for member in current, foreign, hung:
        assert member.queries.get(timeout=TIMEOUT) == {"after": VECTORS["base"]["expect"]["version"], "wait": "0ms"}
    assert controller.queries.get(timeout=TIMEOUT)["after"] == f"8.{BASE['epoch']}"
    assert current.queries.empty()


def test_member_that_confirms_the_file_is_compared_with_the_others(controller, tmp_path):
    (tmp_path / "file").write_text(VECTORS["files"][0]["text"])
    current = start_controller(controller.cleanup)
    for response in (503, None), (200, BASE | {"generation": 8}):
        current.responses.put(response)
    cache = TopologyCache([controller.url, current.url], file=tmp_path / "file", timeout=TIMEOUT, spread=False)
    controller.cleanup.enter_context(cache)
    controller.queries.get(timeout=TIMEOUT)
    assert controller.reply(None, 503)["after"] == VECTORS["files"][0]["version"]
    assert controller.reply(None, 204)["after"] == f"8.{BASE['epoch']}"


def test_ready_uses_the_file_if_the_controller_hangs(controller, tmp_path):
    (tmp_path / "file").write_text(VECTORS["files"][0]["text"])
    assert controller.cache(file=tmp_path / "file").ready(0.01).version == (7, 10)


def test_unwritable_file_only_causes_a_warning(controller, tmp_path, caplog):
    cache = controller.cache(file=tmp_path / "missing/file")
    controller.reply(BASE)
    assert (cache.topology.version, cache.error) == ((7, 9), None)
    assert "cannot write the topology file" in caplog.text


def test_polls_fall_back_to_full_topologies_and_stale_members(controller):
    cache = controller.cache()
    poll = {"after": "7.9", "wait": "3000ms", "delta": "true", "max_stale": "10s"}
    assert controller.reply(BASE) == poll
    assert controller.reply({"kind": "delta"}) == poll | {"delta": "false"}
    assert controller.reply({"detail": "no leader"}, 503) == {"after": "7.9", "wait": "2000ms", "delta": "true"}
    assert "no leader" in cache.error
    assert controller.reply(None, 204) == poll
    assert cache.error is None


def test_hung_endpoint_is_skipped(controller):
    with socket.create_server(("127.0.0.1", 0)) as hung:
        for _ in range(1000):
            controller.responses.put((200, BASE))
        urls = [f"http://127.0.0.1:{hung.getsockname()[1]}", controller.url]
        with TopologyCache(urls, wait=1, timeout=0.1, spread=False) as cache:
            assert cache.ready(TIMEOUT).version == (7, 9)


def test_default_timeouts_leave_a_hung_endpoint_within_five_seconds(controller, monkeypatch):
    timeouts, getresponse = [], HTTPConnection.getresponse

    def record_timeout(connection):
        if connection.port == controller.server_port:
            timeouts.append(connection.sock.gettimeout())
        return getresponse(connection)

    monkeypatch.setattr(HTTPConnection, "getresponse", record_timeout)
    controller.responses.put((200, BASE))
    with TopologyCache(controller.url):
        eventually(lambda: len(timeouts) >= 2)
    # The first request and the long poll have the same limit.
    assert timeouts[:2] == [4.5, 4.5]


def test_poll_age_ignores_failures_and_stale_members(controller):
    cache = controller.cache()
    assert cache.poll_age is None
    controller.reply(BASE)
    first_poll_ended = time.monotonic()
    for response in (BASE, 200), (None, 204), (None, 503), (BASE | {"epoch": 11}, 200):
        controller.reply(*response)
        assert time.monotonic() - first_poll_ended <= cache.poll_age
    assert cache.topology.version.epoch == 11
    last_poll_started = time.monotonic()
    controller.reply(None, 204)
    assert cache.poll_age <= time.monotonic() - last_poll_started


def test_closed_cache_ignores_the_pending_response(controller, tmp_path):
    cache = controller.cache(file=tmp_path / "file")
    controller.reply(BASE)
    threading.Timer(0.01, cache.close).start()
    assert cache.wait_for_change(cache.topology.version) is None
    controller.responses.put((200, BASE | {"epoch": 11}))
    with pytest.raises(queue.Empty):
        controller.queries.get(timeout=0.2)
    assert read_topology_file(tmp_path / "file").version == cache.topology.version == (7, 9)


def test_async_cache_waits_without_blocking_the_event_loop(controller, tmp_path):
    async def finish(waiting, action):
        task = asyncio.ensure_future(waiting)
        await asyncio.sleep(0.01)
        assert not task.done()
        await action
        return await asyncio.wait_for(task, TIMEOUT)

    def respond(body):
        return asyncio.to_thread(controller.responses.put, (200, body))

    async def main():
        async with AsyncTopologyCache(controller.url, timeout=TIMEOUT, file=tmp_path / "file") as cache:
            with pytest.raises(NoRouteError):
                await cache.ready(0.01)
            first = await finish(cache.ready(TIMEOUT), respond(BASE))
            assert await cache.wait_for_change(first.version, 0.01) is None
            second = await finish(cache.wait_for_change(first.version), respond(BASE | {"epoch": 11}))
            assert (first.version, second.version, cache.topology) == ((7, 9), (7, 11), second)
            assert await finish(cache.wait_for_change(second.version), cache.aclose()) is None
        async with AsyncTopologyCache(controller.url, timeout=TIMEOUT, file=tmp_path / "file") as restarted:
            assert (await restarted.ready(0.01)).version == (7, 11)
            assert restarted.poll_age is None

    asyncio.run(main())


def test_route_reports_why_there_is_no_node(controller):
    cache = controller.cache()
    with pytest.raises(NoRouteError, match="no topology"):
        cache.route("123456789")
    controller.reply(BASE | {"shards": [], "unassigned": [[0, 16383]], "moving": []})
    with pytest.raises(NoRouteError, match="slot 12739 is unassigned"):
        cache.route("123456789")


@pytest.mark.parametrize(
    "options",
    [
        {"endpoints": []},
        {"endpoints": "ftp://a"},
        {"endpoints": "http://a:secret@b"},
        {"token": "secret\nb"},
        {"wait": 0},
        {"timeout": 0},
    ],
)
def test_invalid_options_are_rejected_without_showing_secrets(options):
    with pytest.raises(ValueError, match="endpoint|token|wait|timeout") as error:
        TopologyCache(**{"endpoints": "http://127.0.0.1:1"} | options)
    assert "secret" not in str(error.value)


@pytest.mark.parametrize("case", ENDPOINT_VECTORS, ids=lambda case: case["endpoint"])
def test_endpoint_without_a_scheme_uses_https_unless_it_is_loopback(case):
    assert Endpoint(case["endpoint"], None, None).url == case["url"]
    if expected := case.get("url_with_tls_options"):
        assert Endpoint(case["endpoint"], None, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)).url == expected


def test_each_kind_of_error_is_logged_once(controller, caplog):
    controller.cache()
    controller.reply(BASE)
    for _ in range(2):
        controller.reply({"detail": "no such cluster"}, 404)
    controller.reply(BASE | {"cluster_id": "recreated"})
    assert (caplog.text.count("no such cluster"), caplog.text.count("cluster ID changed")) == (1, 1)
