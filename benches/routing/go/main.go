// Routing compares the time to find the owner of a key among 100 nodes. Run it with `make -C clients/go bench`.
//
// The peer is the ring of groupcache, with its default of 50 points per node, and with its own hash and a faster one.
// Debian has no library for jump hashing, so this file has that algorithm, which is among the fastest known.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"text/tabwriter"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/golang/groupcache/consistenthash"

	"slotkeeper"
)

const (
	nodeCount  = 100
	keyCount   = 4096
	ringPoints = 50
	rounds     = 200
)

func main() {
	nodes := make([]string, nodeCount)
	for i := range nodes {
		nodes[i] = fmt.Sprintf("10.0.0.%d:9000", i+1)
	}
	cache := loadCache()
	crcRing := consistenthash.New(ringPoints, nil)
	crcRing.Add(nodes...)
	xxRing := consistenthash.New(ringPoints, func(key []byte) uint32 { return uint32(xxhash.Sum64(key)) })
	xxRing.Add(nodes...)
	routers := []func(key string) string{
		func(key string) string { owner, _ := cache.Route(key); return owner },
		crcRing.Get,
		xxRing.Get,
		func(key string) string { return nodes[jump(xxhash.Sum64String(key))] },
	}

	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(table, "key bytes\tslotkeeper, ns\tgroupcache, ns\twith xxhash, ns\tratio\tjump with xxhash, ns\tratio\t")
	for _, lengths := range [][2]int{{6, 12}, {12, 30}, {36, 36}, {50, 100}, {200, 250}, {1000, 1000}} {
		ns := measure(routers, makeKeys(lengths[0], lengths[1]))
		fmt.Fprintf(table, "%d to %d\t%.1f\t%.1f\t%.1f\t%.1f\t%.1f\t%.1f\t\n",
			lengths[0], lengths[1], ns[0], ns[1], ns[2], min(ns[1], ns[2])/ns[0], ns[3], ns[3]/ns[0])
	}
	table.Flush()
}

// measure returns the nanoseconds per key in each router's best round. They take turns, so other load hits all alike.
func measure(routers []func(string) string, keys []string) []float64 {
	best := make([]float64, len(routers))
	for i := range best {
		best[i] = math.Inf(1)
	}
	for range rounds {
		for i, route := range routers {
			start := time.Now()
			for _, key := range keys {
				if route(key) == "" {
					log.Fatalf("router %d has no owner for %q", i, key)
				}
			}
			best[i] = min(best[i], float64(time.Since(start))/float64(len(keys)))
		}
	}
	return best
}

func makeKeys(shortest, longest int) []string {
	const letters = "abcdefghijklmnopqrstuvwxyz0123456789:-"
	random := rand.New(rand.NewPCG(1, 2))
	keys := make([]string, keyCount)
	for i := range keys {
		key := make([]byte, shortest+random.IntN(longest-shortest+1))
		for j := range key {
			key[j] = letters[random.IntN(len(letters))]
		}
		keys[i] = string(key)
	}
	return keys
}

// jump is the jump consistent hash of Lamping and Veach.
func jump(hash uint64) (bucket int64) {
	for next := int64(0); next < nodeCount; {
		bucket, hash = next, hash*2862933555777941757+1
		next = int64(float64(bucket+1) * (1 << 31 / float64(hash>>33+1)))
	}
	return bucket
}

// loadCache returns a closed cache, which goes on routing by its last topology.
func loadCache() *slotkeeper.Cache {
	type object = map[string]any
	shards := make([]object, nodeCount)
	for i := range shards {
		host := fmt.Sprintf("10.0.0.%d", i+1)
		shards[i] = object{
			"id": host, "weight": 1, "state": "active", "replicas": []object{},
			"primary": object{"id": host, "host": host, "port": 9000},
			"ranges":  [][2]int{{i * slotkeeper.Slots / nodeCount, (i+1)*slotkeeper.Slots/nodeCount - 1}},
		}
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("after") {
			w.WriteHeader(http.StatusNoContent)
			return
		}
		json.NewEncoder(w).Encode(object{
			"kind": "full", "cluster_id": "c", "generation": 1, "epoch": 1, "slots": slotkeeper.Slots,
			"key_hash": "crc16-xmodem", "hash_tag": "{}", "shards": shards, "unassigned": []any{}, "moving": []any{},
		})
	}))
	defer server.Close()
	cache, err := slotkeeper.NewCache(slotkeeper.Config{Endpoints: []string{server.URL}})
	if err != nil {
		log.Fatal(err)
	}
	defer cache.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if _, err := cache.Ready(ctx); err != nil {
		log.Fatal(err)
	}
	return cache
}
