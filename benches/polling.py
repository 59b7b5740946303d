#!/usr/bin/env python3
"""Measures the CPU time that a controller spends polling a healthy cluster, as a share of one core.

Two cores cannot run 1,000 servers, so one process stands in for them. It replays the `INFO`, `CLUSTER INFO` and
settings of a real server, and generates each node's `CLUSTER NODES`. Exits with status 1 if the share exceeds the
target.
"""

import argparse
import asyncio
import json
import os
import resource
import socket
import sys
import tempfile
import time
import urllib.request
from contextlib import closing, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))

from processes import Processes, eventually, free_port

TARGET_PERCENT = 10
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
RECORDED = b"INFO", b"CLUSTER INFO", b"CONFIG GET cluster-*"


def record_replies(processes):
    """Returns the raw replies of a real server that owns all slots."""
    port = free_port()
    processes.spawn("redis", "redis-server", "--port", port, "--cluster-enabled", "yes", "--cluster-port", free_port())
    with eventually(lambda: socket.create_connection(("127.0.0.1", port)), ignore=OSError) as server:

        def call(command):
            server.sendall(command + b"\r\n")
            time.sleep(0.2)
            return server.recv(1 << 20)

        call(b"CLUSTER ADDSLOTSRANGE 0 16383")
        eventually(lambda: b"cluster_state:ok" in call(b"CLUSTER INFO"))
        return {command: call(command) for command in RECORDED}


def view(ports, me):
    """Returns the `CLUSTER NODES` output of node `me`. The second half of the nodes are replicas."""
    shards, lines = len(ports) // 2, []
    for node, port in enumerate(ports):
        shard = node % shards
        slots = f" {shard * 16384 // shards}-{(shard + 1) * 16384 // shards - 1}" if node < shards else ""
        role = "master -" if node < shards else f"slave {shard:040x}"
        own = "myself," if node == me else ""
        lines.append(f"{node:040x} 127.0.0.1:{port}@1 {own}{role} 0 1767225600000 {shard + 1} connected{slots}\n")
    return "".join(lines).encode()


def bulk(text):
    return b"$%d\r\n%s\r\n" % (len(text), text)


def as_replica(info):
    """Turns a primary's raw `INFO` reply into that of its connected replica."""
    text = info.split(b"\r\n", 1)[1].removesuffix(b"\r\n")
    return bulk(text.replace(b"role:master", b"role:slave\r\nmaster_link_status:up"))


async def serve(port, replies):
    async def respond(reader, writer):
        with closing(writer), suppress(ConnectionError):
            while header := await reader.readline():
                words = [(await reader.readline() and await reader.readline()).strip() for _ in range(int(header[1:]))]
                writer.write(replies.get(b" ".join(words), b"-ERR unknown command\r\n"))

    return await asyncio.start_server(respond, "127.0.0.1", port)


def call_api(address, path, body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}/v1{path}", data, {"Content-Type": "application/json"})
    return json.load(HTTP.open(request, timeout=60))


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def measure(processes, binary, nodes, seconds):
    recorded = record_replies(processes)
    ports = [free_port() for _ in range(nodes)]
    servers = []
    for node, port in enumerate(ports):
        own = {b"CLUSTER NODES": bulk(view(ports, node)), b"CLUSTER MYID": bulk(b"%040x" % node)}
        if node >= nodes // 2:
            own[b"INFO"] = as_replica(recorded[b"INFO"])
        servers.append(await serve(port, recorded | own))
    address = f"127.0.0.1:{free_port()}"
    controller = processes.spawn("controller", binary, "dev", "--listen", address)
    eventually(lambda: call_api(address, "/clusters")["items"], ignore=OSError)
    await asyncio.to_thread(call_api, address, "/clusters", {"name": "large", "driver": "redis"})
    await asyncio.to_thread(call_api, address, "/clusters/large/adopt", {"nodes_text": view(ports, 0).decode()})
    await asyncio.sleep(20)
    before = cpu_seconds(controller.child.pid)
    await asyncio.sleep(seconds)
    used = cpu_seconds(controller.child.pid) - before
    problems = (await asyncio.to_thread(call_api, address, "/status"))["nodes"]
    assert not problems, problems
    controller.kill()
    await asyncio.sleep(1)  # Lets the handlers see that their connections are closed.
    return 100 * used / seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--seconds", type=int, default=120)
    args = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        percent = asyncio.run(measure(processes, args.binary.resolve(), args.nodes, args.seconds))
    print(f"{args.nodes} nodes: {percent:.1f}% of one core; the target is {TARGET_PERCENT}%")
    return percent > TARGET_PERCENT


if __name__ == "__main__":
    sys.exit(main())
