"""Adds a fourth shard with the client from openapi-python-client. Arguments: URL TOKEN CLUSTER."""

import sys

from slotkeeper_client import AuthenticatedClient
from slotkeeper_client.api.nodes import add_node, show_node
from slotkeeper_client.api.plans import list_actions, show_outcome, show_plan
from slotkeeper_client.api.review import approve_plan
from slotkeeper_client.api.rollouts import show_rollout, start_rollout
from slotkeeper_client.api.topology import topology
from slotkeeper_client.models import ApprovalRequest, NodeAdd, TopologyBody, TopologyConsistency, TopologyDelta

url, token, cluster = sys.argv[1:]
client = AuthenticatedClient(url, token)
latest = TopologyConsistency.LINEARIZABLE

before = topology.sync(cluster, client=client, consistency=latest)
plan = add_node.sync(cluster, client=client, body=NodeAdd(name="new-1", address="10.0.0.4:6379")).plan

action = show_plan.sync(cluster, plan.id, client=client).actions[0]
assert (action.kind, action.to) == ("move_slots", "new-1"), action
assert start_rollout.sync(cluster, plan.id, client=client).code == "invalid-plan-state"
approve_plan.sync(cluster, plan.id, client=client, body=ApprovalRequest(digest=plan.digest, acks=plan.required_acks))
start_rollout.sync(cluster, plan.id, client=client)
while (outcome := show_outcome.sync(cluster, plan.id, client=client, wait="30s")).state == "running":
    pass
assert outcome.state == "done" and not outcome.needs_person, outcome
assert show_rollout.sync(cluster, plan.id, client=client).state == "done"
assert list_actions.sync(cluster, plan.id, client=client).items[0].state == "done"

after = f"{before.generation}.{before.epoch}"
delta = topology.sync(cluster, client=client, after=after, delta=True, wait="30s")
assert isinstance(delta, TopologyDelta) and "new-1" in [shard.id for shard in delta.shards], delta
assert show_node.sync(cluster, "10.0.0.4:6379", client=client).id == "new-1"
result = topology.sync(cluster, client=client, consistency=latest)
assert isinstance(result, TopologyBody), result
assert [sum(last - first + 1 for first, last in shard.ranges) for shard in result.shards] == [4096] * 4, result
