#!/usr/bin/env python3
"""Measures request latency and leader elections with 4096 shards and 8192 nodes on three local members.

Requests go to a follower. Exits with status 1 if a proposal takes 1 s or more, or if the Raft term changes.
"""

import argparse
import contextlib
import functools
import hashlib
import json
import os
import statistics
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections import defaultdict
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))

import processes

SHARDS = 4096
CLUSTER = "/v1/clusters/large"
TIMEOUT = 300
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
timings = defaultdict(list)
eventually = functools.partial(processes.eventually, seconds=TIMEOUT, interval=0.05, ignore=OSError)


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


@contextlib.contextmanager
def timed(name):
    start = time.monotonic()
    yield
    timings[name].append(time.monotonic() - start)
    print(f"{name}: {timings[name][-1]:.3f} s", file=sys.stderr)


class Member:
    def __init__(self, process, address, token_file):
        self.process, self.address, self.token_file = process, address, token_file

    def call(self, path, body=None):
        if (status := self.process.child.poll()) is not None:
            sys.exit(f"a member exited with status {status}: {self.process.log.read_text()[-2000:]}")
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
    acks = [check["code"] for check in plan["checks"] if check["needs_ack"]]
    with timed("approve"):
        member.call(f"{path}/approvals", {"digest": plan["digest"], "acks": acks})
    with timed(f"roll out: {name}"):
        member.call(f"{path}/rollout", {})
        eventually(lambda: member.call(f"{path}/rollout")["state"] == "done")


def run(members, args):
    """Returns the number of elections."""
    for member in members:
        eventually(lambda: member.call("/v1/clusters"))
    follower, lagging, leader = sorted(members, key=lambda member: member.call("/v1/status")["role"] == "leader")
    term = leader.call("/v1/status")["term"]
    policy = {"author_may_approve": True, "limits": {"slots_per_second": 1_000_000, "overlap": "0s"}}
    policy["health"] = {"probe": "off"}
    follower.call("/v1/clusters", {"name": "large", "driver": "cache", "policy": policy})

    imported = SHARDS - args.batch - 1
    body = {"nodes_text": nodes_text(imported)}
    with timed(f"import {imported} shards"):
        follower.call(f"{CLUSTER}/adopt", body)
    execute(follower, f"add {args.batch} shards", {"add": new_nodes(range(imported, SHARDS - 1))})
    execute(follower, "add a shard", {"add": new_nodes([SHARDS - 1])})
    body = {"nodes_text": nodes_text(SHARDS), "replace": True}
    with timed(f"import {SHARDS} shards"):
        follower.call(f"{CLUSTER}/adopt", body)
    for number in range(args.rounds):
        execute(follower, "drain a shard", {"drain_shards": [node_id(2 * number)]})
        execute(follower, "reweight a shard", {"reweight": {node_id(2 * number + 1): 3}})
    batch = [node_id(shard) for shard in range(SHARDS - args.batch, SHARDS)]
    execute(follower, f"drain {args.batch} shards", {"drain_shards": batch})

    lagging.process.kill()
    for number in range(args.missed):
        plan = propose(follower, "reweight with a member down", {"reweight": {node_id(1): 10 + number}})
        follower.call(f"{CLUSTER}/plans/{plan['id']}/withdrawal", {})
    with timed("restart and catch up"):
        lagging.process.start()
        eventually(lambda: lagging.call(CLUSTER))
    eventually(lambda: len({member.call("/v1/status")["state_hash"] for member in members}) == 1)
    return max(member.call("/v1/status")["term"] for member in members) - term


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath, help="path of a release build of slotkeeper")
    parser.add_argument("--rounds", type=int, default=10, help="number of single-shard drains and reweights")
    parser.add_argument("--batch", type=int, default=1024, help="shards to add and drain in one plan")
    parser.add_argument("--missed", type=int, default=150, help="plans that a member misses; 150 force a snapshot")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, processes.Processes(directory) as group:
        addresses = group.spawn_group(args.binary, 3)
        members = [Member(group.processes[name], address, group.token_file) for name, address in addresses.items()]
        elections = run(members, args)

    print("| Operation | Runs | Median (ms) | Maximum (ms) |\n|---|--:|--:|--:|")
    for name, times in timings.items():
        print(f"| {name} | {len(times)} | {statistics.median(times) * 1000:.0f} | {max(times) * 1000:.0f} |")
    slowest = max(max(times) for name, times in timings.items() if name.startswith("propose"))
    print(f"\nSlowest proposal: {slowest:.2f} s (target: under 1 s). Elections: {elections} (target: 0).")
    return int(slowest >= 1 or elections > 0)


if __name__ == "__main__":
    sys.exit(main())
