// Times the route of a key among 100 nodes, against the consistent-hashing packages of npm with their default settings.
//
// Run `make -C clients/typescript bench`. The contenders take turns, and the fastest round of each counts, so that
// other load on the machine matters less. There are more keys than `hashring` caches. The package
// `consistent-hashing` is left out, because it takes milliseconds per route.

import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import ConsistentHash from "consistent-hash";
import HashRing from "hashring";
import ketama from "ketama";
import { SLOTS, TopologyCache } from "../../../clients/typescript/dist/index.js";

const NODES = 100;
const KEYS = 20_000;
const MEASURE_MS = 3000;
const TARGET_RATIO = 2;

const hex = (index) => createHash("sha256").update(`${index}`).digest("hex");
const WORKLOADS = {
  short: (index) => `user:${index}`,
  uuid: (index) => hex(index).replace(/(.{8})(.{4})(.{4})(.{4})(.{12}).*/, "$1-$2-$3-$4-$5"),
  long: (index) => `https://example.org/assets/${hex(index)}/${hex(-index)}?signature=${hex(index + 0.5)}`,
  "non-ASCII": (index) => `${["пользователь", "ユーザー設定", "größe", "用户🙂"][index % 4]}:${index}`,
  "long non-ASCII": (index) => `${"東京都千代田区の設定/Москва/".repeat(5)}${index}`,
};

const hosts = Array.from({ length: NODES }, (_, index) => `10.0.0.${index + 1}`);
const addresses = hosts.map((host) => `${host}:9000`);

/** Returns a closed cache with a topology, so that the benchmark times the call that an application makes. */
async function loadCache() {
  const boundary = (index) => Math.floor((index * SLOTS) / NODES);
  const shards = hosts.map((host, index) => ({
    id: host,
    weight: 1,
    state: "active",
    primary: { id: host, host, port: 9000 },
    replicas: [],
    ranges: [[boundary(index), boundary(index + 1) - 1]],
  }));
  const header = { kind: "full", cluster_id: "bench", generation: 1, epoch: 1 };
  const hashing = { slots: SLOTS, key_hash: "crc16-xmodem", hash_tag: "{}" };
  const body = JSON.stringify({ ...header, ...hashing, shards, unassigned: [], moving: [] });
  const server = createServer((_, response) => response.end(body)).listen(0, "127.0.0.1");
  await once(server, "listening");
  const cache = new TopologyCache({ endpoints: `127.0.0.1:${server.address().port}` });
  await cache.ready();
  await cache.close();
  server.close();
  return cache;
}

/** Returns the nanoseconds per route of each contender. */
async function measure(workload) {
  // Keys from the network are flat strings, unlike the results of a concatenation.
  const keys = Array.from({ length: KEYS }, (_, index) => Buffer.from(WORKLOADS[workload](index)).toString());
  const cache = await loadCache();
  const pjwRing = addresses.reduce((ring, address) => ring.add(address), new ConsistentHash());
  const hashRing = new HashRing(addresses);
  const ketamaRing = new ketama.HashRing(addresses);
  const contenders = Object.entries({
    slotkeeper: (key) => cache.route(key),
    "consistent-hash": (key) => pjwRing.get(key),
    hashring: (key) => hashRing.get(key),
    ketama: (key) => ketamaRing.getNode(key),
  });
  const owners = new Array(KEYS);
  const best = {};
  for (const end = performance.now() + MEASURE_MS; performance.now() < end;) {
    for (const [name, route] of contenders) {
      // A fast contender gets several rounds in its turn, because the first one finds cold processor caches.
      for (const turnEnd = performance.now() + 50; performance.now() < turnEnd;) {
        const start = performance.now();
        for (let index = 0; index < KEYS; index++) owners[index] = route(keys[index]);
        best[name] = Math.min(best[name] ?? Infinity, ((performance.now() - start) * 1e6) / KEYS);
      }
      if (new Set(owners).size < NODES / 2) throw new Error(`${name} does not spread the ${workload} keys`);
    }
  }
  return best;
}

const [, script, workload] = process.argv;
if (workload) {
  console.log(JSON.stringify(await measure(workload)));
} else {
  console.log(`Nanoseconds per route among ${NODES} nodes, with Node ${process.versions.node}`);
  for (const [name, makeKey] of Object.entries(WORKLOADS)) {
    // Each kind of key gets a process, so that the order does not decide what the compiler optimizes for.
    const { slotkeeper, ...peers } = JSON.parse(execFileSync(process.execPath, [script, name]));
    const ratio = Math.min(...Object.values(peers)) / slotkeeper;
    const times = Object.entries({ slotkeeper, ...peers }).map(([contender, ns]) => `${contender} ${ns.toFixed(0)}`);
    const verdict = `${ratio.toFixed(1)} times as fast as the best${ratio < TARGET_RATIO ? ", BELOW THE TARGET" : ""}`;
    console.log(`${name} keys (${Buffer.byteLength(makeKey(KEYS - 1))} bytes): ${verdict}\n  ${times.join(", ")}`);
  }
}
