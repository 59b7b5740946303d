import type { SecureContextOptions } from "node:tls";
import type { Address } from "./address.js";
import { NoRouteError, SlotkeeperError } from "./errors.js";
import { Follower } from "./follower.js";
import type { Key } from "./key-slot.js";
import type { Logger } from "./logger.js";
import type { Topology } from "./topology.js";
import type { Version } from "./version.js";

const READY_TIMEOUT_MS = 10_000;

export interface TopologyCacheOptions {
  /**
   * The URLs of the members of one controller group, as a list or separated by commas. `HOST:PORT` uses HTTPS, unless
   * the host is loopback and there are no `tls` options.
   */
  endpoints: string | readonly string[];
  /** The cluster's name, by default `default`. */
  cluster?: string | undefined;
  /** A bearer token. The `client` role is enough. */
  token?: string | undefined;
  /** For example `{ ca }`, to trust only a private certificate authority. */
  tls?: SecureContextOptions | undefined;
  /** Where to keep a copy of the topology, for a start while no controller responds. Use one file per cluster. */
  file?: string | URL | undefined;
  /** Gets the warnings and errors of the cache and its workers. The default is `console`. */
  logger?: Logger | undefined;
}

/**
 * The newest topology of one cluster. It follows the controllers, and keeps the process alive, until you close it.
 *
 * Look-ups send no request, so they keep working while all controllers are down. The version never decreases.
 */
export class TopologyCache {
  /** @internal */
  readonly follower: Follower;

  /** Throws a `TypeError` if an option is invalid. */
  constructor(options: TopologyCacheOptions) {
    this.follower = new Follower(options);
  }

  /** The current topology, or `undefined` before the first one. */
  get topology(): Topology | undefined {
    return this.follower.topology;
  }

  /** Why the last poll failed, or `undefined` if it succeeded. */
  get error(): SlotkeeperError | undefined {
    return this.follower.error;
  }

  /** The time since an up-to-date member last confirmed the topology, or `Infinity`. It is normally up to 3 s. */
  get pollAgeMs(): number {
    return this.follower.pollAgeMs;
  }

  /** Returns the owner of a key. Throws a `NoRouteError` if there is no topology yet, or the slot is unassigned. */
  route(key: Key): Address {
    return this.#require().route(key);
  }

  /**
   * Waits for the first topology until the signal aborts, by default for 10 s. Then it uses the topology file, or
   * rejects with a `NoRouteError` that says why the controllers have supplied none.
   */
  async ready({ signal }: { signal?: AbortSignal | undefined } = {}): Promise<Topology> {
    try {
      return await this.waitForChange(undefined, { signal: signal ?? AbortSignal.timeout(READY_TIMEOUT_MS) });
    } catch {
      await this.follower.fallBackToFile();
      return this.#require();
    }
  }

  /** Resolves to a topology that is newer than `after`. Rejects if the signal aborts or the cache is closed first. */
  async waitForChange(
    after: Version | undefined,
    { signal }: { signal?: AbortSignal | undefined } = {},
  ): Promise<Topology> {
    const hasChanged = () => this.topology?.version.isNewerThan(after);
    await this.follower.changed.until(() => hasChanged() || this.follower.isClosed, { signal });
    if (!hasChanged()) throw new SlotkeeperError("cannot wait for a topology: the cache is closed");
    return this.#require();
  }

  /** Stops the updates, and resolves once the topology file is written. Look-ups keep using the last topology. */
  close(): Promise<void> {
    return this.follower.close();
  }

  #require(): Topology {
    const { topology } = this.follower;
    if (topology !== undefined) return topology;
    throw new NoRouteError(`no topology is available: ${this.error?.message ?? "no controller has responded yet"}`);
  }
}
