"""Compares `slotkeeper apply` with `redis-cli --cluster rebalance` on a network with latency. Needs root.

Each run starts a cluster with stock settings and one replica per shard. The last shard is filled or drained. The time
covers the whole command, including planning. The large-classic, large-redis and large-valkey scenarios run only
slotkeeper. They fill every slot, also drain a shard, and verify the values that a client writes meanwhile.

A client sends two-key commands to the sources, one at a time, and only for slots with keys. Such a request fails while
its slot is open. "Open slots" is the average that follows from the failures. It equals the failures per 16,384 requests
of an application that uses all slots evenly.

Exits with 1 if a mover fails, or if a key or an acknowledged write is lost.
"""

import argparse
import dataclasses
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import network
from cluster import Cluster
from measurement import measure
from movers import RedisCli, Slotkeeper, find_program
from report import format_table
from scenarios import LARGE_PRODUCTS, MATRIX, find_scenario


def parse_movers(text):
    movers = []
    for description in text.split(","):
        match shlex.split(description):
            case ["slotkeeper", *flags]:
                movers.append(Slotkeeper(flags))
            case [name] if name.startswith("cli-"):
                movers.append(RedisCli(int(name.removeprefix("cli-"))))
            case _:
                raise argparse.ArgumentTypeError(f"{description!r} is neither 'slotkeeper [FLAGS]' nor 'cli-PIPELINE'")
    return movers


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("scenarios", nargs="*", default=MATRIX, help=f"default: {' '.join(MATRIX)}; also: {' '.join(LARGE_PRODUCTS)}")
    add("--binary", type=Path, default="target/release/slotkeeper", help="default: %(default)s")
    add("--tools", type=Path, default="target/tools", help="directory of scripts/install-tools (default: %(default)s)")
    add(
        "--movers",
        type=parse_movers,
        default="slotkeeper,cli-10,cli-100,cli-1000",
        help="'slotkeeper [FLAGS]' runs apply, and cli-N runs redis-cli with a pipeline of N (default: %(default)s)",
    )
    add("--limit", type=float, default=10, help="seconds after which redis-cli is stopped (default: %(default)s)")
    add("--gigabytes", type=float, default=4, help="size of the values in a large cluster (default: %(default)s)")
    add("--slots-per-source", type=int, help="override the number of slots that each shard gives in a scale-out")
    add("--keys-per-slot", type=int, help="override the number of keys per slot")
    add("-v", "--verbose", action="store_true", help="show the movers' output")
    options = parser.parse_intermixed_args()
    for name in options.scenarios:
        if name not in MATRIX | LARGE_PRODUCTS:
            parser.error(f"there is no scenario {name!r}")
        if name in LARGE_PRODUCTS and not any(isinstance(mover, Slotkeeper) for mover in options.movers):
            parser.error(f"{name} runs only slotkeeper, which --movers does not list")
    if not options.binary.is_file():
        parser.error(f"{options.binary} does not exist")
    if os.geteuid() != 0:
        parser.error("only root can create network namespaces")
    options.binary = options.binary.absolute()
    return options


def run_mover(scenario, server_binary, mover, options):
    """Yields the result of each change on a new cluster."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        started = time.monotonic()
        cluster = Cluster(stack, Path(directory), server_binary, scenario)
        keys = len(cluster.filled_slots) * scenario.keys_per_slot
        print(f"  started a cluster with {keys:,} keys in {time.monotonic() - started:.1f} s", file=sys.stderr)
        for change in scenario.list_changes(cluster):
            result = measure(cluster, change, mover, options)
            print(f"  {change.name}: {result.moved_keys:,} keys in {result.run.seconds:.1f} s", file=sys.stderr)
            yield result


def run_scenario(name, options):
    """Prints the scenario's table, and returns the number of failed runs."""
    scenario = find_scenario(name, options.gigabytes)
    scenario = dataclasses.replace(
        scenario,
        slots_per_source=options.slots_per_source or scenario.slots_per_source,
        keys_per_slot=options.keys_per_slot or scenario.keys_per_slot,
    )
    server_binary = find_program("redis-server", scenario, options)
    product, _, version, *_ = subprocess.check_output([server_binary, "--version"], text=True).split()
    results = []
    failures = 0
    for mover in options.movers:
        if scenario.is_large and isinstance(mover, RedisCli):
            continue
        print(f"{name}: {mover}", file=sys.stderr)
        try:
            for result in run_mover(scenario, server_binary, mover, options):
                results.append(result)
        except (RuntimeError, AssertionError) as error:
            print(f"error: {name}: {error}", file=sys.stderr)
            failures += 1
    if results:
        print(f"`{name}`: {product} {version.removeprefix('v=')}, {scenario.describe()}.\n")
        print(format_table(results), end="\n\n", flush=True)
    return failures


def main():
    options = parse_options()
    network.isolate()
    # An exception stops the servers on its way out.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    failures = sum(run_scenario(name, options) for name in options.scenarios)
    if failures:
        sys.exit(f"error: {failures} of the runs failed")


if __name__ == "__main__":
    main()
