// Adds a fourth shard with the Go client from openapi-generator. Arguments: URL TOKEN CLUSTER.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"reflect"

	api "openapi"
)

func must[T any](value T, _ *http.Response, err error) T {
	var problem *api.GenericOpenAPIError
	if errors.As(err, &problem) {
		log.Panicf("%v: %s", err, problem.Body())
	} else if err != nil {
		log.Panic(err)
	}
	return value
}

func expect[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		log.Panicf("expected %v, got %v", expected, actual)
	}
}

func main() {
	url, token, cluster := os.Args[1], os.Args[2], os.Args[3]
	config := api.NewConfiguration()
	config.Servers = api.ServerConfigurations{{URL: url}}
	client := api.NewAPIClient(config)
	plans, rollouts := client.PlansAPI, client.RolloutsAPI
	ctx := context.WithValue(context.Background(), api.ContextAccessToken, token)
	topology := client.TopologyAPI.Topology(ctx, cluster)

	expect(must(client.ClustersAPI.ShowCluster(ctx, cluster).Execute()).Driver, api.DRIVER_CACHE)
	before := must(topology.Consistency("linearizable").Execute()).TopologyBody
	node := api.NewNodeAdd()
	node.SetAddress("10.0.0.4:6379")
	node.SetName("new-1")
	plan := must(client.NodesAPI.AddNode(ctx, cluster).NodeAdd(*node).Execute()).GetPlan()

	action := must(plans.ShowPlan(ctx, cluster, plan.Id).Execute()).Actions[0]
	expect([]string{action.Kind, action.GetTo()}, []string{"move_slots", "new-1"})
	approval := api.NewApprovalRequest(plan.Digest)
	approval.SetAcks(plan.RequiredAcks)
	must(client.ReviewAPI.ApprovePlan(ctx, cluster, plan.Id).ApprovalRequest(*approval).Execute())
	// The client sends `null` for the omitted body.
	must(rollouts.StartRollout(ctx, cluster, plan.Id).Execute())
	state := "running"
	for state == "running" {
		state = must(plans.ShowOutcome(ctx, cluster, plan.Id).Wait("30s").Execute()).State
	}
	expect(state, "done")
	expect(must(rollouts.ShowRollout(ctx, cluster, plan.Id).Execute()).State, "done")
	expect(must(plans.ListActions(ctx, cluster, plan.Id).Execute()).Items[0].State, api.ACTION_STATUS_DONE)

	after := fmt.Sprintf("%d.%d", before.Generation, before.Epoch)
	changed := must(topology.After(after).Delta(true).Wait("30s").Execute()).TopologyDelta.Shards
	expect(changed[len(changed)-1].Id, "new-1")
	var counts []int32
	for _, shard := range must(topology.Consistency("linearizable").Execute()).TopologyBody.Shards {
		var count int32
		for _, slots := range shard.Ranges {
			count += slots[1] - slots[0] + 1
		}
		counts = append(counts, count)
	}
	expect(counts, []int32{4096, 4096, 4096, 4096})
}
