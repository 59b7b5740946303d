#!/usr/bin/env python3
"""Keeps the Python client and a mover of the previous release running while a group is upgraded during their rollout.

The package `slotkeeper` of that release must be on the PYTHONPATH, and redis-py must be installed.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import slotkeeper
from slotkeeper import Node, TopologyCache, Worker
from slotkeeper.mover import Mover
from slotkeeper.redis import RedisClient

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.group import redis, start_group
from support.processes import TIMEOUT, Processes, eventually, free_port

SLOTS = 16_384
KEYS = 300
# Nothing connects to the nodes of the clusters `tables` and `workers`.
FIRST, SECOND = Node("127.0.0.1", 1), Node("127.0.0.1", 2)


class Group:
    """Three members, which the test operates with the old CLI."""

    def __init__(self, processes, old):
        self.processes, self.old = processes, old
        self.members = start_group(processes, old)
        self.urls = [f"http://{member.address}" for member in self.members]

    def cli(self, *args):
        options = [f"--token-file={self.processes.token_file}", *(f"--endpoint={url}" for url in self.urls)]
        command = [self.old, *options, "--output=json", "--yes", *args]
        result = subprocess.run(command, text=True, capture_output=True, timeout=TIMEOUT)
        assert result.returncode == 0, result
        return json.loads(result.stdout)

    def create_token(self, role):
        return self.cli("token", "create", role, f"--role={role}")["secret"]

    def start_plan(self, cluster, *options):
        """Returns the path of the plan."""
        plan = self.cli(f"--cluster={cluster}", "plan", "create", *options)["plan"]
        acks = [f"--ack={check['code']}" for check in plan["checks"] if check.get("needs_ack")]
        self.cli(f"--cluster={cluster}", "plan", "approve", plan["id"], f"--digest={plan['digest']}", *acks)
        self.cli(f"--cluster={cluster}", "plan", "start", plan["id"])
        return f"/v1/clusters/{cluster}/plans/{plan['id']}"

    def wait_for(self, plan, state):
        eventually(lambda: self.members[0].call(plan)["state"] == state, f"{plan} to be {state}")

    def replace(self, member, binary):
        member.process.child.terminate()
        assert member.process.child.wait(TIMEOUT) == 0, member.process.log.read_text()[-2000:]
        member.process.command[0] = binary
        member.process.start()
        member.wait_until_ready()


class Storage:
    """What the mover changes: the owner of each slot. It moves slots only while it has permits."""

    def __init__(self):
        self.owners, self.permits = {}, threading.Semaphore(0)

    def assign(self, lease):
        self.owners |= dict.fromkeys(lease.slots, lease.target)

    def move(self, lease):
        # The mover must renew its lease meanwhile.
        assert self.permits.acquire(timeout=TIMEOUT)
        assert {self.owners[slot] for slot in lease.slots} <= {lease.source, lease.target}
        lease.add_progress(keys=len(lease.slots))
        self.assign(lease)

    def count(self, node):
        return list(self.owners.values()).count(node)


def start_mover(group, storage):
    handlers = {"assign_slots": storage.assign, "move_slots": storage.move}
    mover = Mover(group.urls, "tables", handlers=handlers, token=group.create_token("mover"))
    threading.Thread(target=mover.run, daemon=True).start()
    group.processes.callback(mover.stop)


def start_cache_server(processes):
    port = free_port()
    processes.spawn(port, "redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "")
    eventually(lambda: redis(port, "PING"), "a cache server", ignore=subprocess.CalledProcessError)
    return port


def follow(group, cluster, token):
    cache = group.processes.enter_context(TopologyCache(group.urls, cluster=cluster, token=token))
    cache.ready()
    return cache


def upgrade_during_moves(group, new, storage):
    plan = group.start_plan("tables", f"--add={SECOND}")
    for number, member in enumerate(group.members, 1):
        print(f"- Upgrading member {number} of 3 under the old mover", flush=True)
        group.replace(member, new)
        before = storage.count(SECOND)
        storage.permits.release(2)
        eventually(lambda before=before: storage.count(SECOND) > before, "the mover to move slots")
    assert group.members[0].call(plan)["state"] == "running"
    storage.permits.release(SLOTS)
    group.wait_for(plan, "done")


def check_mover(group, storage, tables):
    print("- Checking the old mover's moves, and draining a node", flush=True)

    def has_same_owners():
        topology = tables.topology
        return all(topology.node(slot) == storage.owners[slot] for slot in range(SLOTS))

    assert storage.count(FIRST) == storage.count(SECOND) == SLOTS // 2
    eventually(has_same_owners, "the old client to see the owners that the mover has set")
    group.wait_for(group.start_plan("tables", f"--drain={SECOND}"), "done")
    assert storage.count(FIRST) == SLOTS
    eventually(has_same_owners, "the old client to see the drain")


def check_worker(group, workers):
    print("- Giving slots to an old worker", flush=True)
    worker = Worker(workers, SECOND)
    # Redis gives these keys the slots 5061 and 12182.
    keys = ["bar", "foo"]
    assert [worker.find_ownership(key) for key in keys] == [None, None]
    group.wait_for(group.start_plan("workers", f"--add={SECOND}", "--move-slots=5061", f"--to={SECOND}"), "done")
    slot, _ = eventually(lambda: worker.find_ownership("bar"), "the worker to get its slot")
    assert slot == 5061 and worker.find_ownership("foo") is None


def check_cache(group, client):
    print("- Adding a cache server under the old client", flush=True)
    port = start_cache_server(group.processes)
    plan = group.start_plan("cache", f"--add=127.0.0.1:{port}")
    deadline = time.monotonic() + TIMEOUT
    while True:
        is_done = group.members[0].call(plan)["state"] == "done"
        assert [client.get(f"key:{number}") for number in range(KEYS)] == list(map(str, range(KEYS)))
        if is_done:
            break
        assert time.monotonic() < deadline, f"{plan} has not ended"
    assert KEYS // 4 < int(redis(port, "DBSIZE")) < KEYS * 3 // 4


def check(processes, old, new):
    group = Group(processes, old)
    create = ["cluster", "create", "--author-may-approve=true"]
    group.cli(*create, "tables", "--driver=manual", "--probe=off", "--slots-per-move=512")
    group.cli(*create, "workers", "--driver=none", "--probe=off")
    group.cli(*create, "cache", "--driver=cache", "--probe=redis", "--overlap=2s", "--slots-per-move=1024")
    storage = Storage()
    start_mover(group, storage)
    first_server = f"127.0.0.1:{start_cache_server(processes)}"
    for cluster, node in [("tables", FIRST), ("workers", FIRST), ("cache", first_server)]:
        group.wait_for(group.start_plan(cluster, f"--add={node}"), "done")
    token = group.create_token("client")
    tables, workers, cache = (follow(group, cluster, token) for cluster in ("tables", "workers", "cache"))
    client = RedisClient(cache, decode_responses=True)
    for number in range(KEYS):
        client.set(f"key:{number}", number, ex=3600)

    upgrade_during_moves(group, new, storage)
    check_mover(group, storage, tables)
    check_worker(group, workers)
    check_cache(group, client)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=os.path.abspath, help="the binary of the previous release")
    parser.add_argument("new", type=os.path.abspath)
    args = parser.parse_args()
    # Otherwise, the installed package of the present sources would be tested.
    assert Path(slotkeeper.__file__).is_relative_to(os.environ["PYTHONPATH"]), slotkeeper.__file__
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        check(processes, args.old, args.new)
    print("old clients: ok")


if __name__ == "__main__":
    main()
