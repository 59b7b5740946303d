#!/usr/bin/env python3
"""Compares slotkeeper with bare atomic migration commands and with `--cluster rebalance`.

Each run moves 4096 slots from three new primaries to a fourth, with default settings and no client load.
slotkeeper's time covers `plan start`, including its preflight checks, and `rollout watch`.
"""

import argparse
import binascii
import functools
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))

import processes

FIRST_SLOTS = [0, 5462, 10923, 16384]
SERVERS = ["target/tools/valkey/bin/valkey-server", "target/tools/redis/bin/redis-server"]
eventually = functools.partial(processes.eventually, interval=0.005, ignore=ConnectionRefusedError)


class Server:
    def __init__(self, stack, binary, port):
        options = ["--port", port, "--bind", "127.0.0.1", "--cluster-enabled", "yes", "--save", ""]
        process = stack.spawn(port, binary, *options, "--cluster-config-file", f"{port}.conf")
        self.port, self.address, self.binary = port, f"127.0.0.1:{port}", binary
        self.socket = stack.enter_context(eventually(lambda: socket.create_connection(("127.0.0.1", port), 120)))
        self.replies = stack.enter_context(self.socket.makefile("rb"))
        if self.info()["process_id"] != str(process.child.pid):
            sys.exit(f"error: another server listens on port {port}; pass a different --port")
        self.id = self.call("CLUSTER MYID")

    def call(self, command):
        self.socket.sendall(f"{command}\r\n".encode())
        line = self.replies.readline().decode().strip()
        if line[0] == "-":
            raise RuntimeError(f"{self.address} rejected {command}: {line}")
        return self.replies.read(int(line[1:]) + 2).decode().strip() if line[0] == "$" else line[1:]

    def info(self):
        return dict(line.split(":", 1) for line in self.call("INFO").splitlines() if ":" in line)

    def slots_of(self, server):
        line = next(line for line in self.call("CLUSTER NODES").splitlines() if line.startswith(server.id))
        ranges = [text.split("-") for text in line.split()[8:]]
        return sum(int(bounds[-1]) - int(bounds[0]) + 1 for bounds in ranges)

    def fill(self, names, value):
        template = b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n"
        for start in range(0, len(names), 1000):
            batch = names[start : start + 1000]
            self.socket.sendall(b"".join(template % (len(name), name, len(value), value) for name in batch))
            assert self.replies.read(5 * len(batch)) == b"+OK\r\n" * len(batch)


def form_cluster(servers):
    for index, server in enumerate(servers):
        for other in servers[:index]:
            server.call(f"CLUSTER MEET 127.0.0.1 {other.port}")
    eventually(lambda: all(other.id in server.call("CLUSTER NODES") for server in servers for other in servers))
    eventually(lambda: all("cluster_state:ok" in server.call("CLUSTER INFO") for server in servers))


# Each of the next three functions returns the function to time.
def prepare_slotkeeper(stack, args, servers):
    def cli(*words):
        command = [args.slotkeeper, *words, "--endpoint", f"http://127.0.0.1:{args.port}", "-o", "json"]
        return subprocess.check_output(command, stdin=subprocess.DEVNULL, timeout=600)

    listen = f"127.0.0.1:{args.port}"
    process = stack.spawn("serve", args.slotkeeper, "serve", "--insecure-dev", "--data-dir", "data", "--listen", listen)
    eventually(lambda: socket.create_connection(("127.0.0.1", args.port))).close()
    eventually(lambda: cli("cluster", "list"))
    assert process.child.poll() is None, "the controller exited"
    cli("cluster", "create", "bench", "--driver=redis")
    cli("cluster", "import", "--seed", servers[0].address)

    def approve(*command):
        plan = json.loads(cli(*command))["plan"]
        acks = [f"--ack={check['name']}" for check in plan["checks"] if check.get("needs_ack")]
        cli("plan", "approve", plan["id"], "--digest", plan["digest"], *acks)
        return lambda: (cli("plan", "start", plan["id"], "--yes"), cli("rollout", "watch", plan["id"]))

    # The server joins before the measurement, as it does for the other tools.
    approve("node", "add", servers[3].address, "--weight=0", "--shard=new")()
    return approve("plan", "create", "--weight=new=1")


def prepare_bare(_stack, _args, servers):
    form_cluster(servers)
    *sources, target = servers
    is_valkey = "valkey_version" in target.info()

    def migrate():
        for source, first, end in zip(sources, FIRST_SLOTS, FIRST_SLOTS[1:]):
            slots = f"{first + 4096} {end - 1}"
            if is_valkey:
                source.call(f"CLUSTER MIGRATESLOTS SLOTSRANGE {slots} NODE {target.id}")
            else:
                # A Redis server runs one import at a time.
                target.call(f"CLUSTER MIGRATION IMPORT {slots}")
                eventually(lambda source=source: target.slots_of(source) == 4096)
        eventually(lambda: all(server.slots_of(target) == 4096 for server in reversed(servers)))

    return migrate


def prepare_rebalance(_stack, _args, servers):
    form_cluster(servers)
    cli = servers[0].binary.with_name(servers[0].binary.name.replace("server", "cli"))
    command = [cli if cli.exists() else "redis-cli", "--cluster", "rebalance", servers[0].address]
    return lambda: subprocess.check_output([*command, "--cluster-use-empty-masters"], timeout=600)


def measure(args, binary, prepare, names):
    """Returns the seconds and forks of one run on a new cluster."""
    with tempfile.TemporaryDirectory() as directory, processes.Processes(directory) as stack:
        servers = [Server(stack, binary, args.port + number) for number in range(1, 5)]
        for index, server in enumerate(servers[:3]):
            server.call(f"CLUSTER SET-CONFIG-EPOCH {index + 1}")
            server.call(f"CLUSTER ADDSLOTSRANGE {FIRST_SLOTS[index]} {FIRST_SLOTS[index + 1] - 1}")
        form_cluster(servers[:3])
        for server, owned in zip(servers, names):
            server.fill(owned, os.urandom(args.value_bytes))
        migrate = prepare(stack, args, servers)
        started = time.monotonic()
        migrate()
        seconds = time.monotonic() - started
        assert servers[3].slots_of(servers[3]) == 4096
        eventually(lambda: sum(int(server.call("DBSIZE")) for server in servers) == args.keys)
        forks = sum(int(server.info()["total_forks"]) for server in servers)
    print(f"{binary.name}, {prepare.__name__.split('_')[1]}: {seconds:.2f} s, {forks} forks", file=sys.stderr)
    return seconds, forks


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("slotkeeper", type=os.path.abspath, help="path of a release build")
    parser.add_argument("servers", nargs="*", default=SERVERS, help="paths of Valkey 9+ or Redis 8.4+ servers")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=2, help="report the median time and the most forks")
    parser.add_argument("--no-rebalance", action="store_true", help="skip the one run of --cluster rebalance")
    parser.add_argument("--port", type=int, default=12700, help="the first of five free ports")
    args = parser.parse_args()
    names = [[], [], []]
    for name in (b"key:%d" % number for number in range(args.keys)):
        slot = binascii.crc_hqx(name, 0) % 16384
        names[(slot >= FIRST_SLOTS[1]) + (slot >= FIRST_SLOTS[2])].append(name)
    rows = ["| Server | slotkeeper | Bare commands | `--cluster rebalance` | Target |", "|---|--:|--:|--:|--:|"]
    for binary in (Path(path).absolute() for path in args.servers):
        tools = [prepare_slotkeeper, prepare_bare]
        rounds = [[measure(args, binary, tool, names) for tool in tools] for _ in range(args.rounds)]
        ours, bare = ((statistics.median(s for s, _ in runs), max(f for _, f in runs)) for runs in zip(*rounds))
        target = (1.5 * bare[0] + 0.5, 12)
        cells = [f"{seconds:.2f} s, {forks} forks" for seconds, forks in (ours, bare, target)]
        if ours[0] > target[0] or ours[1] > target[1]:
            cells[0] = f"**{cells[0]}**"
        cells.insert(2, "" if args.no_rebalance else f"{measure(args, binary, prepare_rebalance, names)[0]:.1f} s")
        product, _, version, *_ = subprocess.check_output([binary, "--version"], text=True).split()
        rows.append(f"| {product} {version.removeprefix('v=')} | {' | '.join(cells)} |")
    print(f"{args.keys:,} keys of {args.value_bytes:,} bytes; bold marks a missed target\n", *rows, sep="\n")


if __name__ == "__main__":
    main()
