#!/usr/bin/env python3
"""Measures request latency and leader elections with 4096 shards and 8192 nodes on three local members.

Requests go to a follower. Exits with status 1 if a proposal takes 1 s or more, or if the Raft term changes.
"""

import argparse
import contextlib
import hashlib
import json
import secrets
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections import defaultdict
from pathlib import Path

SHARDS = 4096
CLUSTER = "/v1/clusters/large"
TIMEOUT = 300
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
timings = defaultdict(list)


def node_id(shard, replica=0):
    return hashlib.sha1(f"{shard}/{replica}".encode()).hexdigest()


def host(shard, replica=0):
    return f"10.{replica}.{shard // 256}.{shard % 256}"


def nodes_text(shards):
    lines = []
    for shard in range(shards):
        slots = f"{shard * 16384 // shards}-{(shard + 1) * 16384 // shards - 1}"
        lines.append(f"{node_id(shard)} {host(shard)}:6379@16379 master - 0 0 1 connected {slots}")
        lines.append(f"{node_id(shard, 1)} {host(shard, 1)}:6379@16379 slave {node_id(shard)} 0 0 1 connected")
    return "\n".join(lines)


def new_nodes(shards):
    primaries = [{"name": node_id(s), "host": host(s), "port": 6379} for s in shards]
    replicas = [{"name": node_id(s, 1), "host": host(s, 1), "port": 6379, "replica_of": node_id(s)} for s in shards]
    return primaries + replicas


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


def wait_for(condition):
    deadline, error = time.monotonic() + TIMEOUT, None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError as caught:
            error = caught
        time.sleep(0.05)
    sys.exit(f"timed out; last error: {error}")


@contextlib.contextmanager
def timed(name):
    start = time.monotonic()
    yield
    timings[name].append(time.monotonic() - start)
    print(f"{name}: {timings[name][-1]:.3f} s", file=sys.stderr)


class Member:
    def __init__(self, binary, root, number, address, peers):
        self.address, self.token_file = address, root / "admin.token"
        self.command = [
            binary, "serve", "--data-dir", root / str(number), "--listen", address, "--member-id", str(number),
            "--peer-listen", peers[number], "--peer-secret-file", root / "peer.secret",
            "--initial-members", ",".join(f"{n}={peer}" for n, peer in peers.items()),
            "--admin-token-file", self.token_file,
        ]
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def call(self, path, body=None):
        if self.process.poll() is not None:
            sys.exit(f"a member exited with status {self.process.returncode}: {self.command}")
        headers = {"Authorization": f"Bearer {self.token_file.read_text().strip()}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}{path}", data, headers)
        try:
            with HTTP.open(request, timeout=TIMEOUT) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise OSError(f"{path}: {error.read().decode()}") from None


def propose(member, name, request):
    with timed(f"propose: {name}"):
        return member.call(f"{CLUSTER}/plans", request)["plan"]


def execute(member, name, request):
    plan = propose(member, name, request)
    path = f"{CLUSTER}/plans/{plan['id']}"
    acks = [check["name"] for check in plan["checks"] if check["needs_ack"]]
    with timed("approve"):
        member.call(f"{path}/approvals", {"digest": plan["digest"], "acks": acks})
    with timed(f"roll out: {name}"):
        member.call(f"{path}/rollout", {})
        wait_for(lambda: member.call(f"{path}/rollout")["state"] == "succeeded")


def run(members, args):
    """Returns the number of elections."""
    for member in members:
        wait_for(lambda: member.call("/v1/clusters/default"))
    follower, lagging, leader = sorted(members, key=lambda member: member.call("/v1/status")["role"] == "leader")
    term = leader.call("/v1/status")["term"]
    policy = {"author_may_approve": True, "limits": {"slots_per_second": 1_000_000}}
    follower.call("/v1/clusters", {"name": "large", "driver": "flip", "policy": policy})

    imported = SHARDS - args.batch - 1
    body = {"nodes_text": nodes_text(imported)}
    with timed(f"import {imported} shards"):
        follower.call(f"{CLUSTER}/import", body)
    execute(follower, f"add {args.batch} shards", {"add": new_nodes(range(imported, SHARDS - 1))})
    execute(follower, "add a shard", {"add": new_nodes([SHARDS - 1])})
    body = {"nodes_text": nodes_text(SHARDS), "replace": True}
    with timed(f"import {SHARDS} shards"):
        follower.call(f"{CLUSTER}/import", body)
    for number in range(args.rounds):
        execute(follower, "drain a shard", {"drain_shards": [node_id(2 * number)]})
        execute(follower, "reweight a shard", {"reweight": {node_id(2 * number + 1): 3}})
    batch = [node_id(shard) for shard in range(SHARDS - args.batch, SHARDS)]
    execute(follower, f"drain {args.batch} shards", {"drain_shards": batch})

    lagging.kill()
    for number in range(args.missed):
        plan = propose(follower, "reweight with a member down", {"reweight": {node_id(1): 10 + number}})
        follower.call(f"{CLUSTER}/plans/{plan['id']}/withdrawal", {})
    with timed("restart and catch up"):
        lagging.start()
        wait_for(lambda: lagging.call(CLUSTER))
    wait_for(lambda: len({member.call("/v1/status")["state_hash"] for member in members}) == 1)
    return max(member.call("/v1/status")["term"] for member in members) - term


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of a release build of slotkeeper")
    parser.add_argument("--rounds", type=int, default=10, help="number of single-shard drains and reweights")
    parser.add_argument("--batch", type=int, default=1024, help="shards to add and drain in one plan")
    parser.add_argument("--missed", type=int, default=150, help="plans that a member misses; 150 force a snapshot")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (root / "peer.secret").touch(mode=0o600)
        (root / "peer.secret").write_text(secrets.token_hex(32))
        addresses, members = free_addresses(6), []
        peers = dict(enumerate(addresses[3:], start=1))
        for number, address in zip(peers, addresses):
            members.append(Member(args.binary, root, number, address, peers))
            stack.callback(members[-1].kill)
        elections = run(members, args)

    print("| Operation | Runs | Median (ms) | Maximum (ms) |\n|---|--:|--:|--:|")
    for name, times in timings.items():
        print(f"| {name} | {len(times)} | {statistics.median(times) * 1000:.0f} | {max(times) * 1000:.0f} |")
    slowest = max(max(times) for name, times in timings.items() if name.startswith("propose"))
    print(f"\nSlowest proposal: {slowest:.2f} s (target: under 1 s). Elections: {elections} (target: 0).")
    return int(slowest >= 1 or elections > 0)


if __name__ == "__main__":
    sys.exit(main())
