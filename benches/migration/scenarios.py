"""The networks, data sets and changes that the benchmark measures."""

from dataclasses import dataclass

from cluster import SLOTS


@dataclass(frozen=True)
class Scenario:
    # A directory of scripts/install-tools. None selects the system's Redis, which must lack atomic migration.
    product: str | None = None
    rtt_ms: float = 1
    mover_rtt_ms: float = 1
    # The shards other than the last one, which is empty or is drained.
    shards: int = 3
    is_drain: bool = False
    slots_per_source: int = 43
    keys_per_slot: int = 1000
    value_bytes: int = 100
    # A large scenario fills every slot, runs under writes, and drains a shard after the scale-out.
    is_large: bool = False

    def list_initial_ranges(self):
        end = SLOTS - self.slots_per_source if self.is_drain else SLOTS
        ranges = [range(end * index // self.shards, end * (index + 1) // self.shards) for index in range(self.shards)]
        return [*ranges, range(end, SLOTS)]

    def list_changes(self, cluster):
        if self.is_drain:
            return [Drain(cluster, cluster.primaries[-1])]
        return [ScaleOut(cluster), Drain(cluster, cluster.primaries[1])] if self.is_large else [ScaleOut(cluster)]

    def select_filled_slots(self, slots):
        if self.is_large:
            return list(slots)
        # The movers take slots from the ends of a range. With keys only there, a short run has the keys per slot of a
        # large cluster.
        return sorted({*slots[: self.slots_per_source], *slots[-self.slots_per_source :]})

    def describe(self):
        return (
            f"{self.keys_per_slot:,} keys of {self.value_bytes:,} bytes per slot, "
            f"round trip of {self.rtt_ms:g} ms between servers and {self.mover_rtt_ms:g} ms to the mover"
        )


MATRIX = {
    "one-zone": Scenario(rtt_ms=0.2, mover_rtt_ms=0.2),
    "cross-zone": Scenario(),
    "remote": Scenario(mover_rtt_ms=20),
    "sparse-slots": Scenario(slots_per_source=341, keys_per_slot=30),
    "dense-slots": Scenario(slots_per_source=1, keys_per_slot=100_000),
    "large-values": Scenario(slots_per_source=20, keys_per_slot=50, value_bytes=100_000),
    "drain": Scenario(is_drain=True, slots_per_source=384, keys_per_slot=500),
    "30-shards": Scenario(shards=30, slots_per_source=17, keys_per_slot=100),
    "atomic-redis": Scenario("redis", slots_per_source=100),
    "atomic-valkey": Scenario("valkey", slots_per_source=100),
}
LARGE_PRODUCTS = {"large-classic": None, "large-redis": "redis", "large-valkey": "valkey"}
LARGE_VALUE_BYTES = 2000


def find_scenario(name, gigabytes):
    if name in MATRIX:
        return MATRIX[name]
    return Scenario(
        LARGE_PRODUCTS[name],
        slots_per_source=SLOTS // 3 - SLOTS // 4,
        keys_per_slot=max(1, round(gigabytes * 1e9 / LARGE_VALUE_BYTES / SLOTS)),
        value_bytes=LARGE_VALUE_BYTES,
        is_large=True,
    )


class ScaleOut:
    """Each shard gives the same number of slots to the empty one."""

    name = "scale-out"

    def __init__(self, cluster):
        moved = cluster.scenario.slots_per_source
        self.sources = cluster.primaries[:-1]
        # Weights that equal the final numbers of slots leave the movers nothing to round.
        ranges = cluster.scenario.list_initial_ranges()[:-1]
        slot_counts = [len(slots) - moved for slots in ranges] + [moved * len(self.sources)]
        self.weights = dict(zip(cluster.primaries, slot_counts, strict=True))
        self.apply_flags = [f"--add={primary.address},weight={weight}" for primary, weight in self.weights.items()]


class Drain:
    """One shard gives all of its slots to the others."""

    name = "drain"

    def __init__(self, cluster, drained):
        self.sources = [drained]
        self.weights = {primary: 0 if primary is drained else 1 for primary in cluster.primaries}
        # A removal would wait 30 s for the benchmark's own connections to close.
        self.apply_flags = [f"--drain-shard={drained.address}", "--keep"]
