"""Tests the WSGI and the ASGI middleware, and the workers of the READMEs. tests/clients has the rest of forwarding."""

import asyncio
import re
import signal
import socket
import sqlite3
import ssl
import sys
import threading
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from pathlib import Path
from urllib.parse import quote, unquote

import pytest
from test_worker_hand_over import KEY, SLOT, Cluster, send
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.serving import make_server

import slotkeeper
from fleet import BINARY, ROOT, TIMEOUT, eventually, free_port
from slotkeeper import Node, Version, slot_of_key
from slotkeeper._relay import Enter, Head, NoResponse, Relay, Reply, Response
from worker_rig import AsyncApp, ThreadedApp, in_background

TLS = ROOT / "tests/fixtures/tls"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


def find_key(request):
    return request.path.split("/")[1] or None


class Owner:
    """A socket that the topology names as the owner of all slots."""

    def __init__(self, cluster, app):
        self.listener = cluster.fleet.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(TIMEOUT)
        self.fleet, self.tls = cluster.fleet, None
        cluster.fleet.configure("--probe=off")
        cluster.fleet.assign(Node(*self.listener.getsockname()))
        self.version = cluster.fleet.catch_up(app.cache).version

    def receive(self):
        """Returns the connection, and the lines of the request's head, followed by its body."""
        connection = self.listener.accept()[0]
        connection.settimeout(TIMEOUT)
        if self.tls:
            connection = self.tls.wrap_socket(connection, server_side=True)
        with self.fleet.enter_context(connection).makefile("rb") as stream:
            lines = [line.rstrip() for line in iter(stream.readline, b"\r\n")]
            length = dict(line.split(b": ", 1) for line in lines[1:]).get(b"content-length", 0)
            return connection, [*lines, stream.read(int(length))]

    def answer(self, response):
        connection, request = self.receive()
        with connection:
            connection.sendall(response)
        return request


class Wsgi:
    """An application that replies with its slot and the request's body, behind the middleware on a real server."""

    def __init__(self, cluster):
        self.fleet, self.app = cluster.fleet, cluster.start(ThreadedApp)

    def serve(self, environ, start_response):
        start_response("200 OK", [])
        slot, _ = environ.get("slotkeeper.ownership", (-1, 0))
        yield b"%d " % slot + environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))

    def call(self, method, target, body=b"", **options):
        middleware = self.app.worker.wsgi_middleware(self.serve, find_key, **options)
        with make_server("127.0.0.1", 0, middleware) as server:
            in_background(server.handle_request)
            with closing(HTTPConnection("127.0.0.1", server.port, timeout=TIMEOUT)) as connection:
                connection.putrequest(method, target, skip_host=True, skip_accept_encoding=True)
                connection.putheader("Host", "service")
                connection.putheader("Content-Length", len(body))
                connection.endheaders(body)
                response = connection.getresponse()
                return response.status, response.read()


class Asgi:
    """Like `Wsgi`. The test has the part of the server."""

    def __init__(self, cluster):
        self.app = cluster.start(AsyncApp)
        self.has_left, self.has_data = asyncio.Event(), threading.Event()

    async def serve(self, scope, receive, send):
        slot, _ = scope.get("slotkeeper.ownership", (-1, 0))
        body = b"%d " % slot
        while (message := await receive())["more_body"]:
            body += message["body"]
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": body + message["body"]})

    def call(self, method, target, body=b"", **options):
        path, _, query = target.partition("?")
        scope = {"type": "http", "method": method, "path": unquote(path), "raw_path": path.encode()}
        headers = [(b"host", b"service"), (b"content-length", b"%d" % len(body))]
        scope |= {"query_string": query.encode(), "headers": headers}
        parts, sent = [body[:1], body[1:]], []

        async def receive():
            if parts:
                return {"type": "http.request", "body": parts.pop(0), "more_body": bool(parts)}
            await self.has_left.wait()
            return {"type": "http.disconnect"}

        async def send(message):
            sent.append(message)
            if message.get("body"):
                self.has_data.set()

        self.app.run(self.app.worker.asgi_middleware(self.serve, find_key, **options)(scope, receive, send))
        return sent[0]["status"], b"".join(message["body"] for message in sent[1:])


@pytest.fixture
def cluster(fleet):
    return Cluster(fleet)


@pytest.fixture(params=[Wsgi, Asgi])
def service(request, cluster):
    return request.param(cluster)


def test_owner_runs_the_application_with_the_slot_of_the_decoded_key(cluster, service):
    cluster.assign(service.app)
    assert service.call("POST", f"/{KEY}", b"body") == (200, b"%d body" % SLOT)
    assert service.call("POST", f"/{quote('größe')}") == (200, b"%d " % slot_of_key("größe"))
    assert service.call("POST", "/", b"no key") == (200, b"-1 no key")


def test_forwarding_changes_only_the_headers_of_the_connection(cluster, service, monkeypatch):
    owner = Owner(cluster, service.app)
    monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{free_port()}")
    target = "/{a}/../b%2Fc?name='x'&y=%7e"
    reply = in_background(service.call, "POST", target, b"body")
    chunked = b"HTTP/1.1 299 Odd\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nin\r\n6\r\n parts\r\n0\r\n\r\n"
    assert owner.answer(b"HTTP/1.1 103 Early Hints\r\nLink: </style>\r\n\r\n" + chunked) == [
        f"POST {target} HTTP/1.1".encode(),
        b"host: service",
        b"content-length: 4",
        f"slotkeeper-forwarded: {owner.version}".encode(),
        b"body",
    ]
    assert reply.result(TIMEOUT) == (299, b"in parts")


def test_request_that_comes_back_keeps_its_body(cluster, service):
    owner = Owner(cluster, service.app)
    reply = in_background(service.call, "POST", f"/{KEY}", b"body")
    later = Version(owner.version.generation, owner.version.epoch + 1)
    owner.answer(f"HTTP/1.1 421 Misdirected\r\nSlotkeeper-Version: {later}\r\n\r\n".encode())
    cluster.fleet.assign(service.app.address)
    assert reply.result(TIMEOUT) == (200, b"%d body" % SLOT)


def test_response_that_is_cut_off_does_not_look_complete(cluster, service):
    owner = Owner(cluster, service.app)
    reply = in_background(service.call, "GET", f"/{KEY}")
    owner.answer(OK[:-1])
    assert isinstance(reply.exception(TIMEOUT), IncompleteRead)


def test_lost_post_and_large_body_are_refused(cluster, service):
    owner = Owner(cluster, service.app)
    reply = in_background(service.call, "POST", f"/{KEY}")
    owner.answer(b"")
    assert reply.result(TIMEOUT)[0] == 502
    assert service.call("POST", f"/{KEY}", bytes((16 << 20) + 1))[0] == 413


def test_forwarding_over_tls_presents_a_certificate(cluster, service):
    owner = Owner(cluster, service.app)
    owner.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=TLS / "ca.pem")
    owner.tls.load_cert_chain(TLS / "server.pem", TLS / "server.key")
    owner.tls.verify_mode = ssl.CERT_REQUIRED
    context = ssl.create_default_context(cafile=TLS / "ca.pem")
    context.load_cert_chain(TLS / "client.pem", TLS / "client.key")
    reply = in_background(service.call, "POST", f"/{KEY}", b"secret", ssl_context=context)
    assert owner.answer(OK)[-1] == b"secret"
    assert reply.result(TIMEOUT) == (200, b"ok")


def test_endless_response_ends_with_its_asgi_client(cluster):
    service = Asgi(cluster)
    owner = Owner(cluster, service.app)
    reply = in_background(service.call, "GET", f"/{KEY}")
    connection, _ = owner.receive()
    connection.sendall(b"HTTP/1.1 200 OK\r\n\r\nfirst")
    assert service.has_data.wait(TIMEOUT)
    service.app.loop.call_soon_threadsafe(service.has_left.set)
    assert (reply.result(TIMEOUT), connection.recv(1)) == ((200, b"first"), b"")


def test_wsgi_guard_lasts_until_the_response_is_closed(cluster):
    first, second = cluster.start(ThreadedApp), cluster.start(ThreadedApp)
    cluster.assign(first, second)
    middleware = first.worker.wsgi_middleware(lambda *_: [b"one", b"two"], find_key)
    with closing(middleware({"REQUEST_METHOD": "GET", "PATH_INFO": f"/{KEY}"}, None)) as response:
        assert next(response) == b"one"
        version = cluster.move(SLOT, second)
        with pytest.raises(TimeoutError):
            second.count(KEY, version=version, timeout=0.5)
    assert second.count(KEY) == 1


def test_request_is_repeated_for_40_seconds():
    relay, version = Relay(Head("POST", "/", []), now=100), Version(1, 2)
    relay.after_guard(slotkeeper.NotOwnerError(SLOT, Node("10.0.0.1", 9000), version), b"")
    refused = NoResponse(was_connected=False, cause="refused")
    assert relay.after_send(refused, now=139) == Enter(0.02, version, 1)
    reply = relay.after_send(refused, now=140)
    assert isinstance(reply, Reply) and reply.status == 503 and b"10.0.0.1:9000: refused" in reply.body


@pytest.mark.parametrize("refusing, has_hint", [("1.2", True), ("1.3", False)])
def test_refusals_at_the_same_version_point_to_different_keys(refusing, has_hint):
    relay = Relay(Head("POST", "/", []), now=100)
    relay.after_guard(slotkeeper.NotOwnerError(SLOT, Node("10.0.0.1", 9000), Version(1, 2)), b"")
    reply = relay.after_send(Response(421, [("slotkeeper-version", refusing)]), now=140)
    assert (reply.status, b"may derive different keys from the request" in reply.body) == (503, has_hint)


def send_raw(node, target):
    """`http.client` refuses a target without percent-encoding."""
    with socket.create_connection(node, TIMEOUT) as connection:
        connection.sendall(f"POST {target} HTTP/1.1\r\nHost: service\r\nContent-Length: 0\r\n\r\n".encode())
        with HTTPResponse(connection) as response:
            response.begin()
            return response.status, response.read()


@pytest.mark.parametrize("mount", ["", "/mount"])
@pytest.mark.parametrize(
    "sent, name", [("éw", "éw"), ("é%C3%A9%2541", "éé%41"), ("日本", "日本"), ("%C3%83%C2%A9", "Ã©")]
)
def test_raw_utf8_target_has_the_same_key_on_werkzeug(cluster, mount, sent, name):
    seen = []

    def serve(environ, start_response):
        start_response("200 OK", [])
        return [environ["PATH_INFO"].encode("latin-1")]

    middleware = cluster.start(ThreadedApp).worker.wsgi_middleware(serve, seen.append)
    with make_server("127.0.0.1", 0, DispatcherMiddleware(middleware, {"/mount": middleware})) as server:
        in_background(server.handle_request)
        assert send_raw(server.server_address, f"{mount}/carts/{sent}?q={sent}") == (200, f"/carts/{name}".encode())
    assert [(request.path, unquote(request.query)) for request in seen] == [(f"{mount}/carts/{name}", f"q={name}")]


def test_raw_utf8_target_has_the_same_key_with_asgi(cluster):
    app, seen = cluster.start(AsyncApp), []
    scope = {"type": "http", "method": "GET", "headers": [], "path": "/éw"}
    scope |= {"raw_path": "/éw".encode(), "query_string": "q=éw".encode()}
    app.run(app.worker.asgi_middleware(lambda *_: asyncio.sleep(0), seen.append)(scope, None, None))
    assert [(request.path, request.query) for request in seen] == [("/éw", "q=%C3%A9w")]


def test_stopped_worker_goes_on_forwarding(cluster, service):
    owner = Owner(cluster, service.app)
    reply = in_background(service.call, "POST", f"/{KEY}")
    connection, _ = owner.receive()
    assert service.app.stop(TIMEOUT)
    with connection:
        connection.sendall(OK)
    assert reply.result(TIMEOUT) == (200, b"ok")
    reply = in_background(service.call, "POST", f"/{KEY}")
    owner.answer(OK)
    assert reply.result(TIMEOUT) == (200, b"ok")


PYTHON_WORKER, RUST_WORKER = "clients/python/examples/worker.py", "clients/conformance/rust/examples/worker.rs"


@pytest.mark.parametrize(
    "page, program",
    [
        ("docs/how-to/workers.md", PYTHON_WORKER),
        ("clients/python/README.md", PYTHON_WORKER),
        ("crates/client/README.md", RUST_WORKER),
    ],
)
def test_page_shows_the_whole_worker_in_under_40_lines(page, program):
    code = re.split(r"^(?:from|use) .*\n\n", (ROOT / program).read_text(), flags=re.MULTILINE)[-1]
    assert f"\n{code}```" in (ROOT / page).read_text()
    assert 20 < code.count("\n") < 40


@pytest.mark.parametrize("language", ["python", "rust"])
def test_example_keeps_its_counters_through_a_deploy(cluster, language):
    fleet, nodes = cluster.fleet, [Node("127.0.0.1", free_port()) for _ in range(2)]
    commands = {
        "python": lambda node: (sys.executable, ROOT / PYTHON_WORKER, fleet.urls[0], node),
        "rust": lambda node: (Path(BINARY).parent / "examples/worker", fleet.urls[0], node),
    }
    fleet.env |= {"SLOTKEEPER_TOKEN": fleet.client_token, "PYTHONPATH": str(Path(slotkeeper.__file__).parents[1])}
    workers = [fleet.spawn(f"worker-{node.port}", *commands[language](node)) for node in nodes]
    del fleet.env["SLOTKEEPER_TOKEN"]
    eventually(lambda: all(send(node, "GET", "/")[0] == 200 for node in nodes))
    fleet.finish("plan", "create", *(f"--add={node}" for node in nodes))
    fleet.catch_up(cluster.cache)
    paths = [f"room-{number}" for number in range(20)]
    assert set(map(cluster.cache.route, paths)) == set(nodes)

    def count_all(entry):
        return [int(send(entry, "POST", f"/counters/{path}")[2]) for path in paths]

    for expected, (node, worker) in enumerate(zip(nodes, workers, strict=True), 1):
        assert count_all(node) == [expected] * len(paths)
        worker.child.terminate()
        assert worker.child.wait(TIMEOUT) == 0
        worker.env = fleet.env | {"SLOTKEEPER_TOKEN": fleet.client_token}
        worker.start()
        eventually(lambda: set(map(cluster.cache.route, paths)) == set(nodes))
    assert count_all(nodes[0]) == [3] * len(paths)


def start_example(fleet):
    node = Node("127.0.0.1", free_port())
    fleet.env |= {"SLOTKEEPER_TOKEN": fleet.client_token, "PYTHONPATH": str(Path(slotkeeper.__file__).parents[1])}
    process = fleet.spawn(f"worker-{node.port}", sys.executable, ROOT / PYTHON_WORKER, fleet.urls[0], node)
    del fleet.env["SLOTKEEPER_TOKEN"]
    eventually(lambda: send(node, "GET", "/ready")[0] == send(node, "GET", "/")[0] == 200)
    return node, process


def test_example_saves_on_ctrl_c(cluster):
    (first, process), (second, _) = start_example(cluster.fleet), start_example(cluster.fleet)
    cluster.fleet.assign(first, second)
    cluster.fleet.catch_up(cluster.cache)
    key = next(key for key in (f"é{number}" for number in range(99)) if cluster.cache.route(key) == first)
    eventually(lambda: send_raw(first, f"/counters/{key}") == (200, b"1\n"))
    process.child.send_signal(signal.SIGINT)
    assert process.child.wait(TIMEOUT) == 0
    assert send_raw(second, f"/counters/{quote(key)}") == (200, b"2\n")


def test_example_exits_with_an_error_if_it_cannot_save(cluster):
    (node, process), successor = start_example(cluster.fleet), cluster.start(ThreadedApp)
    cluster.fleet.assign(node, successor.address)
    cluster.fleet.configure("--release-timeout=2s")
    eventually(lambda: send_raw(node, f"/counters/{KEY}") == (200, b"1\n"))
    with closing(sqlite3.connect(cluster.fleet.directory / "counts.db")) as database:
        database.execute("DROP TABLE saved")
    process.child.terminate()
    assert process.child.wait(TIMEOUT) == 1
    # Only the slot of KEY has a row to save.
    assert re.search("without saving 1 slot: .*no such table", process.log.read_text().splitlines()[-1])


def test_example_finishes_the_requests_that_it_forwards(cluster):
    node, process = start_example(cluster.fleet)
    owner = Owner(cluster, cluster.start(ThreadedApp))
    eventually(lambda: str(owner.version).encode() in send(node, "GET", "/")[2])
    reply = in_background(send_raw, node, f"/counters/{KEY}")
    connection, _ = owner.receive()
    signalled_at = time.monotonic()
    process.child.terminate()

    def is_closed():
        with socket.socket() as client:
            return client.connect_ex(node) != 0

    eventually(is_closed)
    assert time.monotonic() - signalled_at >= 0.25
    time.sleep(0.5)
    with connection:
        connection.sendall(OK)
    assert (reply.result(TIMEOUT), process.child.wait(TIMEOUT)) == ((200, b"ok"), 0)
