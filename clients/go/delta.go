package slotkeeper

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
)

var errInvalidDelta = errors.New("invalid delta")

// parseResponse returns the topology that a member has sent, in full or as a delta to base. If there is a base, the
// result is a later version of the same cluster.
func parseResponse(base *Topology, body []byte) (*Topology, error) {
	var header struct {
		Kind string `json:"kind"`
	}
	if base != nil && json.Unmarshal(body, &header) == nil && header.Kind == "delta" {
		t, err := applyDelta(base, body)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", errInvalidDelta, err)
		}
		return t, nil
	}
	t, err := ParseTopology(body)
	if err != nil || base == nil {
		return t, err
	}
	if err := checkSameCluster(base, t); err != nil {
		return nil, err
	}
	if base.has(t.Version()) {
		return nil, fmt.Errorf("version %s is not newer than %s", t.Version(), base.Version())
	}
	return t, nil
}

func checkSameCluster(cached, t *Topology) error {
	if cached.ClusterID() != t.ClusterID() {
		return fmt.Errorf("the cluster ID has changed from %s to %s; restart to switch", cached.ClusterID(), t.ClusterID())
	}
	return nil
}

func applyDelta(base *Topology, body []byte) (*Topology, error) {
	d, err := decode[delta](body)
	if err != nil {
		return nil, err
	}
	if d.ClusterID != base.ClusterID() || (Version{d.Generation, d.From}) != base.Version() || d.To <= d.From {
		return nil, fmt.Errorf("it does not follow version %s of cluster %s", base.Version(), base.ClusterID())
	}
	doc := base.doc
	doc.Epoch, doc.Moving, doc.Releasing = d.To, d.Moving, d.Releasing
	if doc.Shards, doc.Unassigned, err = d.reassign(base); err != nil {
		return nil, err
	}
	if doc.Ownership, err = d.renumber(base); err != nil {
		return nil, err
	}
	return newTopology(doc)
}

// reassign returns the shards and the unassigned slots after the delta.
func (d *delta) reassign(base *Topology) ([]shard, []slotRange, error) {
	byID := make(map[string]*shard, len(base.doc.Shards))
	for _, s := range base.doc.Shards {
		byID[s.ID] = &shard{s.shardNodes, []slotRange{}}
	}
	for _, nodes := range d.Shards {
		byID[nodes.ID] = &shard{nodes, []slotRange{}}
	}

	nobody := &shard{Ranges: []slotRange{}}
	owners := make([]*shard, Slots)
	for slot, index := range base.table {
		owners[slot] = cmp.Or(byID[base.owners[index].shard], nobody)
	}
	next := 0
	for _, change := range d.Ranges {
		if !change.Range.valid() || change.Range[0] < next {
			return nil, nil, invalidRange("ranges", change.Range)
		}
		to := nobody
		if change.Shard != nil {
			if to = byID[*change.Shard]; to == nil {
				return nil, nil, fmt.Errorf("it gives slots to the unknown shard %q", *change.Shard)
			}
		}
		for next = change.Range[0]; next <= change.Range[1]; next++ {
			owners[next] = to
		}
	}
	for slot, s := range owners {
		s.Ranges = appendSlot(s.Ranges, slot)
	}

	// A removed shard that still has slots leaves a gap, which newTopology rejects.
	for _, id := range d.Removed {
		delete(byID, id)
	}
	shards := make([]shard, 0, len(byID))
	for _, s := range byID {
		shards = append(shards, *s)
	}
	slices.SortFunc(shards, func(a, b shard) int { return cmp.Compare(a.ID, b.ID) })
	return shards, nobody.Ranges, nil
}

// renumber returns the ownership numbers after the delta.
func (d *delta) renumber(base *Topology) ([]numberedRange, error) {
	if len(d.Ownership) == 0 {
		return base.doc.Ownership, nil
	}
	if !base.isNumbered() {
		return nil, errors.New("it has ownership numbers, but the topology has none")
	}
	numbers := make([]uint64, Slots)
	for _, r := range slices.Concat(base.doc.Ownership, d.Ownership) {
		if !r.slots().valid() {
			return nil, invalidRange("ownership", r.slots())
		}
		for slot := r[0]; slot <= r[1]; slot++ {
			numbers[slot] = r.number()
		}
	}
	var ranges []numberedRange
	for slot, number := range numbers {
		if n := len(ranges); n > 0 && ranges[n-1].number() == number {
			ranges[n-1][1] = uint64(slot)
		} else {
			ranges = append(ranges, numberedRange{uint64(slot), uint64(slot), number})
		}
	}
	return ranges, nil
}
