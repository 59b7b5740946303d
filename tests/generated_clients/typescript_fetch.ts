// Adds a fourth shard with the typescript-fetch client from openapi-generator. Arguments: URL TOKEN CLUSTER.

import { Configuration, NodesApi, PlansApi, ReviewApi, RolloutsApi, TopologyApi } from "./typescript-fetch";

declare const process: { argv: string[] };

function expect(actual: unknown, expected: unknown) {
  if (JSON.stringify(actual) !== JSON.stringify(expected)) {
    throw new Error(`expected ${JSON.stringify(expected)}, got ${JSON.stringify(actual)}`);
  }
}

async function main([basePath, accessToken, cluster]: string[]) {
  const config = new Configuration({ basePath, accessToken });
  const [plans, rollouts] = [new PlansApi(config), new RolloutsApi(config)];

  const nodeAdd = { name: "new-1", address: "10.0.0.4:6379" };
  const { id: plan, digest, requiredAcks } = (await new NodesApi(config).addNode({ cluster, nodeAdd })).plan!;
  const [action] = (await plans.showPlan({ cluster, plan })).actions;
  expect([action.kind, action.to], ["move_slots", "new-1"]);

  await new ReviewApi(config).approvePlan({ cluster, plan, approvalRequest: { digest, acks: requiredAcks } });
  await rollouts.startRollout({ cluster, plan });
  let state = "running";
  while (state === "running") {
    state = (await plans.showOutcome({ cluster, plan, wait: "30s" })).state;
  }
  expect(state, "done");
  expect((await rollouts.showRollout({ cluster, plan })).state, "done");
  expect((await plans.listActions({ cluster, plan })).items[0].state, "done");

  const topology = await new TopologyApi(config).topology({ cluster, consistency: "linearizable" });
  const shards = topology?.kind === "full" ? topology.shards : [];
  const counts = shards.map((shard) => shard.ranges.reduce((sum, [first, last]) => sum + last - first + 1, 0));
  expect(counts, [4096, 4096, 4096, 4096]);
}

main(process.argv.slice(2));
