import type { IncomingHttpHeaders, IncomingMessage, ServerResponse } from "node:http";
import { Address } from "./address.js";
import type { TopologyCache } from "./cache.js";
import { Condition, TIMER_MAX_MS } from "./condition.js";
import { describe, HoldTimeoutError, NotOwnerError, SlotkeeperError } from "./errors.js";
import type { Follower } from "./follower.js";
import { type Batch, type Claim, HandOver, type HoldReason, type Stage } from "./hand-over.js";
import type { Key } from "./key-slot.js";
import type { Log } from "./logger.js";
import { fail, reply } from "./reply.js";
import { Version } from "./version.js";

/** This outlasts the default release timeout of a cluster, and leaves time for the acquisition. */
export const HOLD_MS = 40_000;
/** In three long polls, the cache can leave a hung member. */
const CURRENT_MS = 9000;
const PROBE_DELAY_MS = 50;
const SUCCESSOR_WAIT_MS = 20_000;
/** How long a worker whose time to stop is over still waits for its jobs and releases. */
const QUIT_MS = 15_000;
/** With this limit, a report stays below 256 KiB even if every other slot is working. */
const ERROR_MAX_LENGTH = 1000;

const HOLD_REASONS: Record<HoldReason, string> = {
  "no-topology": "it has no topology",
  "old-version": "its topology is older than the request's",
  "no-ownership": "the topology has no ownership numbers; a worker needs a cluster with the driver none",
  "changing-hands": "the slot is still being released or acquired",
};

/** Maps slots, in ascending order, to their ownership numbers. */
export type Slots = ReadonlyMap<number, number>;

/** Each callback can return a promise. Calls of `acquire` and `release` can overlap, but never for the same slot. */
export interface WorkerOptions {
  /** This worker's `HOST:PORT`, as you add it to the cluster. */
  address: string;
  /** Loads the state of slots. If it throws, it is called again with parts of them, while the worker owns them. */
  acquire?: ((slots: Slots) => unknown) | undefined;
  /**
   * Saves the state of slots, whose work has ended. If it throws, it is called again with parts of them. A slot that
   * keeps failing is tried at least ten times.
   */
  release?: ((slots: Slots) => unknown) | undefined;
  /** Runs in each probe. Throw or return `false` to fail the probe. An error's message goes into the response. */
  checkHealth?: (() => unknown) | undefined;
}

export interface GuardOptions {
  /** The version with which another worker has forwarded the request. The guard waits for it first. */
  version?: Version | undefined;
  /** How long to wait for the slot, by default 40 s. The work itself has no limit. */
  timeoutMs?: number | undefined;
  /** Ends the wait for the slot. */
  signal?: AbortSignal | undefined;
}

/** A process that owns slots, and hands them over: it stops working on a slot before the next owner starts. */
export class Worker {
  readonly address: Address;
  /** @internal */
  readonly log: Log;
  readonly #follower: Follower;
  readonly #options: WorkerOptions;
  readonly #slots: HandOver;
  readonly #changed = new Condition();
  #stage: Stage = "starting";
  #timer: NodeJS.Timeout | undefined;
  #stopped: Promise<boolean> | undefined;
  #releaseError: unknown;

  /** Starts to acquire slots in the background. Throws a `TypeError` if the address is invalid. */
  constructor(cache: TopologyCache, options: WorkerOptions) {
    this.address = Address.parse(options.address);
    this.log = cache.follower.log;
    this.#follower = cache.follower;
    this.#options = options;
    this.#slots = new HandOver(this.address);
    this.#follower.subscribe(() => this.#update());
    this.#update();
    // A lagging member could show a slot that the previous process at this address has released.
    void this.#follower.catchUp().then(() => {
      if (this.#stage === "starting") this.#stage = "serving";
      this.#update();
    });
  }

  /**
   * Waits until the key's slot is served, runs `work`, and delays the slot's release until its promise has settled.
   * A guard is no lock: several can have the same slot. Pass the claim down instead of nesting guards for one key.
   *
   * Rejects with a `NotOwnerError` or a `HoldTimeoutError` if the work cannot start.
   */
  async guard<T>(key: Key, work: (claim: Claim) => T | PromiseLike<T>, options: GuardOptions = {}): Promise<T> {
    const { version, timeoutMs = HOLD_MS, signal } = options;
    let reason: HoldReason = "no-topology";
    const begin = (): Claim | undefined => {
      const admission = this.#slots.admit(key, version);
      switch (admission.kind) {
        case "run":
          return admission.claim;
        case "refuse":
          throw new NotOwnerError(admission.slot, admission.owner, admission.version);
        case "hold":
          reason = admission.reason;
          return undefined;
      }
    };
    const claim = await this.#changed.until(begin, { timeoutMs, signal });
    if (!claim) throw new HoldTimeoutError(`the worker ${this.address} has not begun in time: ${HOLD_REASONS[reason]}`);
    const { slot } = claim;
    try {
      return await work(claim);
    } finally {
      for (const batch of this.#slots.endJob(slot)) void this.#run(batch);
    }
  }

  /**
   * The request handler for the cluster's probe path.
   *
   * Do not use it as the platform's readiness or liveness probe. It fails on all workers while the controllers are
   * down, although they keep serving.
   */
  readonly handleProbe = (request: IncomingMessage, response: ServerResponse): void => {
    this.#answerProbe(request.headers, response).catch((error) => fail(response, this.log, error));
  };

  /**
   * Hands all slots over. Call it on SIGINT and SIGTERM, outside any guard, and keep serving until it settles.
   *
   * Resolves to whether other workers have taken the slots within the timeout, by default 20 s. If not, it releases
   * them all the same, and gives that and the work in progress up to 15 s more.
   *
   * Rejects with a `SlotkeeperError` if the state of any slot was not saved.
   */
  stop({ timeoutMs = SUCCESSOR_WAIT_MS }: { timeoutMs?: number | undefined } = {}): Promise<boolean> {
    this.#stopped ??= this.#stop(timeoutMs);
    return this.#stopped;
  }

  async #stop(timeoutMs: number): Promise<boolean> {
    const abandonedBefore = this.#slots.abandonedReleases;
    // Even a worker without slots waits for this. A plan may just have given it some.
    let isAnnounced = false;
    void this.#follower.requestProbe(this.address).then(async () => {
      await this.#follower.catchUp();
      isAnnounced = true;
      this.#changed.notify();
    });
    const isRelieved = () => isAnnounced && this.#slots.isRelieved;
    await this.#changed.until(() => isRelieved() || this.#follower.isClosed, { timeoutMs });
    const hasHandedOver = isRelieved();
    this.#stage = "quitting";
    this.#update();
    await this.#changed.until(() => this.#slots.isIdle, { timeoutMs: QUIT_MS });
    const abandoned = this.#slots.abandonedReleases - abandonedBefore;
    const unsaved = this.#slots.working.reduce((sum, [first, last]) => sum + last - first + 1, abandoned);
    if (unsaved > 0) {
      const cause = this.#releaseError;
      const reason =
        cause === undefined
          ? `work or a callback has not ended within ${QUIT_MS / 1000} s`
          : `the last error of release was: ${describe(cause)}`;
      const message = `the worker ${this.address} has stopped without saving ${unsaved} slots: ${reason}`;
      throw new SlotkeeperError(message, { cause });
    }
    return hasHandedOver;
  }

  #update(): void {
    this.#proceed(this.#slots.update(this.#follower.topology, this.#stage, performance.now()));
  }

  #proceed(batches: readonly Batch[]): void {
    for (const batch of batches) void this.#run(batch);
    clearTimeout(this.#timer);
    const delayMs = Math.min(Math.max(this.#slots.dueAt - performance.now(), 0), TIMER_MAX_MS);
    this.#timer = setTimeout(() => this.#update(), delayMs).unref();
    this.#changed.notify();
  }

  async #run(batch: Batch): Promise<void> {
    const { action, claims, rounds } = batch;
    let hasSucceeded = true;
    try {
      // The application must not run in the middle of a change, or before the constructor has returned.
      await Promise.resolve();
      await this.#options[action]?.(new Map(claims.map(({ slot, ownership }) => [slot, ownership])));
    } catch (error) {
      hasSucceeded = false;
      if (action === "release") this.#releaseError = error ?? describe(error);
      const slots = `${claims.length} slots from slot ${claims[0]?.slot} on`;
      this.log.error(`the callback ${action} has failed for ${slots}, in attempt ${rounds.failures + 1}`, error);
    }
    this.#proceed(this.#slots.finish(batch, hasSucceeded, performance.now()));
  }

  async #answerProbe(headers: IncomingHttpHeaders, response: ServerResponse): Promise<void> {
    const mismatch = this.#findMismatch(headers);
    if (mismatch) return reply(response, 503, mismatch);

    // A short delay can spare the controller another probe.
    const version = Version.parse(headers["slotkeeper-version"]);
    const isSettled = () => !this.#slots.lacks(version) && !this.#slots.isReleasing;
    await this.#changed.until(isSettled, { timeoutMs: PROBE_DELAY_MS });
    // The probe shows that a controller runs. After its outage, the polls can back off until the slots are lost.
    if (this.#slots.lacks(version) || this.#follower.pollAgeMs >= CURRENT_MS) this.#follower.pollNow();

    const ownProblem = this.#findProblem() ? undefined : await this.#checkHealth();
    // The first topology may have arrived meanwhile.
    const lateMismatch = this.#findMismatch(headers);
    if (lateMismatch) return reply(response, 503, lateMismatch);
    const problem = this.#findProblem() ?? ownProblem;
    const report = {
      version: this.#slots.topology?.version.toString() ?? null,
      working: this.#slots.working,
      stopping: this.#stopped !== undefined,
      error: problem && Buffer.from(problem.slice(0, ERROR_MAX_LENGTH)).toString(), // Mends a split surrogate pair.
    };
    reply(response, problem ? 503 : 200, JSON.stringify(report), "application/vnd.slotkeeper.worker+json");
  }

  #findMismatch({ "slotkeeper-node": node, "slotkeeper-cluster": cluster }: IncomingHttpHeaders): string | undefined {
    if (node !== undefined && node !== `${this.address}`) return `the address of this worker is ${this.address}`;
    const own = this.#slots.topology?.clusterId;
    if (own && cluster !== undefined && cluster !== own) {
      return `this worker belongs to another cluster, whose ID is ${own}`;
    }
    return undefined;
  }

  #findProblem(): string | undefined {
    if (this.#stopped) return "the worker is stopping";
    if (this.#follower.pollAgeMs >= CURRENT_MS) {
      const reason = this.#follower.error?.message ?? "no up-to-date controller has responded";
      return `the worker has no current topology: ${reason}`;
    }
    return this.#slots.topology?.ownership(0) ? undefined : HOLD_REASONS["no-ownership"];
  }

  async #checkHealth(): Promise<string | undefined> {
    const fallback = "the application's health check has failed";
    try {
      return (await this.#options.checkHealth?.()) === false ? fallback : undefined;
    } catch (error) {
      return describe(error) || fallback;
    }
  }
}
