import assert from "node:assert/strict";
import { test } from "node:test";
import { Address, Topology, Version } from "slotkeeper";
import { HandOver } from "../dist/hand-over.js";
import { HIGH, LOW, makeDocument } from "./support.js";

const [SELF, OTHER] = [1, 2];
const allTo = (port, number, fields) => new Topology(makeDocument(number, [[0, 16383, port, number]], fields));
const releasing = (port, ranges, timeout_ms = 30_000) => ({ host: "127.0.0.1", port, ranges, timeout_ms });
const show = (batches) => batches.map(({ action, claims }) => `${action} ${claims.length} as ${claims[0].ownership}`);
const create = () => new HandOver(new Address("127.0.0.1", SELF));

function createServing() {
  const slots = create();
  assert.deepEqual(slots.finish(slots.update(allTo(SELF, 1), "serving", 0)[0], true, 0), []);
  return slots;
}

/** Fails a batch and its retries, and returns the number of rounds. */
function failRepeatedly(slots, first, stage, limit) {
  let attempts = 0;
  for (let batches = [first], now = 0; batches.length > 0 && attempts < limit; attempts++) {
    for (const batch of batches) slots.finish(batch, false, now);
    now += 1000;
    batches = slots.update(slots.topology, stage, now);
  }
  return attempts;
}

test("a request is held until the worker has caught up and acquired the slot", () => {
  const slots = create();
  assert.deepEqual(slots.admit(LOW.key), { kind: "hold", reason: "no-topology" });
  assert.deepEqual(slots.update(allTo(SELF, 1), "starting", 0), []);
  const batches = slots.update(slots.topology, "serving", 0);
  assert.deepEqual(show(batches), ["acquire 16384 as 1"]);
  assert.deepEqual(slots.working, [[0, 16383]]);
  assert.deepEqual(slots.admit(LOW.key), { kind: "hold", reason: "changing-hands" });
  slots.finish(batches[0], true, 0);
  assert.deepEqual(slots.admit(LOW.key, new Version(7, 2)), { kind: "hold", reason: "old-version" });
  assert.deepEqual(slots.admit(LOW.key, new Version(7, 1)), { kind: "run", claim: { slot: LOW.slot, ownership: 1 } });
});

test("jobs delay the release of their own slot only", () => {
  const slots = createServing();
  slots.admit(LOW.key);
  slots.admit(LOW.key);
  const batches = slots.update(allTo(OTHER, 2), "serving", 0);
  assert.deepEqual(show(batches), ["release 16383 as 1"]);
  assert.equal(slots.admit(LOW.key).owner.port, OTHER);
  slots.finish(batches[0], true, 0);
  assert.deepEqual(slots.working, [[LOW.slot, LOW.slot]]);
  assert.deepEqual(slots.endJob(LOW.slot), []);
  const last = slots.endJob(LOW.slot);
  assert.deepEqual(show(last), ["release 1 as 1"]);
  assert.ok(slots.isReleasing && !slots.isRelieved);
  slots.finish(last[0], true, 0);
  assert.ok(!slots.isReleasing && slots.isRelieved);
});

test("a slot with a new number is released before it is acquired again", () => {
  const slots = createServing();
  const batches = slots.update(allTo(SELF, 3), "serving", 0);
  assert.deepEqual(show(batches), ["release 16384 as 1"]);
  assert.equal(slots.admit(LOW.key).kind, "hold");
  assert.deepEqual(show(slots.finish(batches[0], true, 0)), ["acquire 16384 as 3"]);
});

test("a slot that is lost during its acquisition is released afterwards", () => {
  const slots = create();
  const [batch] = slots.update(allTo(SELF, 1), "serving", 0);
  assert.deepEqual(slots.update(allTo(OTHER, 2), "serving", 0), []);
  assert.deepEqual(show(slots.finish(batch, true, 0)), ["release 16384 as 1"]);
});

test("releasing blocks a slot for its longest timeout, from the slot's arrival on", () => {
  const slots = create();
  const fields = { releasing: [releasing(OTHER, [[0, 99]], 5000), releasing(3, [[0, 199]], 1000)] };
  assert.deepEqual(show(slots.update(allTo(SELF, 1, fields), "serving", 100)), ["acquire 16184 as 1"]);
  assert.deepEqual(slots.update(allTo(SELF, 1, { ...fields, epoch: 2 }), "serving", 1099), []);
  assert.equal(slots.dueAt, 1100);
  assert.deepEqual(show(slots.update(slots.topology, "serving", 1100)), ["acquire 100 as 1"]);
  assert.equal(slots.dueAt, 5100);
  assert.deepEqual(slots.update(allTo(SELF, 3, fields), "serving", 2000), []);
  assert.deepEqual(slots.update(slots.topology, "serving", 5100), []);
  assert.equal(slots.dueAt, 7000);
  assert.deepEqual(show(slots.update(allTo(SELF, 3, { epoch: 4 }), "serving", 5200)), ["acquire 100 as 3"]);
  assert.equal(slots.dueAt, Infinity);
});

test("a failed acquisition is repeated while the slot is wanted", () => {
  const slots = create();
  assert.equal(failRepeatedly(slots, slots.update(allTo(SELF, 1), "serving", 0)[0], "serving", 20), 20);
  const lost = create();
  lost.finish(lost.update(allTo(SELF, 1), "serving", 0)[0], false, 0);
  assert.deepEqual(lost.update(allTo(OTHER, 2), "serving", 1), []);
  assert.ok(lost.isIdle);
});

test("only the slots that fail are held up after an outage, even if they are more than the calls of a round", () => {
  const [slots, topology, outageMs] = [create(), allTo(SELF, 1), 20_000];
  const held = new Set(Array(16384).keys());
  const fails = (slot) => slot % 500 === 0;
  for (let now = 0; now < outageMs + 10_000; now = slots.dueAt) {
    const batches = slots.update(topology, "serving", now);
    assert.ok(batches.length <= 16);
    for (const batch of batches) {
      const hasSucceeded = now >= outageMs && !batch.claims.some(({ slot }) => fails(slot));
      if (hasSucceeded) for (const { slot } of batch.claims) assert.ok(held.delete(slot));
      slots.finish(batch, hasSucceeded, now);
    }
  }
  assert.deepEqual([...held], [...Array(16384).keys()].filter(fails));
});

for (const [named, stage, attempts] of [
  [OTHER, "serving", 10],
  [SELF, "serving", 20],
  [SELF, "quitting", 10],
]) {
  test(`a release is tried ${attempts} of 20 times while ${stage}, if releasing names port ${named}`, () => {
    const slots = createServing();
    const [batch] = slots.update(allTo(OTHER, 2, { releasing: [releasing(named, [[0, 16383]])] }), stage, 0);
    assert.equal(failRepeatedly(slots, batch, stage, 20), attempts);
    assert.equal(slots.isIdle, attempts === 10);
    assert.equal(slots.isRelieved, named === OTHER);
  });
}

test("a quitting worker releases its slots and refuses them without an owner", () => {
  const slots = createServing();
  assert.deepEqual(show(slots.update(slots.topology, "quitting", 0)), ["release 16384 as 1"]);
  const refusal = { kind: "refuse", slot: HIGH.slot, owner: undefined, version: new Version(7, 1) };
  assert.deepEqual(slots.admit(HIGH.key), refusal);
});

test("a topology without ownership numbers gives a worker no slots", () => {
  const slots = create();
  assert.deepEqual(slots.update(allTo(SELF, 1, { ownership: [] }), "serving", 0), []);
  assert.deepEqual(slots.admit(LOW.key), { kind: "hold", reason: "no-ownership" });
});
