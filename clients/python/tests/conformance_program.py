#!/usr/bin/env python3
"""The program of clients/conformance/README.md, for the Python SDK of this checkout."""

import json
import logging
import os
import signal
import ssl
import sys
import threading
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from werkzeug.serving import make_server
from werkzeug.wsgi import get_input_stream

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

from slotkeeper import NoRouteError, TopologyCache, Worker

LISTEN = os.environ["LISTEN"]


class Counters:
    """The request IDs of each counter, by slot and name."""

    def __init__(self, store_url):
        self.store, self.states, self.lock = urlsplit(store_url), {}, threading.Lock()

    def append(self, slot, name, request):
        with self.lock:
            requests = self.states.setdefault(slot, {}).setdefault(name, [])
            if request not in requests:
                requests.append(request)
            return requests.index(request) + 1

    def acquire(self, slots):
        states = json.loads(self.post("/acquire", slots))["states"]
        self.drop(slots)
        self.states.update({int(slot): state for slot, state in states.items()})

    def release(self, slots):
        self.post("/release", slots, states={slot: self.states[slot] for slot in slots if self.states.get(slot)})
        self.drop(slots)

    def drop(self, slots):
        for slot in slots:
            self.states.pop(slot, None)

    def post(self, path, slots, **fields):
        ranges = []
        for slot, number in sorted(slots.items()):
            if ranges and ranges[-1][1:] == [slot - 1, number]:
                ranges[-1][1] = slot
            else:
                ranges.append([slot, slot, number])
        body = json.dumps({"worker": LISTEN, "ranges": ranges, **fields})
        with closing(HTTPConnection(self.store.netloc)) as connection:
            connection.request("POST", self.store.path + path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status != 200:
                raise OSError(f"the store has replied to {path} with {response.status}")
            return response.read()


def report_status():
    try:
        topology = cache.topology
    except NoRouteError:
        return {"version": None, "cluster_id": None, "error": cache.error}
    return {"version": str(topology.version), "cluster_id": topology.cluster_id, "error": cache.error}


def route(key):
    try:
        return cache.route(key)
    except NoRouteError:
        return "-"


def serve(environ, start_response):
    status, headers, body = "200 OK", [], get_input_stream(environ).read()
    match environ["PATH_INFO"].split("/")[1:]:
        case ["status"]:
            body = json.dumps(report_status()).encode()
        case ["routes"]:
            keys = body.decode().removesuffix("\n").split("\n") if body else []
            body = "".join(f"{route(key)}\n" for key in keys).encode()
        case [""] if worker:
            return worker.wsgi_probe(environ, start_response)
        case ["counters", name, request] if worker:
            slot, _ = environ["slotkeeper.ownership"]
            body = b"%d" % counters.append(slot, name, request)
            time.sleep(int(parse_qs(environ["QUERY_STRING"]).get("hold_ms", [0])[0]) / 1000)
        case ["echo", _] if worker:
            status = "201 Created"
            headers = [("Echo-Worker", LISTEN), ("Echo-Request", f"{environ['REQUEST_METHOD']} {environ['RAW_URI']}")]
            headers += [
                (f"Echo-{name}", environ[f"HTTP_{name}"]) for name in ("HOST", "TEST") if f"HTTP_{name}" in environ
            ]
        case _:
            status, body = "404 Not Found", b""
    start_response(status, [*headers, ("Content-Length", str(len(body)))])
    return [body]


def find_key(request):
    match request.path.split("/")[1:]:
        case ["counters", name, _] | ["echo", name]:
            return name
    return None


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
logging.getLogger("werkzeug").setLevel(logging.WARNING)
cache = TopologyCache(
    os.environ["SLOTKEEPER_ENDPOINT"],
    os.environ["SLOTKEEPER_CLUSTER"],
    token=os.environ.get("SLOTKEEPER_TOKEN"),
    ssl_context=ssl.create_default_context(cafile=os.environ["CA_FILE"]) if "CA_FILE" in os.environ else None,
    file=os.environ.get("TOPOLOGY_FILE"),
)
host, port = LISTEN.rsplit(":", 1)
address, app, worker = (host.strip("[]"), int(port)), serve, None
if "STORE_URL" in os.environ:
    counters = Counters(os.environ["STORE_URL"])
    worker = Worker(cache, address, acquire=counters.acquire, release=counters.release)
    app = worker.wsgi_middleware(serve, find_key)
server = make_server(*address, app, threaded=True)
if worker:
    worker.serve(server, stop_timeout=int(os.environ.get("STOP_TIMEOUT_MS", 25_000)) / 1000)
else:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    server.serve_forever(0.05)
