import type { SlotRange } from "./document.js";

/** Yields each run of equal values in a table that has one value for each slot. */
export function* runs<T>(values: ArrayLike<T>): Generator<[first: number, last: number, value: T]> {
  let first = 0;
  for (let slot = 1; slot <= values.length; slot++) {
    if (slot === values.length || values[slot] !== values[first]) {
      yield [first, slot - 1, values[first]!];
      first = slot;
    }
  }
}

export function areAscending(ranges: readonly SlotRange[]): boolean {
  return ranges.every(([first], index) => index === 0 || first > ranges[index - 1]![1]);
}
