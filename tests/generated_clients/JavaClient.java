// Adds a fourth shard with the Java client from openapi-generator. Arguments: URL TOKEN CLUSTER.

import java.util.List;
import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

public class JavaClient {
    static void expect(Object actual, Object expected) {
        if (!expected.equals(actual)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }

    static TopologyBody readTopology(TopologyApi api, String cluster) throws ApiException {
        return api.topology(cluster, null, null, null, null, null, "linearizable", null, null).getTopologyBody();
    }

    static int countSlots(TopologyShardBody shard) {
        return shard.getRanges().stream().mapToInt(range -> range.get(1) - range.get(0) + 1).sum();
    }

    public static void main(String[] arguments) throws ApiException {
        var client = new ApiClient().setBasePath(arguments[0]).setReadTimeout(60_000);
        client.setBearerToken(arguments[1]);
        var cluster = arguments[2];
        var plans = new PlansApi(client);
        var rollouts = new RolloutsApi(client);
        var topologies = new TopologyApi(client);

        expect(new ClustersApi(client).showCluster(cluster, null).getDriver(), Driver.DRIVER_CACHE);
        var before = readTopology(topologies, cluster);
        var node = new NodeAdd().name("new-1").address("10.0.0.4:6379");
        var plan = new NodesApi(client).addNode(cluster, node, null, null, null).getPlan();

        var action = plans.showPlan(cluster, plan.getId(), null, null).getActions().get(0);
        expect(List.of(action.getKind(), action.getTo()), List.of(ActionView.KindEnum.MOVE_SLOTS, "new-1"));
        var approval = new ApprovalRequest().digest(plan.getDigest()).acks(plan.getRequiredAcks());
        new ReviewApi(client).approvePlan(cluster, plan.getId(), approval, null, null);
        rollouts.startRollout(cluster, plan.getId(), null, null, null, null);
        var state = "running";
        while (state.equals("running")) {
            state = plans.showOutcome(cluster, plan.getId(), "30s", null).getState().getValue();
        }
        expect(state, "done");
        var rollout = rollouts.showRollout(cluster, plan.getId(), null, null, null, null);
        expect(rollout.getState(), RolloutView.StateEnum.DONE);
        var actions = plans.listActions(cluster, plan.getId(), null, null, null, null).getItems();
        expect(actions.get(0).getState(), ActionStatus.ACTION_STATUS_DONE);

        var after = before.getGeneration() + "." + before.getEpoch();
        var delta = topologies.topology(cluster, after, true, "30s", null, null, null, null, null).getTopologyDelta();
        expect(delta.getShards().stream().anyMatch(shard -> shard.getId().equals("new-1")), true);
        var counts = readTopology(topologies, cluster).getShards().stream().map(JavaClient::countSlots).toList();
        expect(counts, List.of(4096, 4096, 4096, 4096));
    }
}
