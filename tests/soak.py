#!/usr/bin/env python3
"""Runs rollouts without a pause on three members, and checks that their memory, disk and open files level off.

One cluster has real Redis servers, and one is a cache. Clients follow both and scrape the metrics. The length of the
run is a number of audit records, because the audit log is the last store to reach its limit. Small writes to a third
cluster reach that limit in minutes instead of hours. The first third of the run fills the stores. The peaks of the last
third may exceed those of the second third only by a small margin.
"""

import argparse
import itertools
import os
import random
import sys
import tempfile
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event

from support.group import ApiError, redis, start_group, start_redis
from support.processes import Processes

# The audit log retains 65,536 records, plus up to two snapshot intervals.
RECORDS_TO_FILL = 100_000
GROWTH_MAX = 1.1
KEYS = 10_000
MIB = 1 << 20
RESOURCES = {"memory": "Resident memory, MiB", "disk": "Data directory, MiB", "files": "Open files"}
Sample = namedtuple("Sample", ["seconds", "records", "member", *RESOURCES])


def start_rollout(member, cluster, request):
    """Returns the path of the rollout."""
    plan = member.call(f"/v1/clusters/{cluster}/plans", request)["plan"]
    member.call(f"{plan['href']}/approvals", {"digest": plan["digest"], "acks": plan["required_acks"]})
    member.call(f"{plan['href']}/rollout", {})
    return f"{plan['href']}/rollout"


def roll_out(member, cluster, request):
    path = start_rollout(member, cluster, request)
    while (rollout := member.call(f"{path}?wait=10s&known_state=running"))["state"] == "running":
        pass
    assert rollout["state"] == "done", rollout


def list_hosts(count):
    return [{"host": f"node-{number}.test", "port": 11211} for number in range(count)]


def create_clusters(processes, member):
    """Returns the ports of the Redis servers."""
    for driver, slots_per_move in (("cache", 64), ("redis", 64), ("manual", 1024)):
        limits = {"slots_per_second": 1_000_000, "slots_per_move": slots_per_move, "overlap": "0s"}
        policy = {"author_may_approve": True, "limits": limits, "health": {"probe": "off"}}
        member.call("/v1/clusters", {"name": driver, "driver": driver, "policy": policy})
    roll_out(member, "cache", {"add": list_hosts(10)})
    ports = [start_redis(processes) for _ in range(3)]
    roll_out(member, "redis", {"add": [{"host": "127.0.0.1", "port": port} for port in ports]})
    redis(ports[0], "-c", stdin="".join(f"SET key:{number} {number}\n" for number in range(KEYS)))
    return ports


def throttle(member, rollout, stop):
    """Writes audit records until `stop` is set. The rollout has no mover, so it never ends."""
    while not stop.is_set():
        member.call(f"{rollout}/throttle", {"slots_per_second": None})


def reweight(members, cluster, weights, pause_seconds, stop):
    """Gives the shards their weights in a new order until `stop` is set. Returns the number of rollouts."""
    shards = [shard["id"] for shard in members[0].call(f"/v1/clusters/{cluster}/shards")["items"]]
    for count in itertools.count():
        if stop.wait(pause_seconds):
            return count
        shards.append(shards.pop(0))
        roll_out(random.choice(members), cluster, {"reweight": dict(zip(shards, weights))})


def follow(member, stop):
    """Reads streams, topologies, a console page and the metrics, with a new connection for each."""
    paths = ["/v1/events?timeout=1s", "/v1/clusters/redis/topology/events?timeout=1s", "/v1/clusters/cache/topology"]
    paths += ["/v1/clusters/cache/plans", "/v1/audit", "/metrics"]
    while not stop.is_set():
        for path in paths:
            try:
                member.open(path).read()
            except ApiError as error:
                assert error.status == 503, error


def measure(member, directory):
    """Returns the values of RESOURCES."""
    process = Path(f"/proc/{member.process.child.pid}")
    assert member.process.child.poll() is None, member.process.log.read_text()[-2000:]
    resident_pages = int((process / "statm").read_text().split()[1])
    disk_bytes = 0
    for file in directory.iterdir():
        with suppress(FileNotFoundError):
            disk_bytes += file.stat().st_size
    return resident_pages * os.sysconf("SC_PAGE_SIZE") / MIB, disk_bytes / MIB, len(os.listdir(process / "fd"))


def watch(processes, members, tasks, records_max):
    """Samples every member each second until the audit log has had `records_max` records."""
    samples, started, records = [], time.monotonic(), 0
    for step in itertools.count():
        time.sleep(1)
        for task in tasks:
            assert not task.done(), task.result()
        while page := members[0].call(f"/v1/audit?after={records}&limit=1000")["items"]:
            records = page[-1]["seq"]
            if len(page) < 1000:
                break
        seconds = time.monotonic() - started
        for name, member in enumerate(members, 1):
            samples.append(Sample(seconds, records, name, *measure(member, processes.directory / f"member-{name}")))
        if step % 30 == 0:
            usage = "; ".join(f"{row.memory:.0f} MiB memory, {row.disk:.0f} MiB disk" for row in samples[-3:])
            print(f"{seconds:5.0f} s  {records / records_max:4.0%}  {usage}", flush=True)
        if records >= records_max:
            return samples


def plot(samples, path):
    import matplotlib.pyplot as pyplot

    pyplot.rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
    figure, axes = pyplot.subplots(1, len(RESOURCES), figsize=(11, 3), layout="constrained")
    for axis, (resource, title) in zip(axes, RESOURCES.items()):
        for member in (1, 2, 3):
            rows = [row for row in samples if row.member == member]
            rows = rows[:: len(rows) // 200 + 1]
            minutes = [row.seconds / 60 for row in rows]
            axis.plot(minutes, [getattr(row, resource) for row in rows], linewidth=1, label=f"Member {member}")
        axis.set(title=title, xlabel="Minutes", ylim=0)
    axes[0].legend(frameon=False, loc="lower right")
    figure.savefig(path, metadata={"Date": None})


def report(samples, records_max):
    """Prints the peaks of each third of the run. Returns the resources that still grow."""
    thirds = [[row for row in samples if min(3 * row.records // records_max, 2) == third] for third in range(3)]
    print("\n| Highest value of any member | First third | Second third | Last third |\n|---|--:|--:|--:|")
    growing = []
    for resource, title in RESOURCES.items():
        peaks = [max(getattr(row, resource) for row in third) for third in thirds]
        print(f"| {title} | {' | '.join(f'{peak:.0f}' for peak in peaks)} |")
        # A few short connections would exceed the margin for the open files.
        if peaks[2] > peaks[1] * GROWTH_MAX + (10 if resource == "files" else 0):
            growing.append(resource)
    return growing


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath, help="a release build")
    parser.add_argument("--records", type=int, default=3 * RECORDS_TO_FILL, help="the length of the run")
    parser.add_argument("--plot", help="an SVG or PNG file to write; needs matplotlib")
    args = parser.parse_args()
    stop = Event()
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        members = start_group(processes, args.binary)
        ports = create_clusters(processes, members[0])
        waiting = start_rollout(members[0], "manual", {"add": list_hosts(1)})
        with ThreadPoolExecutor(11) as pool:
            tasks = [pool.submit(reweight, members, "cache", range(1, 11), 0, stop)]
            tasks += [pool.submit(reweight, members, "redis", [20, 21, 22], 2, stop)]
            tasks += [pool.submit(follow, member, stop) for member in members]
            tasks += [pool.submit(throttle, member, waiting, stop) for member in members * 2]
            try:
                samples = watch(processes, members, tasks, args.records)
            finally:
                stop.set()
        cache_rollouts, redis_rollouts, *_ = [task.result() for task in tasks]
        values = redis(ports[0], "-c", stdin="".join(f"GET key:{number}\n" for number in range(KEYS))).splitlines()
        assert [value for value in values if "Redirected" not in value] == list(map(str, range(KEYS)))
    print(f"\n{cache_rollouts} cache and {redis_rollouts} Redis rollouts in {samples[-1].seconds / 60:.0f} minutes")
    growing = report(samples, args.records)
    if args.plot:
        plot(samples, args.plot)
    if growing:
        sys.exit(f"error: still growing: {', '.join(growing)}")


if __name__ == "__main__":
    main()
