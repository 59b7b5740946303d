package slotkeeper

import (
	"errors"
	"fmt"
	"slices"
	"sort"
)

// ErrUnassigned reports that a slot has no owner.
var ErrUnassigned = errors.New("slotkeeper: the slot is unassigned")

// A Topology is one version of a cluster's slot table. It never changes, so goroutines can share it.
type Topology struct {
	doc      document
	hashTags bool
	// Each slot has an index into owners, which keeps the table small enough for the processor's cache.
	// The first owner is the zero value, for unassigned slots.
	table  [Slots]uint16
	owners []owner
}

type owner struct {
	shard, address string
}

// ParseTopology reads and checks a full topology in JSON. A program that uses a [Cache] does not need it.
func ParseTopology(data []byte) (*Topology, error) {
	doc, err := decode[document](data)
	if err != nil {
		return nil, invalidTopology(err)
	}
	return newTopology(doc)
}

// ClusterID returns the ID of the cluster. A cluster that is deleted and created again has another one.
func (t *Topology) ClusterID() string { return t.doc.ClusterID }

// Version returns the version of the topology.
func (t *Topology) Version() Version { return Version{t.doc.Generation, t.doc.Epoch} }

// Slot returns the slot of key.
func (t *Topology) Slot(key string) int {
	if t.hashTags {
		key = hashTag(key)
	}
	return int(crc16(key) % Slots)
}

// Owner returns the owner of slot as HOST:PORT, or "" if it has none. It panics unless 0 <= slot < [Slots].
func (t *Topology) Owner(slot int) string { return t.owners[t.table[slot]].address }

// Route returns the owner of key as HOST:PORT, or an error that wraps [ErrUnassigned].
func (t *Topology) Route(key string) (string, error) {
	slot := t.Slot(key)
	if address := t.Owner(slot); address != "" {
		return address, nil
	}
	return "", fmt.Errorf("%w: slot %d in version %s", ErrUnassigned, slot, t.Version())
}

// OwnershipNumber returns the ownership number of slot, or 0 if the cluster has no such numbers.
func (t *Topology) OwnershipNumber(slot int) uint64 {
	ranges := t.doc.Ownership
	if i := sort.Search(len(ranges), func(i int) bool { return ranges[i].slots()[1] >= slot }); i < len(ranges) {
		return ranges[i].number()
	}
	return 0
}

// has reports whether t is version v or a later one. A nil topology has no version.
func (t *Topology) has(v Version) bool {
	return t != nil && t.Version().Compare(v) >= 0
}

func (t *Topology) isNumbered() bool { return len(t.doc.Ownership) > 0 }

func invalidTopology(err error) error {
	return fmt.Errorf("invalid topology: %w", err)
}

func invalidRange(field string, r slotRange) error {
	return fmt.Errorf("%s has the range %v, which is invalid or out of order", field, r)
}

func newTopology(doc document) (*Topology, error) {
	t := &Topology{doc: doc, hashTags: doc.HashTag != "", owners: make([]owner, 1)}
	t.doc.Version = t.Version().String()
	for _, step := range []func() error{t.checkHeader, t.fillTable, t.checkShards, t.checkOwnership, t.checkReleasing} {
		if err := step(); err != nil {
			return nil, invalidTopology(err)
		}
	}
	return t, nil
}

func (t *Topology) checkHeader() error {
	switch doc := &t.doc; {
	case doc.Kind != "full":
		return fmt.Errorf(`kind is %q: expected "full"`, doc.Kind)
	case doc.Slots != Slots:
		return fmt.Errorf("slots is %d: expected %d", doc.Slots, Slots)
	case doc.KeyHash != "crc16-xmodem":
		return fmt.Errorf(`key_hash is %q: expected "crc16-xmodem"`, doc.KeyHash)
	case doc.HashTag != "{}" && doc.HashTag != "":
		return fmt.Errorf(`hash_tag is %q: expected "{}" or ""`, doc.HashTag)
	}
	return nil
}

func (t *Topology) fillTable() error {
	var listed [Slots]bool
	assign := func(ranges []slotRange, index int) error {
		for _, r := range ranges {
			if !r.valid() {
				return invalidRange("the slot table", r)
			}
			for slot := r[0]; slot <= r[1]; slot++ {
				if listed[slot] {
					return fmt.Errorf("slot %d is listed twice", slot)
				}
				listed[slot], t.table[slot] = true, uint16(index)
			}
		}
		return nil
	}
	for _, s := range t.doc.Shards {
		if len(s.Ranges) == 0 {
			continue
		}
		if err := assign(s.Ranges, len(t.owners)); err != nil {
			return err
		}
		t.owners = append(t.owners, owner{s.ID, s.Primary.address()})
	}
	if err := assign(t.doc.Unassigned, 0); err != nil {
		return err
	}
	if slot := slices.Index(listed[:], false); slot >= 0 {
		return fmt.Errorf("slot %d is missing", slot)
	}
	return nil
}

func (t *Topology) checkShards() error {
	ids := make(map[string]bool, len(t.doc.Shards))
	isInvalid := func(n node) bool { return n.Host == "" || n.Port == 0 }
	for _, s := range t.doc.Shards {
		if s.ID == "" || ids[s.ID] {
			return fmt.Errorf("the shard ID %q is empty or listed twice", s.ID)
		}
		if isInvalid(s.Primary) || slices.ContainsFunc(s.Replicas, isInvalid) {
			return fmt.Errorf("shard %q has a node without a host or a port", s.ID)
		}
		ids[s.ID] = true
	}
	return t.checkMoving(ids)
}

func (t *Topology) checkMoving(shards map[string]bool) error {
	next := 0
	for _, m := range t.doc.Moving {
		serving := map[string]string{"from": m.From, "to": m.To}[m.Serving]
		switch {
		case !m.Range.valid() || m.Range[0] < next:
			return invalidRange("moving", m.Range)
		case m.From == m.To || !shards[m.From] || !shards[m.To]:
			return fmt.Errorf("the move of %v lacks two known shards", m.Range)
		case m.Serving == "to" && t.isNumbered() && m.Ownership == 0:
			return fmt.Errorf("the move of %v lacks its ownership number", m.Range)
		}
		for next = m.Range[0]; next <= m.Range[1]; next++ {
			if serving == "" || t.owners[t.table[next]].shard != serving {
				return fmt.Errorf("the owner of slot %d does not serve its move", next)
			}
		}
	}
	return nil
}

func (t *Topology) checkOwnership() error {
	next := 0
	for _, r := range t.doc.Ownership {
		if !r.slots().valid() || r.slots()[0] != next {
			return invalidRange("ownership", r.slots())
		}
		if r.number() == 0 {
			return fmt.Errorf("slot %d has the ownership number 0", next)
		}
		next = r.slots()[1] + 1
	}
	if t.isNumbered() && next != Slots {
		return fmt.Errorf("slot %d has no ownership number", next)
	}
	return nil
}

func (t *Topology) checkReleasing() error {
	for _, entry := range t.doc.Releasing {
		if entry.Host == "" || entry.Port == 0 {
			return errors.New("releasing has a worker without a host or a port")
		}
		for _, r := range entry.Ranges {
			if !r.valid() {
				return invalidRange("releasing", r)
			}
		}
	}
	return nil
}
