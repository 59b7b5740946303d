import { Address } from "./address.js";
import { applyDelta } from "./delta.js";
import { ensure, type FullDocument, isDelta, readDelta, readFull } from "./document.js";
import { NoRouteError, SlotkeeperError } from "./errors.js";
import { type Key, keySlot, SLOTS } from "./key-slot.js";
import { areAscending } from "./ranges.js";
import { Version } from "./version.js";

/** One version of a cluster's slot table. It never changes. */
export class Topology {
  readonly clusterId: string;
  readonly version: Version;
  /** @internal */
  readonly document: FullDocument;
  readonly #hasTags: boolean;
  readonly #primaries: ReadonlyMap<string, Address>;
  readonly #owners = new Array<Address | undefined>(SLOTS).fill(undefined);
  readonly #ownership = new Float64Array(SLOTS);

  /** Takes the parsed JSON of a full topology. Throws a `SlotkeeperError` if it is invalid. */
  constructor(json: unknown) {
    const document = readFull(json);
    this.document = document;
    this.clusterId = document.cluster_id;
    this.version = new Version(document.generation, document.epoch);
    this.#hasTags = document.hash_tag !== "";
    this.#primaries = new Map(document.shards.map(({ id, primary }) => [id, new Address(primary.host, primary.port)]));
    ensure(this.#primaries.size === document.shards.length, "a shard is listed twice");
    this.#fillOwners();
    this.#fillOwnership();
    this.#checkMoves();
  }

  /** Returns the owner of a key. Throws a `NoRouteError` if its slot is unassigned. */
  route(key: Key): Address {
    const slot = keySlot(key, this.#hasTags);
    const owner = this.#owners[slot];
    if (owner !== undefined) return owner;
    throw new NoRouteError(`slot ${slot} is unassigned in version ${this.version}; run a plan that assigns it`);
  }

  slotOf(key: Key): number {
    return keySlot(key, this.#hasTags);
  }

  /** Returns `undefined` if the slot is unassigned. */
  owner(slot: number): Address | undefined {
    return this.#owners[slot];
  }

  /** Returns the previous owner of a slot during the overlap that follows its move. */
  previousOwner(slot: number): Address | undefined {
    const move = this.document.moving.find(({ range }) => range[0] <= slot && slot <= range[1]);
    return move?.serving === "to" ? this.#primaries.get(move.from) : undefined;
  }

  /** Returns the ownership number of a slot, or 0 if the cluster has none. */
  ownership(slot: number): number {
    return this.#ownership[slot] ?? 0;
  }

  /** @internal Returns the topology after a response, which is full or a delta. Throws unless it is a successor. */
  next(json: unknown): Topology {
    const next = new Topology(isDelta(json) ? applyDelta(this.document, readDelta(json)) : json);
    this.checkSameCluster(next);
    ensure(next.version.isNewerThan(this.version), `version ${next.version} is not newer than ${this.version}`);
    return next;
  }

  /** @internal */
  checkSameCluster({ clusterId }: Topology): void {
    if (clusterId !== this.clusterId) {
      throw new SlotkeeperError(`the cluster ID has changed from ${this.clusterId} to ${clusterId}; restart to switch`);
    }
  }

  #fillOwners(): void {
    const { shards, unassigned } = this.document;
    const parts = [
      ...shards.flatMap(({ id, ranges }) => ranges.map((range) => ({ range, owner: this.#primaries.get(id) }))),
      ...unassigned.map((range) => ({ range, owner: undefined })),
    ];
    let next = 0;
    for (const { range, owner } of parts.sort((a, b) => a.range[0] - b.range[0])) {
      ensure(range[0] === next, `slot ${Math.min(range[0], next)} is missing or listed twice`);
      next = range[1] + 1;
      this.#owners.fill(owner, range[0], next);
    }
    ensure(next === SLOTS, `slot ${next} is missing`);
  }

  #fillOwnership(): void {
    let next = 0;
    for (const [first, last, number] of this.document.ownership ?? []) {
      ensure(first === next, "the ranges in ownership have a gap or are out of order");
      next = last + 1;
      this.#ownership.fill(number, first, next);
    }
    ensure(next === 0 || next === SLOTS, `slot ${next} has no ownership number`);
  }

  #checkMoves(): void {
    const { moving } = this.document;
    ensure(areAscending(moving.map(({ range }) => range)), "the ranges in moving overlap or are out of order");
    for (const move of moving) {
      const { range, from, to, serving } = move;
      ensure(from !== to && this.#primaries.has(from) && this.#primaries.has(to), "a move needs two known shards");
      // Each shard has an `Address` object of its own, so this compares shards.
      const server = this.#primaries.get(move[serving]);
      const owners = this.#owners.slice(range[0], range[1] + 1);
      ensure(
        owners.every((owner) => owner === server),
        "a moving range is not served by its owner",
      );
      ensure(serving === "from" || move.ownership || !this.ownership(0), "a move lacks its ownership number");
    }
  }
}
