// The program that clients/conformance/README.md specifies.

import { readFileSync } from "node:fs";
import { createServer, type IncomingMessage, type RequestListener, request, type ServerResponse } from "node:http";
import { buffer, text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { Address, guardOrForward, type Slots, TopologyCache, Worker } from "slotkeeper";

type Counters = Map<string, string[]>;

const { env } = process;
const listen = env.LISTEN ?? "";
const cache = new TopologyCache({
  endpoints: env.SLOTKEEPER_ENDPOINT ?? [],
  cluster: env.SLOTKEEPER_CLUSTER,
  token: env.SLOTKEEPER_TOKEN,
  tls: env.CA_FILE ? { ca: readFileSync(env.CA_FILE) } : undefined,
  file: env.TOPOLOGY_FILE,
});
const states = new Map<number, Counters>();

function parseTarget({ url }: IncomingMessage): { parts: string[]; query: URLSearchParams } {
  const { pathname, searchParams } = new URL(url ?? "/", "http://localhost");
  return { parts: pathname.split("/").slice(1), query: searchParams };
}

/** Uses `node:http`, because `fetch` has timeouts. */
async function callStore(action: string, slots: Slots, fields: object = {}): Promise<string> {
  const ranges: [first: number, last: number, ownership: number][] = [];
  for (const [slot, ownership] of slots) {
    const range = ranges.at(-1);
    if (range?.[1] === slot - 1 && range[2] === ownership) range[1] = slot;
    else ranges.push([slot, slot, ownership]);
  }
  const response = await new Promise<IncomingMessage>((resolve, reject) => {
    const options = { method: "POST", headers: { "Content-Type": "application/json" }, agent: false };
    request(`${env.STORE_URL}/${action}`, options, resolve)
      .on("error", reject)
      .end(JSON.stringify({ worker: listen, ranges, ...fields }));
  });
  const body = await text(response);
  if (response.statusCode !== 200) throw new Error(`the store has replied to ${action} with ${response.statusCode}`);
  return body;
}

async function acquire(slots: Slots): Promise<void> {
  const saved: Record<number, Record<string, string[]>> = JSON.parse(await callStore("acquire", slots)).states;
  for (const slot of slots.keys()) states.set(slot, new Map(Object.entries(saved[slot] ?? {})));
}

async function release(slots: Slots): Promise<void> {
  const used = [...states].filter(([slot, counters]) => slots.has(slot) && counters.size > 0);
  const saved = Object.fromEntries(used.map(([slot, counters]) => [slot, Object.fromEntries(counters)]));
  await callStore("release", slots, { states: saved });
  for (const slot of slots.keys()) states.delete(slot);
}

function status(_: IncomingMessage, response: ServerResponse): void {
  const { topology, error } = cache;
  response.setHeader("Content-Type", "application/json").end(
    JSON.stringify({
      version: topology?.version.toString() ?? null,
      cluster_id: topology?.clusterId ?? null,
      error: error?.message ?? null,
    }),
  );
}

function routes(request: IncomingMessage, response: ServerResponse): void {
  buffer(request).then(
    (body) => {
      const { topology } = cache;
      const keys = body.toString().split("\n");
      if (keys.at(-1) === "") keys.pop();
      response.end(keys.map((key) => `${topology?.owner(topology.slotOf(key)) ?? "-"}\n`).join(""));
    },
    () => response.destroy(),
  );
}

function listWorkerHandlers(worker: Worker): Record<string, RequestListener> {
  const options = { key: (request: IncomingMessage) => parseTarget(request).parts[1] ?? "" };
  return {
    "": worker.handleProbe,
    counters: guardOrForward(worker, options, async (request, response, { slot, key }) => {
      const { parts, query } = parseTarget(request);
      const id = parts[2] ?? "";
      const counters = states.get(slot)!;
      const ids = counters.get(key) ?? [];
      counters.set(key, ids);
      const position = ids.indexOf(id) + 1 || ids.push(id);
      if (query.has("hold_ms")) await sleep(Number(query.get("hold_ms")));
      response.end(`${position}`);
    }),
    echo: guardOrForward(worker, options, async (request, response) => {
      const body = await buffer(request);
      response.writeHead(201, {
        "Content-Length": body.length,
        "Echo-Worker": listen,
        "Echo-Request": `${request.method} ${request.url}`,
        "Echo-Host": request.headers.host ?? "",
        ...(request.headers.test !== undefined && { "Echo-Test": request.headers.test }),
      });
      response.end(body);
    }),
  };
}

const worker = env.STORE_URL ? new Worker(cache, { address: listen, acquire, release }) : undefined;
const handlers = new Map(Object.entries({ status, routes, ...(worker && listWorkerHandlers(worker)) }));
const { host, port } = Address.parse(listen);
const server = createServer((request, response) => {
  const handler = handlers.get(parseTarget(request).parts[0] ?? "");
  if (handler) handler(request, response);
  else response.writeHead(404).end();
}).listen(port, host);

process.once("SIGTERM", async () => {
  if (worker) {
    await worker.stop({ timeoutMs: env.STOP_TIMEOUT_MS ? Number(env.STOP_TIMEOUT_MS) : undefined }).catch((error) => {
      console.error(error);
      process.exitCode = 1;
    });
    await sleep(250);
  }
  // `close` ends only the connections that are idle at that moment.
  setInterval(() => server.closeIdleConnections(), 20);
  await new Promise((closed) => server.close(closed));
  await cache.close();
  // A callback that the stop has given up on would keep the process alive.
  process.exit();
});
