"""The requests that clients send to slotkeeper and to Nchan, and the cost of a server's processes."""

import http.client
import json
import re
import ssl
import subprocess
from pathlib import Path

CLUSTER = "/v1/clusters/default"


def build_request(target, token, *headers):
    authorization = [f"Authorization: Bearer {token}"] if token else []
    return "\r\n".join([f"GET {target} HTTP/1.1", "Host: localhost", *authorization, *headers, "", ""]).encode()


class SlotkeeperDialect:
    def __init__(self, generation, token, *, delta, streams_at_once):
        self.generation, self.token, self.streams_at_once = generation, token, streams_at_once
        self.delta = json.dumps(delta)

    def poll(self, client, wait_seconds):
        since = f"&{self.since(client)}&wait={wait_seconds}s" if client.epoch >= 0 else ""
        return build_request(f"{CLUSTER}/topology?max_stale=10s{since}", self.token)

    def stream(self, client, heartbeat_seconds):
        query = f"max_stale=10s&{self.since(client)}&heartbeat={heartbeat_seconds}s"
        return build_request(f"{CLUSTER}/topology/events?{query}", self.token, "Accept: text/event-stream")

    def since(self, client):
        return f"after={self.generation}.{client.epoch}&delta={self.delta}"


class NchanDialect:
    streams_at_once = True

    def __init__(self, token):
        self.token = token

    def poll(self, client, wait_seconds):
        return build_request(f"/poll/{wait_seconds}", self.token, *self.since(client))

    def stream(self, client, heartbeat_seconds):
        return build_request(f"/stream/{heartbeat_seconds}", self.token, "Accept: text/event-stream")

    def since(self, client):
        found = re.search(rb"Last-Modified: (.*?)\r\n(?s:.*)Etag: (\d+)", client.head)
        return [f"If-Modified-Since: {found[1].decode()}", f"If-None-Match: {found[2].decode()}"] if found else []


class LimitDialect:
    def poll(self, client, _wait_seconds):
        return build_request(f"/{client.epoch}", None)


def call(address, method, path, body=None, headers=None, *, token=None, ca_file=None):
    """Sends one request. Returns the response headers and the body, or raises `OSError`."""
    if ca_file:
        connection = http.client.HTTPSConnection(
            *address, timeout=60, context=ssl.create_default_context(cafile=ca_file)
        )
    else:
        connection = http.client.HTTPConnection(*address, timeout=60)
    headers = {"Content-Type": "application/json"} | (headers or {})
    if token:
        headers["Authorization"] = f"Bearer {token}"
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        data = response.read()
    finally:
        connection.close()
    if response.status >= 300:
        raise OSError(f"{method} {path}: status {response.status}: {data.decode()}")
    return response.headers, data


def measure_usage(pid):
    """Returns the CPU seconds and the resident KiB of a process and its children. Shared memory counts once."""
    children = subprocess.run(["pgrep", "--parent", str(pid)], capture_output=True, text=True, check=False).stdout
    nanoseconds = kib = 0
    for process in (Path(f"/proc/{number}") for number in [pid, *children.split()]):
        nanoseconds += sum(int(path.read_text().split()[0]) for path in process.glob("task/*/schedstat"))
        kib += int(re.search(r"Pss:\s*(\d+)", (process / "smaps_rollup").read_text())[1])
    return nanoseconds / 1e9, kib
