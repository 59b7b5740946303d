"""Measures one change and verifies the data after it."""

from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass

from cluster import SLOTS, wait_for
from movers import RedisCli, Run, Slotkeeper
from workload import Background, Requests, Writes, probe, write


@dataclass
class Result:
    mover: Slotkeeper | RedisCli
    change: str
    run: Run
    moved_keys: int
    # None if no key moved with MIGRATE.
    keys_per_migrate: float | None
    requests: Requests
    writes: Writes
    reply_bytes: int

    @property
    def keys_per_second(self):
        return self.moved_keys / self.run.seconds


def measure(cluster, change, mover, options):
    """Raises RuntimeError or AssertionError if the mover fails or data is lost."""
    old_owners = cluster.read_owners()
    old_counts = cluster.count_keys()
    old_migrates = cluster.count_calls("migrate")
    old_restores = cluster.count_calls("restore-asking")
    expected_counts = Counter({slot: old_counts[old_owners[slot]][slot] for slot in cluster.filled_slots})
    source_of_slot = {slot: old_owners[slot] for slot in cluster.filled_slots if old_owners[slot] in change.sources}

    with ExitStack() as stack:
        prober = Background(stack, probe, source_of_slot)
        writer = Background(stack, write, cluster) if cluster.scenario.is_large else None
        old_reply_bytes = cluster.count_reply_bytes()
        run = mover.move(cluster, change, options)
        reply_bytes = cluster.count_reply_bytes() - old_reply_bytes
        requests = prober.finish()
        writes = writer.finish() if writer else Writes()

    if run.is_complete:
        verify_complete(cluster, change, expected_counts, writes)
    else:
        # The keys of an open slot are on two primaries, and the last MIGRATE may still run.
        wait_for(
            "the primaries to have all keys",
            lambda: sum(primary.client.dbsize() for primary in cluster.primaries) == expected_counts.total(),
        )
    targets = [primary for primary in cluster.primaries if primary not in change.sources]
    moved_keys = sum(sum(target.count_keys(source_of_slot).values()) for target in targets)
    if not moved_keys:
        raise RuntimeError(f"{mover} moved no keys in {run.seconds:.1f} s")
    # MIGRATE sends one RESTORE-ASKING per key. slotkeeper also calls it before an atomic migration, but moves no key.
    migrates = cluster.count_calls("migrate") - old_migrates
    restores = cluster.count_calls("restore-asking") - old_restores
    keys_per_migrate = restores / migrates if restores else None
    return Result(mover, change.name, run, moved_keys, keys_per_migrate, requests, writes, reply_bytes)


def verify_complete(cluster, change, old_counts, writes):
    owners = cluster.read_owners()
    slot_counts = Counter(owners.values())
    for primary, weight in change.weights.items():
        share = SLOTS * weight / sum(change.weights.values())
        if abs(slot_counts[primary] - share) >= 2:
            raise RuntimeError(f"{primary.address} owns {slot_counts[primary]} slots instead of {share:.0f}")
    writes.verify(owners, cluster.scenario.value_bytes)
    counts = cluster.count_keys()
    for slot, expected in (old_counts + writes.count_new_keys(owners)).items():
        actual = counts[owners[slot]][slot]
        if actual != expected:
            raise RuntimeError(f"slot {slot} on {owners[slot].address} has {actual} keys instead of {expected}")
    cluster.wait_for_replicas(set(owners.values()))
