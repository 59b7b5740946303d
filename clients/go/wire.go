package slotkeeper

import (
	"encoding/json"
	"fmt"
	"net"
	"reflect"
	"strconv"
	"strings"
)

// These types are the JSON of the client protocol. A field may be missing only if it has omitempty, and null only if
// it is a pointer. They include what routing does not need, because other clients read the topology file.

type document struct {
	Kind       string           `json:"kind"`
	ClusterID  string           `json:"cluster_id"`
	Generation uint64           `json:"generation"`
	Epoch      uint64           `json:"epoch"`
	Version    string           `json:"version,omitempty"`
	Slots      int              `json:"slots"`
	KeyHash    string           `json:"key_hash"`
	HashTag    string           `json:"hash_tag"`
	Shards     []shard          `json:"shards"`
	Unassigned []slotRange      `json:"unassigned"`
	Moving     []move           `json:"moving"`
	Releasing  []pendingRelease `json:"releasing,omitempty"`
	Ownership  []numberedRange  `json:"ownership,omitempty"`
}

type delta struct {
	ClusterID  string           `json:"cluster_id"`
	Generation uint64           `json:"generation"`
	From       uint64           `json:"from"`
	To         uint64           `json:"to"`
	Shards     []shardNodes     `json:"shards"`
	Removed    []string         `json:"removed"`
	Ranges     []assignment     `json:"ranges"`
	Moving     []move           `json:"moving"`
	Releasing  []pendingRelease `json:"releasing,omitempty"`
	Ownership  []numberedRange  `json:"ownership,omitempty"`
}

type shard struct {
	shardNodes
	Ranges []slotRange `json:"ranges"`
}

type shardNodes struct {
	ID       string `json:"id"`
	Weight   uint64 `json:"weight"`
	State    string `json:"state"`
	Primary  node   `json:"primary"`
	Replicas []node `json:"replicas"`
}

type node struct {
	ID string `json:"id"`
	hostPort
	Zone      *string `json:"zone,omitempty"`
	Ownership uint64  `json:"ownership,omitempty"`
}

type hostPort struct {
	Host string `json:"host"`
	Port uint16 `json:"port"`
}

func (a hostPort) address() string {
	return net.JoinHostPort(a.Host, strconv.Itoa(int(a.Port)))
}

type assignment struct {
	Range slotRange `json:"range"`
	Shard *string   `json:"shard"`
}

type move struct {
	Range     slotRange `json:"range"`
	From      string    `json:"from"`
	To        string    `json:"to"`
	Serving   string    `json:"serving"`
	Ownership uint64    `json:"ownership,omitempty"`
}

type pendingRelease struct {
	hostPort
	Ranges    []slotRange `json:"ranges"`
	TimeoutMS uint64      `json:"timeout_ms"`
}

// A numberedRange is a first slot, a last slot and their ownership number.
type numberedRange [3]uint64

func (r numberedRange) slots() slotRange {
	return slotRange{int(min(r[0], Slots)), int(min(r[1], Slots))}
}

func (r numberedRange) number() uint64 { return r[2] }

// decode is json.Unmarshal, except that it rejects what that would silently turn into zero values.
func decode[T any](data []byte) (value T, err error) {
	var tree any
	if err := json.Unmarshal(data, &tree); err != nil {
		return value, err
	}
	if err := checkShape(tree, reflect.TypeFor[T](), "the body"); err != nil {
		return value, err
	}
	err = json.Unmarshal(data, &value)
	return value, err
}

// checkShape finds missing fields, nulls and tuples of the wrong length. It leaves wrong types to json.Unmarshal.
func checkShape(tree any, t reflect.Type, name string) error {
	switch tree := tree.(type) {
	case nil:
		if t.Kind() != reflect.Pointer {
			return fmt.Errorf("%s has null in place of a value", name)
		}
	case []any:
		if t.Kind() != reflect.Slice && (t.Kind() != reflect.Array || t.Len() != len(tree)) {
			return fmt.Errorf("%s has an unexpected array of length %d", name, len(tree))
		}
		for _, element := range tree {
			if err := checkShape(element, t.Elem(), name); err != nil {
				return err
			}
		}
	case map[string]any:
		if t.Kind() != reflect.Struct {
			return fmt.Errorf("%s has an unexpected object", name)
		}
		for i := range t.NumField() {
			field := t.Field(i)
			key, option, _ := strings.Cut(field.Tag.Get("json"), ",")
			var err error
			switch value, found := tree[key]; {
			case field.Anonymous:
				err = checkShape(tree, field.Type, name)
			case found:
				err = checkShape(value, field.Type, key)
			case option != "omitempty":
				err = fmt.Errorf("%s lacks the field %q", name, key)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}
