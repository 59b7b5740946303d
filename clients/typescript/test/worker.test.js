import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { request } from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import express from "express";
import { guardOrForward, HoldTimeoutError, pathKey, Version, Worker } from "slotkeeper";
import { HIGH, LOW, listen, makeDocument, openCache, startMember, until } from "./support.js";

const key = ({ url }) => url.slice(1);

/** Starts a worker that owns the low half of the slots. The port `other` has the rest. */
async function startWorker(t, other, createHandler, options = {}) {
  let handler;
  const port = await listen(t, (request, response) => handler(request, response));
  const table = [
    [0, 8191, port, 1],
    [8192, 16383, other, 1],
  ];
  const member = await startMember(t, makeDocument(1, table));
  const { cache, log } = openCache(t, { endpoints: member.url });
  const worker = new Worker(cache, { address: `127.0.0.1:${port}`, ...options });
  handler = createHandler(worker);
  await worker.guard(LOW.key, () => {});
  const giveAllTo = (owner) => {
    member.document = makeDocument(2, [[0, 16383, owner, 2]]);
  };
  return { port, worker, log, giveAllTo };
}

const echoing = (options) => (worker) =>
  guardOrForward(worker, { key, ...options }, (request, response) => {
    const chunks = [];
    request.on("data", (chunk) => chunks.push(chunk)).on("end", () => response.end(`here ${chunks.join("")}`));
  });

/** Sends a chunked body if there is one. */
async function send(port, path, { body, ...options } = {}) {
  const outgoing = request({ host: "127.0.0.1", port, path, method: "POST", ...options });
  if (body !== undefined) outgoing.write(body);
  const [response] = await once(outgoing.end(), "response");
  return response;
}

for (const size of [0, 5, 1 << 20]) {
  test(`the handler gets a body of ${size} bytes after a refused forwarding`, async (t) => {
    const other = await listen(t, async (request, response) => {
      await text(request);
      giveAllTo(port);
      response.writeHead(421, { "Slotkeeper-Version": "7.2" }).end();
    });
    const { port, giveAllTo } = await startWorker(t, other, echoing());
    const body = "x".repeat(size);
    assert.ok((await text(await send(port, `/${HIGH.key}`, { body }))) === `here ${body}`);
  });
}

test("the owner's response streams through, and the client's exit reaches the owner", async (t) => {
  let upstream;
  const other = await listen(t, (_, response) => {
    upstream = response.writeHead(200);
    response.flushHeaders();
  });
  const { port } = await startWorker(t, other, echoing());
  const response = await send(port, `/${HIGH.key}`);
  upstream.write("first");
  assert.equal(`${await once(response, "data")}`, "first");
  response.destroy();
  await once(upstream, "close");
});

test("a response that is cut off does not look complete", async (t) => {
  const other = await listen(t, (_, response) => response.write("half", () => response.destroy()));
  const { port } = await startWorker(t, other, echoing());
  await assert.rejects(text(await send(port, `/${HIGH.key}`)), { code: "ECONNRESET" });
});

test("a chunked body above the limit is refused only if it must be forwarded", async (t) => {
  const { port } = await startWorker(t, await listen(t, assert.fail), echoing());
  const body = "x".repeat((16 << 20) + 1);
  assert.equal((await send(port, `/${HIGH.key}`, { body })).resume().statusCode, 413);
  assert.equal((await text(await send(port, `/${LOW.key}`, { body }))).length, body.length + 5);
});

test("HTTPS checks the owner's address, whatever the client's Host is", async (t) => {
  const subject = "-subj /CN=owner -addext subjectAltName=IP:127.0.0.1";
  const command = `req -x509 -newkey ed25519 -nodes -keyout - ${subject}`;
  const pem = execFileSync("openssl", command.split(" "), { stdio: "pipe" });
  const server = https.createServer({ key: pem, cert: pem });
  const other = await listen(t, ({ headers }, response) => response.end(headers.host), server);
  const { port } = await startWorker(t, other, echoing({ scheme: "https", agent: new https.Agent({ ca: pem }) }));
  assert.equal(await text(await send(port, `/${HIGH.key}`, { headers: { Host: "shop.example" } })), "shop.example");
});

test("Express keeps the mount path and repeated headers, and refuses a parsed body", async (t) => {
  const other = await listen(t, ({ url, headers }, response) => {
    response.setHeader("Set-Cookie", ["a=1", "b=2"]).end(`${url} ${headers["slotkeeper-forwarded"]} ${headers.hop}`);
  });
  const { port } = await startWorker(t, other, (worker) => {
    const router = express.Router().post("/:key", echoing({ key: ({ params }) => params.key })(worker));
    const report = (error, _request, response, _next) => response.status(555).end(error.message);
    return express().use("/api", router).use("/parsed", express.json(), router).use(report);
  });
  const response = await send(port, `/api/${HIGH.key}?q`, { headers: { Connection: "Hop", Hop: "1" } });
  assert.deepEqual(response.headers["set-cookie"], ["a=1", "b=2"]);
  assert.equal(await text(response), `/api/${HIGH.key}?q 7.1 undefined`);
  const parsed = await send(port, `/parsed/${LOW.key}`, {
    body: "{}",
    headers: { "Content-Type": "application/json" },
  });
  assert.equal(parsed.statusCode, 555);
  assert.match(await text(parsed), /body was read/);
});

test("a handler's error is a 500, even if it is the NotOwnerError of another key", async (t) => {
  let calls = 0;
  const { port, log } = await startWorker(t, await listen(t, assert.fail), (worker) =>
    guardOrForward(worker, { key }, () => worker.guard(HIGH.key, assert.fail, { timeoutMs: ++calls })),
  );
  assert.equal((await send(port, `/${LOW.key}`)).resume().statusCode, 500);
  assert.equal(calls, 1);
  assert.match(log.join(), /NotOwnerError: slot 12182 belongs to/);
});

for (const style of ["promise", "callback"]) {
  test(`the release waits for a handler with a ${style}`, async (t) => {
    const released = new Set();
    const release = (slots) => slots.forEach((_, slot) => void released.add(slot));
    let finish;
    const handler = (_, response) => {
      if (style === "callback") finish = () => response.end();
      else return new Promise((resolve) => response.end(() => (finish = resolve)));
    };
    const { port, giveAllTo } = await startWorker(t, 1, (worker) => guardOrForward(worker, { key }, handler), {
      release,
    });
    const response = send(port, `/${LOW.key}`);
    await until(() => finish);
    giveAllTo(1);
    await until(() => released.size > 0);
    assert.equal(released.size, 8191);
    finish();
    await until(() => released.has(LOW.slot));
    assert.equal((await response).resume().statusCode, 200);
  });
}

test("a guard stops waiting at its timeout or signal", async (t) => {
  const { worker } = await startWorker(t, 1, echoing());
  const version = new Version(7, 2);
  await assert.rejects(worker.guard(LOW.key, assert.fail, { version, timeoutMs: 1 }), HoldTimeoutError);
  const signal = AbortSignal.timeout(1);
  await assert.rejects(worker.guard(LOW.key, assert.fail, { version, signal }), { name: "TimeoutError" });
});

test("closing the cache ends the wait for a successor", { timeout: 60_000 }, async (t) => {
  const member = await startMember(t, makeDocument(1));
  const { cache } = openCache(t, { endpoints: member.url });
  const worker = new Worker(cache, { address: "127.0.0.1:1" });
  await worker.guard(LOW.key, () => {});
  const stopped = worker.stop({ timeoutMs: Infinity });
  setTimeout(() => cache.close(), 200);
  assert.equal(await stopped, false);
});

test("the probe reports the application's health check, and a stop before it", async (t) => {
  let check = () => true;
  const { port, worker } = await startWorker(t, 1, (worker) => worker.handleProbe, { checkHealth: () => check() });
  const probe = async () => {
    const response = await send(port, "/", { method: "GET" });
    return { status: response.statusCode, ...JSON.parse(await text(response)) };
  };
  const healthy = { status: 200, version: "7.1", working: [[0, 8191]], stopping: false };
  assert.deepEqual(await probe(), healthy);
  check = () => Promise.reject(new Error("no database"));
  assert.deepEqual(await probe(), { ...healthy, status: 503, error: "no database" });
  check = () => false;
  assert.equal((await probe()).status, 503);
  assert.equal(await worker.stop({ timeoutMs: 10 }), false);
  const stopped = { status: 503, working: [], stopping: true, error: "the worker is stopping" };
  assert.deepEqual(await probe(), { ...healthy, ...stopped });
});

test("a stop that loses state rejects with the number of slots and the last cause", async (t) => {
  let calls = 0;
  const release = () => Promise.reject(new Error(`disk full ${++calls}`));
  const { worker } = await startWorker(t, 1, echoing(), { release });
  // The first of the ten rounds is one call, and each further one has 16.
  const message = /has stopped without saving 8192 slots: .*disk full 145$/;
  await assert.rejects(worker.stop({ timeoutMs: 1 }), { name: "SlotkeeperError", message });
});

test("a stop rejects if work keeps a slot from being saved", async (t) => {
  const { worker } = await startWorker(t, 1, echoing());
  await new Promise((begun) => worker.guard(LOW.key, () => new Promise(() => begun())));
  await assert.rejects(worker.stop({ timeoutMs: 1 }), /without saving 1 slots: work or a callback has not ended/);
});

for (const [version, isSame] of [
  ["7.1", true],
  ["7.2", false],
]) {
  test(`the 503 after refusals in version ${version} ${isSame ? "points" : "does not point"} to the keys`, async (t) => {
    const now = performance.now.bind(performance);
    const other = await listen(t, (_, response) => {
      t.mock.method(performance, "now", () => now() + 40_000);
      response.writeHead(421, { "Slotkeeper-Version": version }).end();
    });
    const { port } = await startWorker(t, other, echoing());
    const response = await send(port, `/${HIGH.key}`);
    assert.equal(response.statusCode, 503);
    assert.equal((await text(response)).includes("the workers may derive different keys from the request"), isSame);
  });
}

test("the key of a path is its percent-decoded second segment", async (t) => {
  const keys = { "/c/a%2Fb+%C3%A9/x?y": "a/b+é", "/c/k?a/b": "k", "/c/%2E": ".", "http://host/c/k": "k" };
  for (const [url, expected] of Object.entries(keys)) assert.equal(pathKey({ url }), expected);
  const { port } = await startWorker(t, 1, echoing({ key: pathKey }));
  for (const path of ["/c", "/c/", "/c?a/b", "/c/%zz", "/c/%FF"]) {
    assert.equal((await send(port, path)).resume().statusCode, 400, path);
  }
});
