import { type DeltaDocument, ensure, type FullDocument, type SlotRange } from "./document.js";
import { SLOTS } from "./key-slot.js";
import { areAscending, runs } from "./ranges.js";

/** Returns the full topology that results from a delta. The caller must still check it. */
export function applyDelta(base: FullDocument, delta: DeltaDocument): FullDocument {
  ensure(
    delta.cluster_id === base.cluster_id && delta.generation === base.generation && delta.from === base.epoch,
    "the delta has another base",
  );
  ensure(areAscending(delta.ranges.map(({ range }) => range)), "the ranges of the delta overlap or are out of order");

  const owners = new Array<string | null>(SLOTS).fill(null);
  for (const { id, ranges } of base.shards) {
    for (const [first, last] of ranges) owners.fill(id, first, last + 1);
  }
  for (const { range, shard } of delta.ranges) owners.fill(shard, range[0], range[1] + 1);

  const shards = new Map(
    [...base.shards, ...delta.shards].map((shard) => [shard.id, { ...shard, ranges: [] as SlotRange[] }]),
  );
  for (const id of delta.removed) shards.delete(id);
  const unassigned: SlotRange[] = [];
  for (const [first, last, owner] of runs(owners)) {
    const ranges = owner === null ? unassigned : shards.get(owner)?.ranges;
    ensure(ranges, `slot ${first} belongs to an unknown or removed shard`);
    ranges.push([first, last]);
  }

  let { ownership } = base;
  if (delta.ownership?.length) {
    ensure(ownership?.length, "the delta has ownership numbers, but its base has none");
    const numbers = new Float64Array(SLOTS);
    for (const [first, last, number] of [...ownership, ...delta.ownership]) numbers.fill(number, first, last + 1);
    ownership = [...runs(numbers)];
  }

  return {
    ...base,
    epoch: delta.to,
    version: `${delta.generation}.${delta.to}`,
    shards: [...shards.values()],
    unassigned,
    moving: delta.moving,
    releasing: delta.releasing,
    ownership,
  };
}
