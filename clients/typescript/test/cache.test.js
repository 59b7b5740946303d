import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { inspect } from "node:util";
import { gzipSync } from "node:zlib";
import { NoRouteError, TopologyCache } from "slotkeeper";
import { listen, makeDirectory, makeDocument, openCache, startMember, until } from "./support.js";

const TOKEN = "very-secret";

async function saveFile(t, document) {
  const directory = makeDirectory();
  const file = join(directory, "topology.json");
  const { cache } = openCache(t, { endpoints: (await startMember(t, document)).url, file });
  await cache.ready();
  await cache.close();
  assert.deepEqual(readdirSync(directory), ["topology.json"]);
  return file;
}

test("a wait ends with a change, its signal or the closing of the cache", async (t) => {
  const member = await startMember(t, makeDocument(1));
  const { cache } = openCache(t, { endpoints: member.url });
  assert.throws(() => cache.route("a"), NoRouteError);
  assert.equal(cache.pollAgeMs, Infinity);
  const first = await cache.ready();
  await assert.rejects(cache.waitForChange(first.version, { signal: AbortSignal.timeout(10) }), {
    name: "TimeoutError",
  });
  member.document = makeDocument(2, [[0, 16383, 2, 2]]);
  const second = await cache.waitForChange(first.version);
  assert.ok(cache.pollAgeMs < 9000);
  await Promise.all([assert.rejects(cache.waitForChange(second.version), /closed/), cache.close()]);
  assert.equal(`${cache.route("a")}`, "127.0.0.1:2");
});

test("a token stays out of errors and the log, even if the server quotes it", async (t) => {
  const port = await listen(t, (request, response) => {
    response.writeHead(401).end(JSON.stringify({ detail: `bad ${request.headers.authorization}` }));
  });
  const { cache, log } = openCache(t, { endpoints: `127.0.0.1:${port}`, token: `${TOKEN}\n` });
  await until(() => cache.error);
  const error = await cache.ready({ signal: AbortSignal.abort() }).catch((error) => error);
  assert.match(error.message, /status 401: bad Bearer \[token\]$/);
  assert.equal(log.length, 1);
  assert.ok(!inspect([cache, error, log], { depth: null, showHidden: true }).includes(TOKEN));
  for (const options of [
    { endpoints: `http://user:${TOKEN}@127.0.0.1:${port}` },
    { endpoints: `127.0.0.1:${port}?token=${TOKEN}` },
    { endpoints: `127.0.0.1:${port}`, token: `${TOKEN}\nmore` },
  ]) {
    assert.throws(
      () => new TopologyCache(options),
      (error) => error instanceof TypeError && !inspect(error).includes(TOKEN),
    );
  }
});

test("the cache survives broken responses and a logger that throws", async (t) => {
  const gzip = { "Content-Encoding": "gzip" };
  const replies = [
    (response) => response.writeHead(200, gzip).end("not gzip"),
    (response) => response.writeHead(200, { "Content-Length": 99 }).write("{", () => response.destroy()),
    (response) => response.end("null"),
    (response) => response.writeHead(200, gzip).end(gzipSync(JSON.stringify(makeDocument(1)))),
  ];
  const port = await listen(t, (_, response) => replies.shift()?.(response));
  const logger = { warn: assert.fail, error: assert.fail };
  const { cache } = openCache(t, { endpoints: `127.0.0.1:${port}`, logger });
  assert.equal(`${(await cache.ready()).version}`, "7.1");
  assert.equal(cache.error, undefined);
});

test("a delta that does not apply is followed by a poll for the full topology", async (t) => {
  const port = await listen(t, ({ url }, response) => {
    const full = makeDocument(url.includes("after=") ? 2 : 1);
    response.end(JSON.stringify(url.includes("delta=true") ? { kind: "delta" } : full));
  });
  const { cache } = openCache(t, { endpoints: `127.0.0.1:${port}` });
  assert.equal(`${(await cache.waitForChange((await cache.ready()).version)).version}`, "7.2");
});

test("TLS to a plaintext server is explained", async (t) => {
  const { url } = await startMember(t, makeDocument(1));
  const { cache } = openCache(t, { endpoints: url.replace("http", "https") });
  await until(() => cache.error);
  assert.ok(cache.error.message.endsWith(`unencrypted, write ${url}`), cache.error.message);
});

test("the first topology is never that of an abandoned group", async (t) => {
  const abandoned = await startMember(t, makeDocument(9));
  const current = await startMember(t, makeDocument(1, undefined, { generation: 8 }));
  current.delayMs = 50;
  const caches = Array.from({ length: 8 }, () => openCache(t, { endpoints: [abandoned.url, current.url] }).cache);
  for (const { version } of await Promise.all(caches.map((cache) => cache.ready()))) assert.equal(`${version}`, "8.1");
});

test("after a start from the file, a 204 also makes the cache ask the others", async (t) => {
  const file = await saveFile(t, makeDocument(9));
  let isUp = false;
  const newer = JSON.stringify(makeDocument(1, undefined, { generation: 8 }));
  const abandoned = await listen(t, (_, response) => response.writeHead(isUp ? 204 : 503).end());
  const current = await listen(t, ({ url }, response) =>
    response.writeHead(/wait=0ms/.test(url) ? 200 : 429).end(newer),
  );
  const { cache } = openCache(t, { endpoints: `127.0.0.1:${abandoned}, 127.0.0.1:${current}`, file });
  const { version } = await cache.ready();
  assert.equal(`${version}`, "7.9");
  isUp = true;
  assert.equal(`${(await cache.waitForChange(version, { signal: AbortSignal.timeout(20_000) })).version}`, "8.1");
});

test("the file is used when the wait for a hung member ends", async (t) => {
  const file = await saveFile(t, makeDocument(9));
  const { cache } = openCache(t, { endpoints: `127.0.0.1:${await listen(t, () => {})}`, file });
  assert.equal(`${(await cache.ready({ signal: AbortSignal.timeout(10) })).version}`, "7.9");
});

test("a file that cannot be written is only a warning", async (t) => {
  const { url } = await startMember(t, makeDocument(1));
  const { cache, log } = openCache(t, { endpoints: url, file: join(makeDirectory(), "missing", "file") });
  await cache.ready();
  await cache.close();
  assert.match(log.join(), /cannot write the topology file .*ENOENT/);
});
