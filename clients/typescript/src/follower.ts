import { randomInt } from "node:crypto";
import { createSecureContext } from "node:tls";
import type { Address } from "./address.js";
import type { TopologyCacheOptions } from "./cache.js";
import { Condition } from "./condition.js";
import { isDelta } from "./document.js";
import { Endpoint, RequestError } from "./endpoint.js";
import { describe, SlotkeeperError } from "./errors.js";
import { Log } from "./logger.js";
import { Topology } from "./topology.js";
import { TopologyFile } from "./topology-file.js";

const WAIT_MS = 3000;
const STALE_WAIT_MS = 1000;
/** What a request gets beyond its wait. */
const GRACE_MS = 1500;
const SURVEY_MS = 1000;
const SURVEY_PAUSE_MAX_MS = 16_000;
/** A proxy, or a member that shuts down, may end each long poll at once. */
const POLL_INTERVAL_MIN_MS = 100;
const BACKOFF_MAX_MS = 10_000;
/** A proxy's `Retry-After` must not freeze the topology for hours. */
const RETRY_AFTER_MAX_MS = 60_000;
const RESHUFFLE_MS = 600_000;

interface Poll {
  waitMs: number;
  /** Whether a member that is out of date must refuse. Only such a poll confirms the topology. */
  isFresh: boolean;
}

/** Follows the topology of a controller group, as docs/reference/client-protocol.md specifies. */
export class Follower {
  readonly log: Log;
  /** Notified after each successful response, and on closing. */
  readonly changed = new Condition();
  topology: Topology | undefined;
  error: SlotkeeperError | undefined;
  isClosed = false;

  /** The first one is in use. */
  readonly #endpoints: Endpoint[];
  readonly #path: string;
  readonly #file: TopologyFile | undefined;
  readonly #listeners: (() => void)[] = [];
  readonly #confirming = new Set<Endpoint>();
  /** The last warning about each endpoint in the present outage. */
  readonly #warnings = new Map<Endpoint, string>();
  #saved: Promise<Topology | undefined> | undefined;
  #survey: Promise<Topology> | undefined;
  #confirmedAt = Number.NEGATIVE_INFINITY;
  #reshuffleAt = 0;

  constructor({ endpoints, cluster = "default", token, tls, file, logger = console }: TopologyCacheOptions) {
    const urls = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
    if (!urls?.length) throw new TypeError("invalid endpoints: expected at least one URL");
    const secureContext = tls && createSecureContext(tls);
    this.log = new Log(logger);
    this.#endpoints = urls.map((url) => new Endpoint(url, token, secureContext));
    this.#path = `/v1/clusters/${encodeURIComponent(cluster)}`;
    this.#file = file ? new TopologyFile(file, this.log) : undefined;
    void this.#follow();
  }

  get pollAgeMs(): number {
    return performance.now() - this.#confirmedAt;
  }

  /** Calls the listener as soon as the topology has changed or the cache is closed, before other code can see that. */
  subscribe(listener: () => void): void {
    this.#listeners.push(listener);
  }

  async close(): Promise<void> {
    this.isClosed = true;
    for (const endpoint of this.#endpoints) endpoint.close();
    this.#announce();
    await this.#file?.flush();
  }

  /** The file may be old, so this is for when the controllers have had their chance. */
  async fallBackToFile(): Promise<void> {
    const saved = await this.#loadFile();
    if (saved && !this.topology) {
      this.log.warn(`no controller has supplied a topology; using version ${saved.version} from ${this.#file?.path}`);
      this.#publish(saved);
    }
  }

  /** Polls all members in the background, even if the long polls are backing off. */
  pollNow(): void {
    for (const endpoint of this.#endpoints) {
      if (this.#confirming.has(endpoint)) continue;
      this.#confirming.add(endpoint);
      this.#poll(endpoint, { waitMs: 0, isFresh: true })
        .catch(() => {}) // The long polls report the errors of the endpoints.
        .finally(() => this.#confirming.delete(endpoint));
    }
  }

  /** Gets every change that was committed before this call, unless no member can confirm that. */
  catchUp(): Promise<void> {
    return this.#askAnyMember(async (endpoint) => {
      const json = await this.#get(endpoint, { consistency: "linearizable" }, WAIT_MS + GRACE_MS);
      await this.#accept(endpoint, new Topology(json), true);
    });
  }

  /** Has the controller probe a worker now, and waits for that. Ignores a failure. */
  requestProbe(worker: Address): Promise<void> {
    const target = `${this.#path}/nodes/${encodeURIComponent(`${worker}`).replaceAll("%3A", ":")}/probe`;
    return this.#askAnyMember((endpoint) => endpoint.request("POST", target, GRACE_MS));
  }

  async #askAnyMember(ask: (endpoint: Endpoint) => Promise<unknown>): Promise<void> {
    for (const endpoint of [...this.#endpoints]) {
      try {
        await ask(endpoint);
        return;
      } catch {
        // The long polls report the errors of the endpoints.
      }
    }
  }

  async #follow(): Promise<void> {
    let failedRounds = 0;
    while (!this.isClosed) {
      // Once every endpoint has failed, a member that has lost its leader is better than none.
      const poll = failedRounds ? { waitMs: STALE_WAIT_MS, isFresh: false } : { waitMs: WAIT_MS, isFresh: true };
      const failure = await this.#pollAnyMember(poll);
      if (!failure || this.isClosed) {
        failedRounds = 0;
        continue;
      }
      await this.fallBackToFile();
      const backoffMs = Math.min(POLL_INTERVAL_MIN_MS * 2 ** ++failedRounds, BACKOFF_MAX_MS);
      const timeoutMs = Math.max(backoffMs * (0.5 + Math.random() / 2), failure.retryAfterMs);
      // A response to `pollNow` shows that the outage is over.
      if (await this.changed.until(() => this.isClosed || !this.error, { timeoutMs })) failedRounds = 0;
    }
  }

  /** Tries each endpoint at most once. Resolves to `undefined` unless all have failed. */
  async #pollAnyMember(poll: Poll): Promise<{ retryAfterMs: number } | undefined> {
    if (performance.now() >= this.#reshuffleAt) this.#shuffle();
    let retryAfterMs = 0;
    for (const endpoint of [...this.#endpoints]) {
      const [before, startedAt] = [this.topology, performance.now()];
      try {
        await this.#poll(endpoint, poll);
        const timeoutMs = startedAt + POLL_INTERVAL_MIN_MS - performance.now();
        if (timeoutMs > 0) await this.changed.until(() => this.isClosed || this.topology !== before, { timeoutMs });
        return undefined;
      } catch (error) {
        if (this.isClosed) return undefined;
        if (error instanceof RequestError) retryAfterMs = Math.max(retryAfterMs, error.retryAfterMs);
        this.#recordFailure(endpoint, error);
        this.#endpoints.push(...this.#endpoints.splice(0, 1));
      }
    }
    return { retryAfterMs: Math.min(retryAfterMs, RETRY_AFTER_MAX_MS) };
  }

  async #poll(endpoint: Endpoint, poll: Poll, delta = true): Promise<void> {
    const base = this.topology;
    const query = {
      ...(poll.isFresh && { max_stale: "10s" }),
      ...(base && { after: `${base.version}`, wait: `${poll.waitMs}ms` }),
      ...(base && delta && { delta: "true" }),
    };
    // The first request is no long poll, but it gets as much time, because the member must encode the topology.
    const json = await this.#get(endpoint, query, poll.waitMs + GRACE_MS);
    let received: Topology;
    try {
      if (!base) received = new Topology(json);
      else received = json === undefined ? base : base.next(json);
    } catch (error) {
      if (delta && isDelta(json)) return this.#poll(endpoint, poll, false);
      throw error;
    }
    await this.#accept(endpoint, received, poll.isFresh);
  }

  #get(endpoint: Endpoint, query: Record<string, string>, timeoutMs: number): Promise<unknown> {
    return endpoint.request("GET", `${this.#path}/topology?${new URLSearchParams(query)}`, timeoutMs);
  }

  /** Takes a member's topology. Requests overlap, so the cache can have a newer one by now. */
  async #accept(endpoint: Endpoint, received: Topology, isFresh: boolean): Promise<void> {
    const receivedAt = performance.now();
    this.topology?.checkSameCluster(received);
    this.#survey ??= this.#findNewest(endpoint, received);
    const surveyed = await this.#survey;
    if (this.isClosed) return;
    const current = this.topology ?? surveyed;
    current.checkSameCluster(received);
    const newest = chooseNewest(current, [surveyed, received]);
    if (newest !== this.topology) {
      this.#publish(newest);
      this.#file?.save(newest);
    }
    if (received.version.generation < newest.version.generation) {
      throw new SlotkeeperError(`the member has version ${received.version}, of a generation before ${newest.version}`);
    }
    if (isFresh) this.#confirmedAt = Math.max(this.#confirmedAt, receivedAt);
    this.error = undefined;
    this.changed.notify();
  }

  /** The first member to respond may belong to an abandoned group, so the others and the file get a say. */
  async #findNewest(responder: Endpoint, first: Topology): Promise<Topology> {
    const query = { after: `${first.version}`, wait: "0ms" };
    const found: Topology[] = [];
    const pending = new Set(this.#endpoints.filter((endpoint) => endpoint !== responder));
    const unanswered = new Set(pending);
    for (const endpoint of pending) {
      this.#get(endpoint, query, SURVEY_MS)
        .then((json) => {
          if (json !== undefined) found.push(new Topology(json));
          unanswered.delete(endpoint);
        })
        .catch(() => {}) // The long polls report the errors of the endpoints.
        .finally(() => {
          pending.delete(endpoint);
          this.changed.notify();
        });
    }
    await this.changed.until(() => pending.size === 0, { timeoutMs: SURVEY_MS });
    for (const endpoint of unanswered) void this.#askAgain(endpoint);
    return chooseNewest(first, [await this.#loadFile(), ...found]);
  }

  /** A member that has not answered may be the only one of a new group. */
  async #askAgain(endpoint: Endpoint): Promise<void> {
    for (let timeoutMs = SURVEY_MS; timeoutMs <= SURVEY_PAUSE_MAX_MS; timeoutMs *= 2) {
      if (await this.changed.until(() => this.isClosed, { timeoutMs })) return;
      try {
        return await this.#poll(endpoint, { waitMs: 0, isFresh: false });
      } catch {
        // The long polls report the errors of the endpoints.
      }
    }
  }

  #loadFile(): Promise<Topology | undefined> | undefined {
    this.#saved ??= this.#file?.load();
    return this.#saved;
  }

  #publish(topology: Topology): void {
    this.topology = topology;
    this.#announce();
  }

  #announce(): void {
    for (const listener of this.#listeners) listener();
    this.changed.notify();
  }

  #recordFailure(endpoint: Endpoint, error: unknown): void {
    if (!this.error) this.#warnings.clear();
    this.error = new SlotkeeperError(`${endpoint.url}: ${describe(error)}`);
    // Numbers aside, because a reason can have an age in it.
    const kind = this.error.message.replace(/(?<!status \d*)\d+/g, "");
    if (this.#warnings.get(endpoint) !== kind) this.log.warn(`a poll has failed, retrying: ${this.error.message}`);
    this.#warnings.set(endpoint, kind);
  }

  #shuffle(): void {
    for (const endpoint of this.#endpoints.splice(0)) {
      this.#endpoints.splice(randomInt(this.#endpoints.length + 1), 0, endpoint);
    }
    this.#reshuffleAt = performance.now() + RESHUFFLE_MS * (0.5 + Math.random());
  }
}

function chooseNewest(first: Topology, others: readonly (Topology | undefined)[]): Topology {
  let newest = first;
  for (const other of others) {
    if (other?.clusterId === first.clusterId && other.version.isNewerThan(newest.version)) newest = other;
  }
  return newest;
}
