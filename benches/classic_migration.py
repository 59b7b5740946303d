#!/usr/bin/env python3
"""Compares classic migration with `redis-cli --cluster rebalance --cluster-pipeline 1000`.

Each run moves 4096 slots from three new shards to a fourth, without client load. The keys are either spread evenly or
all in one slot that moves. slotkeeper's time covers `plan start`, including its preflight checks, and `rollout watch`.
"""

import argparse
import binascii
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from atomic_migration import FIRST_SLOTS, Server, eventually, form_cluster, processes

VALUE = b"x" * 64


def slot_of(name):
    return binascii.crc_hqx(name, 0) % 16384


def attach(replica, primary):
    replica.call(f"CLUSTER REPLICATE {primary.id}")
    eventually(lambda: replica.info().get("master_link_status") == "up")


def wait_for_roles(servers, replicas):
    eventually(lambda: all(server.call("CLUSTER NODES").count("slave") == replicas for server in servers))


# Each of the next two functions returns a slot that will move, and the function to time.
def prepare_slotkeeper(binary, stack, args, primaries):
    def cli(*words):
        command = [binary, *words, "--endpoint", f"http://{listen}", "-o", "json"]
        return subprocess.check_output(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=600)

    listen = f"127.0.0.1:{args.port}"
    settings = f'max_block_time = "{args.max_block_time}"\n' if args.max_block_time else ""
    (stack.directory / "config.toml").write_text(f'[redis]\nmigration_method = "{args.method}"\n{settings}')
    options = ["--insecure-dev", "--data-dir", "data", "--listen", listen, "--config", "config.toml"]
    stack.spawn("serve", binary, "serve", *options)
    processes.eventually(lambda: cli("cluster", "list"), ignore=subprocess.CalledProcessError)
    cli("cluster", "create", "bench", "--driver=redis")
    cli("cluster", "import", "--seed", primaries[0].address)
    plan = json.loads(cli("plan", "create"))["plan"]["id"]
    details = json.loads(cli("plan", "show", plan))
    acks = [f"--ack={check['name']}" for check in details["checks"] if check.get("needs_ack")]
    cli("plan", "approve", plan, "--digest", details["digest"], *acks)
    slot = details["actions"][0]["ranges"][0][0]
    return slot, lambda: (cli("plan", "start", plan, "--yes"), cli("rollout", "watch", plan))


def prepare_rebalance(_stack, _args, primaries):
    command = ["redis-cli", "--cluster", "rebalance", primaries[0].address, "--cluster-use-empty-masters"]
    return 0, lambda: subprocess.check_output([*command, "--cluster-pipeline", "1000"], timeout=600)


def name_keys(count, slot):
    """Returns the key names for each of the three sources. They are all in `slot`, unless that is None."""
    tag = b"" if slot is None else next(b"%d" % n for n in itertools.count() if slot_of(b"%d" % n) == slot)
    names = [[], [], []]
    for number in range(count):
        name = b"{%s}:%d" % (tag, number) if tag else b"key:%d" % number
        home = slot_of(tag or name)
        names[(home >= FIRST_SLOTS[1]) + (home >= FIRST_SLOTS[2])].append(name)
    return names


def measure(args, prepare, is_one_slot):
    """Returns the seconds of one run on a new cluster."""
    with tempfile.TemporaryDirectory() as directory, processes.Processes(directory) as stack:
        servers = [Server(stack, args.server, args.port + 1 + n) for n in range(4 if args.no_replicas else 8)]
        primaries, replicas = servers[:4], servers[4:]
        for index, server in enumerate(servers):
            server.call("CONFIG SET repl-diskless-sync-delay 0 cluster-allow-replica-migration no")
            server.call(f"CLUSTER SET-CONFIG-EPOCH {index + 1}")
        for server, first, end in zip(primaries, FIRST_SLOTS, FIRST_SLOTS[1:]):
            server.call(f"CLUSTER ADDSLOTSRANGE {first} {end - 1}")
        form_cluster(servers)
        for replica, primary in zip(replicas, primaries):
            attach(replica, primary)
        wait_for_roles(servers, len(replicas))
        slot, migrate = prepare(stack, args, primaries)
        for server, names in zip(primaries, name_keys(args.keys, slot if is_one_slot else None)):
            server.fill(names, VALUE)
        eventually(lambda: all(one.call("DBSIZE") == other.call("DBSIZE") for one, other in zip(replicas, primaries)))
        started = time.monotonic()
        migrate()
        seconds = time.monotonic() - started
        assert primaries[3].slots_of(primaries[3]) == 4096
        counts = [int(server.call("DBSIZE")) for server in primaries]
        assert sum(counts) == args.keys and (not is_one_slot or counts[3] == args.keys), counts
    return seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("slotkeeper", nargs="+", type=os.path.abspath, help="paths of release builds to compare")
    parser.add_argument("--server", type=Path, default="redis-server")
    parser.add_argument("--method", default="classic", help="`auto` allows atomic migration, to compare builds")
    parser.add_argument("--keys", type=int, default=500_000)
    parser.add_argument("--no-replicas", action="store_true", help="run the shards without their one replica")
    parser.add_argument("--max-block-time", help="the setting of that name, such as 5ms")
    parser.add_argument("--rounds", type=int, default=3, help="report the median time")
    parser.add_argument("--port", type=int, default=12700, help="the first of nine free ports")
    args = parser.parse_args()
    tools = {"redis-cli": prepare_rebalance}
    for binary in args.slotkeeper:
        tools[Path(binary).name] = lambda *rest, binary=binary: prepare_slotkeeper(binary, *rest)
    print(f"{args.keys:,} keys of {len(VALUE)} bytes; seconds, and speed as a ratio to redis-cli\n")
    print(f"| Keys | {' | '.join(tools)} |\n|---|{'--:|' * len(tools)}")
    for label, is_one_slot in (("Spread evenly", False), ("In one slot", True)):
        # Alternate between the tools so that background load affects all equally.
        rounds = [[measure(args, tool, is_one_slot) for tool in tools.values()] for _ in range(args.rounds)]
        print(label, [[round(seconds, 2) for seconds in runs] for runs in rounds], file=sys.stderr)
        medians = [statistics.median(runs) for runs in zip(*rounds)]
        print(f"| {label} | {' | '.join(f'{seconds:.2f} s, {medians[0] / seconds:.2f}' for seconds in medians)} |")


if __name__ == "__main__":
    main()
