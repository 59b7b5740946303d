import { createHash, randomUUID } from "node:crypto";
import { open, readFile, rename, rm } from "node:fs/promises";
import { basename, dirname, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { describe, SlotkeeperError } from "./errors.js";
import type { Log } from "./logger.js";
import { Topology } from "./topology.js";

/** The saved copy of a topology. It is only a fallback, so a failure is logged and never thrown. */
export class TopologyFile {
  readonly path: string;
  readonly #log: Log;
  #newest: Topology | undefined;
  #writes = Promise.resolve();

  constructor(path: string | URL, log: Log) {
    this.path = path instanceof URL ? fileURLToPath(path) : resolve(path);
    this.#log = log;
  }

  async load(): Promise<Topology | undefined> {
    try {
      const bytes = await readFile(this.path);
      const rest = bytes.subarray(bytes.indexOf("\n") + 1);
      if (bytes.toString("utf8", 0, bytes.length - rest.length) !== checksumLine(rest)) {
        throw new SlotkeeperError("the checksum is missing or does not match");
      }
      return new Topology(JSON.parse(`{${rest}`));
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "ENOENT") {
        this.#log.warn(`ignoring the topology file ${this.path}: ${describe(error)}`);
      }
      return undefined;
    }
  }

  /** Writes in the background, and skips a topology that is outdated before its turn. */
  save(topology: Topology): void {
    this.#newest = topology;
    this.#writes = this.#writes
      .then(() => (topology === this.#newest ? this.#write(topology) : undefined))
      .catch((error) => this.#log.warn(`cannot write the topology file ${this.path}: ${describe(error)}`));
  }

  flush(): Promise<void> {
    return this.#writes;
  }

  async #write(topology: Topology): Promise<void> {
    // The checksum line supplies the opening brace.
    const rest = `${JSON.stringify(topology.document).slice(1)}\n`;
    const temporary = join(dirname(this.path), `.${basename(this.path)}.${randomUUID()}`);
    const file = await open(temporary, "wx");
    try {
      await file.writeFile(checksumLine(rest) + rest);
      await file.sync();
      await rename(temporary, this.path);
    } finally {
      await file.close();
      await rm(temporary, { force: true });
    }
  }
}

function checksumLine(rest: string | Uint8Array): string {
  return `{"sha256":"${createHash("sha256").update(rest).digest("hex")}",\n`;
}
