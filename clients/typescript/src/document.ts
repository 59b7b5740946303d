// The JSON forms of a topology and a delta. Unknown fields pass, so that they reach the topology file.

import { SlotkeeperError } from "./errors.js";
import { SLOTS } from "./key-slot.js";

export type SlotRange = readonly [first: number, last: number];
export type NumberedRange = readonly [first: number, last: number, ownership: number];

/** Returns its value with a type, or throws. An error names the path and never the value, which could be anything. */
type Check<T> = (value: unknown, path: string) => T;

export function ensure(condition: unknown, reason: string): asserts condition {
  if (!condition) throw new SlotkeeperError(`invalid topology: ${reason}`);
}

function is<T>(expected: string, test: (value: unknown) => boolean): Check<T> {
  return (value, path) => {
    if (!test(value)) ensure(false, `${path || "the document"} is not ${expected}`);
    return value as T;
  };
}

// A greater number would be rounded. The greatest in use are ownership numbers, at a million times the Unix time.
function integer(min = 0, max = Number.MAX_SAFE_INTEGER): Check<number> {
  const test = (value: unknown) => Number.isInteger(value) && Number(value) >= min && Number(value) <= max;
  return is(`an integer from ${min} to ${max}`, test);
}

function oneOf<const T>(...choices: T[]): Check<T> {
  return is(choices.map((choice) => JSON.stringify(choice)).join(" or "), (value) => choices.includes(value as T));
}

function optional<T>(check: Check<T>): Check<T | undefined> {
  return (value, path) => (value === undefined ? value : check(value, path));
}

function nullable<T>(check: Check<T>): Check<T | null> {
  return (value, path) => (value === null ? value : check(value, path));
}

const anyList = is<unknown[]>("a list", Array.isArray);
const anyObject = is<Record<string, unknown>>("an object", (value) => value instanceof Object && !Array.isArray(value));
const text = is<string>("a string", (value) => typeof value === "string");
const slot = integer(0, SLOTS - 1);
const positive = integer(1);

function list<T>(check: Check<T>): Check<readonly T[]> {
  return (value, path) => anyList(value, path).map((item, index) => check(item, `${path}[${index}]`));
}

function object<T>(fields: { [Name in keyof T]: Check<T[Name]> }): Check<Readonly<T>> {
  const checks = Object.entries<Check<unknown>>(fields);
  return (value, path) => {
    const record = anyObject(value, path);
    for (const [name, check] of checks) check(record[name], path ? `${path}.${name}` : name);
    return value as T;
  };
}

const range: Check<SlotRange> = (value, path) => {
  const items = anyList(value, path);
  const bounds = [slot(items[0], path), slot(items[1], path)] as const;
  ensure(items.length === 2 && bounds[0] <= bounds[1], `${path} is not a range of slots`);
  return bounds;
};

const numberedRange: Check<NumberedRange> = (value, path) => {
  const items = anyList(value, path);
  return [...range(items.slice(0, -1), path), positive(items[2], path)];
};

const address = { host: text, port: integer(1, 65535) };
const node = object({ id: text, ...address, zone: optional(nullable(text)), ownership: optional(integer()) });
const shard = { id: text, weight: integer(), state: text, primary: node, replicas: list(node) };
const common = {
  cluster_id: text,
  generation: integer(),
  moving: list(object({ range, from: text, to: text, serving: oneOf("from", "to"), ownership: optional(integer()) })),
  releasing: optional(list(object({ ...address, ranges: list(range), timeout_ms: integer() }))),
  ownership: optional(list(numberedRange)),
};

const full = object({
  kind: oneOf("full"),
  ...common,
  epoch: integer(),
  version: optional(text),
  slots: oneOf(SLOTS),
  key_hash: oneOf("crc16-xmodem"),
  hash_tag: oneOf("{}", ""),
  shards: list(object({ ...shard, ranges: list(range) })),
  unassigned: list(range),
});

const delta = object({
  kind: oneOf("delta"),
  ...common,
  from: integer(),
  to: integer(),
  shards: list(object(shard)),
  removed: list(text),
  ranges: list(object({ range, shard: nullable(text) })),
});

export type FullDocument = ReturnType<typeof full>;
export type DeltaDocument = ReturnType<typeof delta>;

export const readFull = (value: unknown): FullDocument => full(value, "");
export const readDelta = (value: unknown): DeltaDocument => delta(value, "");

export function isDelta(value: unknown): boolean {
  return value instanceof Object && "kind" in value && value.kind === "delta";
}
