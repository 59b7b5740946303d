import assert from "node:assert/strict";
import { isUtf8 } from "node:buffer";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { createSecureContext } from "node:tls";
import { Address, SlotkeeperError, Topology } from "slotkeeper";
import { Endpoint } from "../dist/endpoint.js";
import { keySlot } from "../dist/key-slot.js";
import { TopologyFile } from "../dist/topology-file.js";
import { makeDirectory, makeDocument, readVectors } from "./support.js";

const { base, accepted, rejected, files } = readVectors("clients/conformance/topology.json");

function assertMatches(topology, { version, routes }) {
  assert.equal(`${topology.version}`, version);
  const show = (address) => address?.toString() ?? null;
  const actual = routes.map(([slot]) => [slot, show(topology.owner(slot)), show(topology.previousOwner(slot))]);
  assert.deepEqual(actual, routes);
}

test("keys have the slots that Redis gives them", () => {
  const { vectors } = readVectors("tests/fixtures/keyslot.json");
  assert.ok(vectors.length > 0);
  for (const { key_hex, slot } of vectors) {
    const key = Buffer.from(key_hex, "hex");
    assert.equal(keySlot(key, true), slot, key_hex);
    if (isUtf8(key)) assert.equal(keySlot(key.toString(), true), slot, key_hex);
  }
});

test("text of any length and script has the slot of its UTF-8 bytes", () => {
  const hashBitwise = (bytes) => {
    let crc = 0;
    for (const byte of bytes) {
      crc ^= byte << 8;
      for (let bit = 0; bit < 8; bit++) crc = ((crc << 1) ^ (crc & 0x8000 ? 0x1021 : 0)) & 0xffff;
    }
    return crc % 16384;
  };
  const units = Array.from({ length: 65536 }, (_, unit) => `a${String.fromCharCode(unit)}z`);
  const lengths = [...Array(70).keys(), 1365, 1366, 4096, 4097, 9000];
  const patterns = ["a{b}c", "größe", "東京", "x🙂\u{10ffff}\u{20bb7}", "\udc00\ud800a"];
  const long = patterns.flatMap((pattern) => lengths.map((length) => "".padEnd(length, pattern)));
  for (const key of [...units, ...long]) {
    const bytes = Buffer.from(key);
    assert.equal(keySlot(key, false), hashBitwise(bytes));
    assert.equal(keySlot(bytes, false), hashBitwise(bytes));
  }
  assert.equal(keySlot("東京{größe🙂}x", true), hashBitwise(Buffer.from("größe🙂")));
});

test("a key of another type is refused", () => {
  for (const key of [undefined, 42, ["a"]]) assert.throws(() => keySlot(key, true), /invalid key/);
});

for (const { name, response, expect } of accepted) {
  test(`accepted: ${name}`, () => assertMatches(new Topology(base.response).next(response), expect));
}

for (const { name, response } of rejected) {
  test(`rejected: ${name}`, () => {
    const topology = new Topology(base.response);
    assert.throws(() => topology.next(response), SlotkeeperError);
    assertMatches(topology, base.expect);
  });
}

test("an ownership number that JavaScript would round is rejected", () => {
  assert.throws(() => new Topology(makeDocument(1, [[0, 16383, 1, 2 ** 53]])), /ownership\[0\] is not an integer/);
});

for (const { name, text, version } of files) {
  test(`file: ${name}`, async () => {
    const path = join(makeDirectory(), "topology.json");
    writeFileSync(path, text);
    const warnings = [];
    const topology = await new TopologyFile(path, { warn: (message) => warnings.push(message) }).load();
    assert.equal(topology?.version.toString() ?? null, version);
    assert.equal(warnings.length, version ? 0 : 1);
  });
}

for (const { endpoint, url, url_with_tls_options } of readVectors("clients/conformance/endpoints.json")) {
  test(`endpoint: ${endpoint}`, () => {
    assert.equal(new Endpoint(endpoint).url, url);
    const withTls = () => new Endpoint(endpoint, undefined, createSecureContext()).url;
    if (url_with_tls_options) assert.equal(withTls(), url_with_tls_options);
    else assert.throws(withTls, /requires https/);
  });
}

test("an address gets the controller's spelling", () => {
  assert.equal(`${Address.parse("Worker-1.Example:80")}`, "worker-1.example:80");
  assert.equal(`${Address.parse("[FD00:0:0::01]:80")}`, "[fd00::1]:80");
  for (const text of ["host", "host:0", "host:65536", "::1:80", "[host]:80", "http://host:80"]) {
    assert.throws(() => Address.parse(text), /expected HOST:PORT/);
  }
});
