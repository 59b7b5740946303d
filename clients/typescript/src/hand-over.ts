// The state of a worker's slots, as docs/reference/worker-protocol.md specifies. It does no I/O and reads no clock.

import { Address } from "./address.js";
import type { SlotRange } from "./document.js";
import { type Key, SLOTS } from "./key-slot.js";
import { runs } from "./ranges.js";
import { Rounds } from "./rounds.js";
import type { Topology } from "./topology.js";
import type { Version } from "./version.js";

const ACQUIRE_RETRY_MIN_MS = 100;
const RETRY_MS = 1000;
/** The pause after a round in which a call has succeeded, which rules out an outage. */
const PROGRESS_RETRY_MS = 50;
/** A release is tried this often even if no other worker waits for it, because giving up loses the state. */
const RELEASE_ATTEMPTS_MIN = 10;

/** A worker wants its slots only while it serves. It starts by catching up, and quits in the last step of a stop. */
export type Stage = "starting" | "serving" | "quitting";

/** The slot on which a piece of work runs. */
export interface Claim {
  readonly slot: number;
  /** The slot's ownership number, with which a database can fence former owners. */
  readonly ownership: number;
}

/** One call of the application. */
export interface Batch {
  readonly action: "acquire" | "release";
  readonly claims: readonly Claim[];
  readonly rounds: Rounds;
}

/** The slots that wait for the next round of a call. */
interface Retry {
  readonly action: Batch["action"];
  readonly slots: readonly Slot[];
  readonly dueAt: number;
}

export type HoldReason = "no-topology" | "old-version" | "no-ownership" | "changing-hands";

export type Admission =
  | { kind: "run"; claim: Claim }
  | { kind: "hold"; reason: HoldReason }
  | { kind: "refuse"; slot: number; owner: Address | undefined; version: Version };

interface Slot {
  readonly index: number;
  /** A slot is also "acquiring" or "releasing" while it waits for a retry. */
  phase: "idle" | "acquiring" | "served" | "releasing";
  /** The number under which the slot was acquired. */
  heldAs: number;
  /** The number under which the topology gives the slot to this worker, or 0, and when the worker first saw that. */
  ownedAs: number;
  ownedSince: number;
  /** The longest timeout among the entries of `releasing` that have the slot. */
  blockedForMs: number;
  isWanted: boolean;
  /** Whether `releasing` names this worker for the slot. */
  isAwaited: boolean;
  jobs: number;
}

/**
 * Decides which slots a worker acquires, serves and releases.
 *
 * The caller runs each batch that a method returns, and passes it to `finish`. Running batches never share a slot.
 */
export class HandOver {
  readonly #address: Address;
  readonly #slots = Array.from(
    { length: SLOTS },
    (_, index): Slot => ({
      index,
      phase: "idle",
      heldAs: 0,
      ownedAs: 0,
      ownedSince: 0,
      blockedForMs: 0,
      isWanted: false,
      isAwaited: false,
      jobs: 0,
    }),
  );
  #topology: Topology | undefined;
  #stage: Stage = "starting";
  readonly #retries = new Map<Rounds, Retry>();
  #unblocksAt = Number.POSITIVE_INFINITY;
  #runningReleases = 0;
  #abandonedReleases = 0;

  constructor(address: Address) {
    this.#address = address;
  }

  get topology(): Topology | undefined {
    return this.#topology;
  }

  /** When `update` has something to do although only the time has changed, or `Infinity`. */
  get dueAt(): number {
    return [...this.#retries.values()].reduce((earliest, { dueAt }) => Math.min(earliest, dueAt), this.#unblocksAt);
  }

  get isReleasing(): boolean {
    return this.#runningReleases > 0;
  }

  /** How often a slot has become idle without a successful release. */
  get abandonedReleases(): number {
    return this.#abandonedReleases;
  }

  get isIdle(): boolean {
    return this.#slots.every(({ phase }) => phase === "idle");
  }

  /** Whether the worker can exit without anybody waiting for it. */
  get isRelieved(): boolean {
    return this.#slots.every(({ phase, ownedAs, isAwaited }) => phase === "idle" && !ownedAs && !isAwaited);
  }

  /** The slots that are not idle. */
  get working(): SlotRange[] {
    const flags = this.#slots.map(({ phase }) => phase !== "idle");
    return [...runs(flags)].filter(([, , isWorking]) => isWorking).map(([first, last]) => [first, last]);
  }

  lacks(version: Version | undefined): boolean {
    return version?.isNewerThan(this.#topology?.version) ?? false;
  }

  /** Applies the newest topology, the worker's stage and the passing of time. */
  update(topology: Topology | undefined, stage: Stage, now: number): Batch[] {
    if (topology && topology !== this.#topology) this.#adopt(topology, now);
    this.#stage = stage;
    this.#unblocksAt = Number.POSITIVE_INFINITY;
    for (const slot of this.#slots) {
      const wantedAt = slot.ownedAs && stage === "serving" ? slot.ownedSince + slot.blockedForMs : Infinity;
      slot.isWanted = wantedAt <= now;
      if (!slot.isWanted) this.#unblocksAt = Math.min(this.#unblocksAt, wantedAt);
    }
    return [...this.#reviewRetries(now), ...this.#reconcile(this.#slots)];
  }

  finish(batch: Batch, hasSucceeded: boolean, now: number): Batch[] {
    const { action, claims, rounds } = batch;
    const slots = claims.map(({ slot }) => this.#slots[slot]!);
    if (action === "release") this.#runningReleases--;
    if (hasSucceeded) {
      for (const slot of slots) slot.phase = action === "acquire" ? "served" : "idle";
    }
    rounds.finish(hasSucceeded);
    const failed = [...(this.#retries.get(rounds)?.slots ?? []), ...(hasSucceeded ? [] : slots)];
    this.#narrow(rounds, { action, slots: failed, dueAt: now + chooseDelayMs(batch) });
    if (!rounds.isRunning) this.#mergePaused(rounds);
    return this.#reconcile(slots);
  }

  /** Decides about a request that needs at least `version`. After "run", the caller must call `endJob`. */
  admit(key: Key, version?: Version): Admission {
    const topology = this.#topology;
    if (!topology) return { kind: "hold", reason: "no-topology" };
    if (this.lacks(version)) return { kind: "hold", reason: "old-version" };
    const slot = this.#slots[topology.slotOf(key)]!;
    if (slot.phase === "served" && isWantedAsHeld(slot)) {
      slot.jobs++;
      return { kind: "run", claim: toClaim(slot) };
    }
    const owner = topology.owner(slot.index);
    const isOwn = this.#address.equals(owner);
    if (isOwn && this.#stage !== "quitting") {
      return { kind: "hold", reason: slot.ownedAs ? "changing-hands" : "no-ownership" };
    }
    return { kind: "refuse", slot: slot.index, owner: isOwn ? undefined : owner, version: topology.version };
  }

  endJob(index: number): Batch[] {
    const slot = this.#slots[index]!;
    slot.jobs--;
    return isWantedAsHeld(slot) ? [] : this.#reconcile([slot]);
  }

  #adopt(topology: Topology, now: number): void {
    this.#topology = topology;
    for (const slot of this.#slots) {
      const ownedAs = this.#address.equals(topology.owner(slot.index)) ? topology.ownership(slot.index) : 0;
      if (ownedAs !== slot.ownedAs) slot.ownedSince = now;
      slot.ownedAs = ownedAs;
      slot.blockedForMs = 0;
      slot.isAwaited = false;
    }
    for (const { host, port, ranges, timeout_ms } of topology.document.releasing ?? []) {
      const namesThisWorker = this.#address.equals(new Address(host, port));
      for (const [first, last] of ranges) {
        for (const slot of this.#slots.slice(first, last + 1)) {
          slot.blockedForMs = Math.max(slot.blockedForMs, timeout_ms);
          slot.isAwaited ||= namesThisWorker;
        }
      }
    }
  }

  /** Slots that pause at the same time share their next round, so that many batches do not multiply the calls. */
  #mergePaused(rounds: Rounds): void {
    for (const [other, { action, slots, dueAt }] of this.#retries) {
      const own = this.#retries.get(rounds);
      if (other === rounds || other.isRunning || action !== own?.action) continue;
      this.#retries.delete(other);
      rounds.absorb(other);
      this.#retries.set(rounds, { action, slots: [...own.slots, ...slots], dueAt: Math.min(own.dueAt, dueAt) });
    }
  }

  #reviewRetries(now: number): Batch[] {
    const due: Batch[] = [];
    for (const [rounds, retry] of this.#retries) {
      const slots = this.#narrow(rounds, retry);
      if (slots.length === 0 || retry.dueAt > now) continue;
      this.#retries.delete(rounds);
      for (const part of rounds.cut(slots.map(({ index }) => index))) {
        due.push(
          this.#start({ action: retry.action, claims: part.map((slot) => toClaim(this.#slots[slot]!)), rounds }),
        );
      }
    }
    return due;
  }

  /** Keeps and returns the failed slots that are worth a retry. The others become idle. */
  #narrow(rounds: Rounds, retry: Retry): Slot[] {
    const slots: Slot[] = [];
    for (const slot of retry.slots) {
      if (this.#isWorthRetry(retry.action, rounds.failures, slot)) slots.push(slot);
      else slot.phase = "idle";
    }
    if (retry.action === "release") this.#abandonedReleases += retry.slots.length - slots.length;
    if (slots.length > 0) this.#retries.set(rounds, { ...retry, slots });
    else this.#retries.delete(rounds);
    return slots;
  }

  #isWorthRetry(action: Batch["action"], failures: number, slot: Slot): boolean {
    if (action === "acquire") return isWantedAsHeld(slot);
    return failures < RELEASE_ATTEMPTS_MIN || (slot.isAwaited && this.#stage !== "quitting");
  }

  #reconcile(slots: readonly Slot[]): Batch[] {
    const claims = { release: [] as Claim[], acquire: [] as Claim[] };
    for (const slot of slots) {
      if (slot.phase === "served" && !isWantedAsHeld(slot) && slot.jobs === 0) {
        slot.phase = "releasing";
        claims.release.push(toClaim(slot));
      } else if (slot.phase === "idle" && slot.isWanted) {
        slot.phase = "acquiring";
        slot.heldAs = slot.ownedAs;
        claims.acquire.push(toClaim(slot));
      }
    }
    return (["release", "acquire"] as const)
      .filter((action) => claims[action].length > 0)
      .map((action) => this.#start({ action, claims: claims[action], rounds: new Rounds() }));
  }

  #start(batch: Batch): Batch {
    if (batch.action === "release") this.#runningReleases++;
    return batch;
  }
}

function chooseDelayMs({ action, rounds }: Batch): number {
  if (rounds.isRunning) return Number.POSITIVE_INFINITY;
  if (rounds.failures === 0) return PROGRESS_RETRY_MS;
  return action === "acquire" ? Math.min(ACQUIRE_RETRY_MIN_MS * 2 ** (rounds.failures - 1), RETRY_MS) : RETRY_MS;
}

function isWantedAsHeld(slot: Slot): boolean {
  return slot.isWanted && slot.ownedAs === slot.heldAs;
}

function toClaim(slot: Slot): Claim {
  return { slot: slot.index, ownership: slot.heldAs };
}
