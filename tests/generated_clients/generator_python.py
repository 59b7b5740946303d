"""Adds a fourth shard with the Python client from openapi-generator. Arguments: URL TOKEN CLUSTER."""

import sys

import openapi_client as api

url, token, cluster = sys.argv[1:]
client = api.ApiClient(api.Configuration(host=url, access_token=token))
plans, rollouts, topologies = api.PlansApi(client), api.RolloutsApi(client), api.TopologyApi(client)

before = topologies.topology(cluster, consistency="linearizable").actual_instance
plan = api.NodesApi(client).add_node(cluster, api.NodeAdd(name="new-1", address="10.0.0.4:6379")).plan

action = plans.show_plan(cluster, plan.id).actions[0]
assert (action.kind, action.to) == ("move_slots", "new-1"), action
api.ReviewApi(client).approve_plan(cluster, plan.id, api.ApprovalRequest(digest=plan.digest, acks=plan.required_acks))
rollouts.start_rollout(cluster, plan.id)
while (outcome := plans.show_outcome(cluster, plan.id, wait="30s")).state == "running":
    pass
assert outcome.state == "done" and not outcome.needs_person, outcome
assert rollouts.show_rollout(cluster, plan.id).state == "done"
assert plans.list_actions(cluster, plan.id).items[0].state == "done"

after = f"{before.generation}.{before.epoch}"
delta = topologies.topology(cluster, after=after, delta=True, wait="30s").actual_instance
assert isinstance(delta, api.TopologyDelta) and "new-1" in [shard.id for shard in delta.shards], delta
result = topologies.topology(cluster, consistency="linearizable").actual_instance
assert [sum(last - first + 1 for first, last in shard.ranges) for shard in result.shards] == [4096] * 4, result
