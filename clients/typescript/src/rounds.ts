// Cuts the slots of a failed callback into smaller calls. See "Failed callbacks" in docs/reference/worker-protocol.md.

import { SLOTS } from "./key-slot.js";

const CALLS_MAX = 16;

/** One call of the application and its repetitions. The first round is that call alone. */
export class Rounds {
  #running = 1;
  #failures = 0;
  #successes = 0;
  #size = SLOTS;
  #firstSlot = 0;

  get isRunning(): boolean {
    return this.#running > 0;
  }

  /** The rounds in a row in which no call has succeeded. */
  get failures(): number {
    return this.#failures;
  }

  /** Records the end of one call. */
  finish(hasSucceeded: boolean): void {
    this.#running--;
    if (hasSucceeded) {
      this.#successes++;
      this.#failures = 0;
    } else if (this.#running === 0 && this.#successes === 0) {
      this.#failures++;
    }
  }

  /** Takes over the slots of `other`. None of them gets fewer tries for that. */
  absorb(other: Rounds): void {
    this.#failures = Math.min(this.#failures, other.#failures);
  }

  /** Begins a round for `slots`, and returns the ascending slots of each of its calls. */
  cut(slots: readonly number[]): number[][] {
    const size = this.#successes >= CALLS_MAX / 2 ? this.#size * 2 : Math.max(this.#size >> 1, 1);
    this.#size = Math.min(size, Math.ceil(slots.length / CALLS_MAX));
    const distance = (slot: number) => (slot - this.#firstSlot + SLOTS) % SLOTS;
    const queue = [...slots].sort((a, b) => distance(a) - distance(b));
    const parts: number[][] = [];
    while (queue.length > this.#size && parts.length < CALLS_MAX - 1) parts.push(queue.splice(0, this.#size));
    // The last call takes the rest, so that one round is enough after an outage. The next round begins there.
    this.#firstSlot = queue[0]!;
    parts.push(queue);
    this.#running = parts.length;
    this.#successes = 0;
    return parts.map((part) => part.sort((a, b) => a - b));
  }
}
