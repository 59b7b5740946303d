import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { TopologyCache } from "slotkeeper";

// Redis puts these keys into the slots 5061 and 12182.
export const LOW = { key: "bar", slot: 5061 };
export const HIGH = { key: "foo", slot: 12182 };

export function readVectors(path) {
  return JSON.parse(readFileSync(new URL(`../../../${path}`, import.meta.url)));
}

/** `table` has rows of `[first, last, port on loopback or null, ownership number]`. */
export function makeDocument(epoch, table = [[0, 16383, 1, 1]], fields = {}) {
  const rangesOf = (port) => table.filter((row) => row[2] === port).map((row) => row.slice(0, 2));
  const shards = [...new Set(table.map((row) => row[2]))].filter(Boolean).map((port) => ({
    id: `s${port}`,
    weight: 1,
    state: "active",
    primary: { id: `n${port}`, host: "127.0.0.1", port },
    replicas: [],
    ranges: rangesOf(port),
  }));
  return {
    kind: "full",
    cluster_id: "c",
    generation: 7,
    epoch,
    slots: 16384,
    key_hash: "crc16-xmodem",
    hash_tag: "{}",
    shards,
    unassigned: rangesOf(null),
    moving: [],
    ownership: table.map(([first, last, , number]) => [first, last, number]),
    ...fields,
  };
}

/** A hook of the test would remove the directory before a later hook has closed the cache that writes to it. */
export function makeDirectory() {
  const path = mkdtempSync(join(tmpdir(), "slotkeeper-"));
  process.once("exit", () => rmSync(path, { recursive: true, force: true }));
  return path;
}

export async function listen(t, handler, server = createServer()) {
  await once(server.on("request", handler).listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return server.address().port;
}

/** A member that serves `member.document`, and ends each long poll at once. */
export async function startMember(t, document) {
  const member = { document, delayMs: 0 };
  const port = await listen(t, async (request, response) => {
    await sleep(member.delayMs);
    const after = new URL(request.url, "http://member").searchParams.get("after");
    const [generation, epoch] = (after ?? "0.0").split(".").map(Number);
    const lead = member.document.generation - generation || member.document.epoch - epoch;
    if (generation > member.document.generation) response.writeHead(503).end('{"detail": "behind"}');
    else if (request.method === "POST" || lead <= 0) response.writeHead(204).end();
    else response.end(JSON.stringify(member.document));
  });
  return Object.assign(member, { url: `http://127.0.0.1:${port}` });
}

export function openCache(t, options) {
  const log = [];
  const write = (message) => log.push(message);
  const cache = new TopologyCache({ logger: { warn: write, error: write }, ...options });
  t.after(() => cache.close());
  return { cache, log };
}

export async function until(condition) {
  const deadline = performance.now() + 30_000;
  while (!(await condition())) {
    if (performance.now() > deadline) throw new Error(`timed out: ${condition}`);
    await sleep(10);
  }
}
