"""Tests the WSGI and the ASGI middleware, and the workers of the READMEs. tests/clients has the rest of forwarding."""

import asyncio
import re
import socket
import ssl
import sys
import threading
from contextlib import closing
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path
from urllib.parse import quote, unquote

import pytest
from test_worker_hand_over import KEY, SLOT, Cluster, send
from werkzeug.serving import make_server

import slotkeeper
from fleet import BINARY, ROOT, TIMEOUT, eventually, free_port
from slotkeeper import Node, Version, slot_of_key
from slotkeeper._relay import Enter, Head, NoResponse, Relay, Reply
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
        "python": lambda node: (sys.executable, ROOT / PYTHON_WORKER, fleet.urls[0], node.port),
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
        return [int(send(entry, "POST", f"/{path}")[2]) for path in paths]

    for expected, (node, worker) in enumerate(zip(nodes, workers, strict=True), 1):
        assert count_all(node) == [expected] * len(paths)
        worker.child.terminate()
        assert worker.child.wait(TIMEOUT) == 0
        worker.env = fleet.env | {"SLOTKEEPER_TOKEN": fleet.client_token}
        worker.start()
        eventually(lambda: set(map(cluster.cache.route, paths)) == set(nodes))
    assert count_all(nodes[0]) == [3] * len(paths)
