#!/usr/bin/env python3
"""Compares the planner with OpenStack Swift's RingBuilder and redis-cli's rebalancing algorithm.

    cargo build --release && benches/peers/planner.py [path/to/slotkeeper]

Reports total moves, final range count and total time for scaling events on 16384 slots (part power 14, one replica).
Swift is optional: run `pip install swift` in a virtual environment. The RedisCli class models
clusterManagerCommandRebalance from Redis 7.0.
"""

import ctypes
import importlib
import json
import subprocess
import sys
import time

SLOTS = 16384


def contiguous(weights):
    """Assigns contiguous slots by weight, using largest remainders and breaking ties by lowest ID."""
    total = sum(weights)
    counts = [SLOTS * w // total for w in weights]
    order = sorted(range(len(weights)), key=lambda i: -(SLOTS * weights[i] % total))
    for i in order[: SLOTS - sum(counts)]:
        counts[i] += 1
    return [i for i, count in enumerate(counts) for _ in range(count)]


def ranges(owners):
    return 1 + sum(a != b for a, b in zip(owners, owners[1:]))


# name, initial weights, weights after each change (0 means drained)
CASES = [
    ("3→4", [1] * 3, [1] * 4),
    ("10→11", [1] * 10, [1] * 11),
    ("100→101", [1] * 100, [1] * 101),
    ("1000→1001", [1] * 1000, [1] * 1001),
    ("10→9 (the fifth)", [1] * 10, [1] * 4 + [0] + [1] * 5),
    ("1,1,2,4,8, add 3", [1, 1, 2, 4, 8], [1, 1, 2, 4, 8, 3]),
    ("10, the fifth 1→2", [1] * 10, [1] * 4 + [2] + [1] * 5),
    ("20, add 2, drain the fifth", [1] * 20, [1] * 4 + [0] + [1] * 17),
    ("4→20, one at a time", *([1] * shards for shards in range(4, 21))),
    ("4→20 at once", [1] * 4, [1] * 20),
]


class Slotkeeper:
    """Runs `plan create --offline` on CLUSTER NODES output, with one process per plan."""

    def __init__(self, binary, owners):
        self.binary, self.owners = binary, list(owners)

    def change(self, before, after):
        slots = [[] for _ in before]
        first = 0
        for slot in range(1, SLOTS + 1):
            if slot == SLOTS or self.owners[slot] != self.owners[first]:
                slots[self.owners[first]].append(f" {first}-{slot - 1}")
                first = slot
        lines = [
            f"{i:040x} 127.0.0.1:{7000 + i}@{17000 + i} master - 0 0 {i + 1} connected{''.join(mine)}\n"
            for i, mine in enumerate(slots)
        ]
        args = [self.binary, "plan", "create", "--offline", "-", "-o", "json", "--slots-per-move", "1024"]
        for i, weight in enumerate(after):
            if i >= len(before):
                args += ["--add", f"{i:040x}={weight}"]
            elif weight == 0:
                args += ["--drain-shard", f"{i:040x}"]
            elif weight != before[i] or max(before) > 1:
                args += ["--weight", f"{i:040x}={weight}"]
        start = time.perf_counter()
        done = subprocess.run(args, input="".join(lines), capture_output=True, text=True)
        seconds = time.perf_counter() - start
        if done.returncode not in (0, 10):
            raise SystemExit(f"slotkeeper failed: {done.stderr}")
        plan = json.loads(done.stdout)
        for move in plan["moves"]:
            for first, last in move["ranges"]:
                self.owners[first : last + 1] = [int(move["to"], 16)] * (last + 1 - first)
        if ranges(self.owners) != plan["summary"]["ranges_after"]:
            raise SystemExit(f"plan reports {plan['summary']['ranges_after']} ranges, expected {ranges(self.owners)}")
        return seconds


class RedisCli:
    def __init__(self, owners):
        self.owners = list(owners)

    def change(self, _before, after):
        start = time.perf_counter()
        owners = self.owners
        total = ctypes.c_float(sum(after)).value
        per_weight = ctypes.c_float(SLOTS / total).value
        counts = [owners.count(i) for i in range(len(after))]
        balance = [counts[i] - int(ctypes.c_float(per_weight * after[i]).value) for i in range(len(after))]
        left = sum(balance)
        while left > 0:
            for i in range(len(after)):
                if balance[i] <= 0 and left > 0:
                    balance[i] -= 1
                    left -= 1
            if all(b > 0 for b in balance):
                break
        order = sorted(range(len(after)), key=lambda i: balance[i])
        low, high = 0, len(order) - 1
        while low < high:
            to, source = order[low], order[high]
            number = min(abs(balance[to]), abs(balance[source]))
            if number > 0:
                for slot in [s for s in range(SLOTS) if owners[s] == source][:number]:
                    owners[slot] = to
            balance[to] += number
            balance[source] -= number
            low += balance[to] == 0
            high -= balance[source] == 0
        return time.perf_counter() - start


class Swift:
    def __init__(self, weights, owners):
        from swift.common.ring import RingBuilder

        self.builder = RingBuilder(14, 1, 0)
        for i, weight in enumerate(weights):
            self.builder.add_dev(self.device(i, weight))
        self.builder.rebalance(seed=1)
        # Start from the same contiguous assignment as the other planners.
        for part, owner in enumerate(owners):
            self.builder._replica2part2dev[0][part] = owner
        for dev in self.builder.devs:
            dev["parts"] = owners.count(dev["id"])

    @staticmethod
    def device(i, weight):
        return {"id": i, "region": 0, "zone": 0, "ip": "127.0.0.1", "port": 6000 + i, "device": f"d{i}", "weight": float(weight)}

    @property
    def owners(self):
        return list(self.builder._replica2part2dev[0])

    def change(self, before, after):
        start = time.perf_counter()
        for i, weight in enumerate(after):
            if i >= len(before):
                self.builder.add_dev(self.device(i, weight))
            elif weight != before[i]:
                self.builder.set_dev_weight(i, float(weight))
        self.builder.rebalance(seed=1)
        return time.perf_counter() - start


def run(peer, steps):
    """Applies the changes in order and formats total moves, final range count and total time."""
    moves, seconds = 0, 0.0
    for before, after in zip(steps, steps[1:]):
        first = list(peer.owners)
        seconds += peer.change(before, after)
        moves += sum(a != b for a, b in zip(first, peer.owners))
    return f"{moves}, {ranges(peer.owners)}, {seconds * 1000:.0f} ms"


def main():
    binary = sys.argv[1] if len(sys.argv) > 1 else "target/release/slotkeeper"
    try:
        importlib.import_module("swift.common.ring")
        with_swift = True
    except ImportError as error:
        print(f"cannot import Swift ({error}); run `pip install swift`", file=sys.stderr)
        with_swift = False
    print("| case | slotkeeper: moves, ranges, time of the process | redis-cli 7.0 | Swift |")
    print("|---|---|---|---|")
    for name, *steps in CASES:
        owners = contiguous(steps[0])
        cells = [run(Slotkeeper(binary, owners), steps), run(RedisCli(owners), steps)]
        cells.append(run(Swift(steps[0], owners), steps) if with_swift else "not installed")
        print(f"| {name} | " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
