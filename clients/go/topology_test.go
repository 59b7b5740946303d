package slotkeeper

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

func readVectors[T any](path string) (vectors T) {
	must(0, json.Unmarshal(must(os.ReadFile(path)), &vectors))
	return vectors
}

type topologyCase struct {
	Name     string
	Response json.RawMessage
	Expect   struct {
		Version string
		Routes  [][3]any
	}
}

var vectors = readVectors[struct {
	Base               topologyCase
	Accepted, Rejected []topologyCase
	Files              []struct{ Name, Text, Version string }
}]("../conformance/topology.json")

func (c topologyCase) check(t *testing.T, topology *Topology) {
	t.Helper()
	equal(t, topology.Version().String(), c.Expect.Version)
	for _, route := range c.Expect.Routes {
		slot := int(route[0].(float64))
		owner, _ := route[1].(string)
		previous, _ := route[2].(string)
		equal(t, [2]string{topology.Owner(slot), previousOwner(topology, slot)}, [2]string{owner, previous})
	}
}

func previousOwner(t *Topology, slot int) string {
	for _, m := range t.doc.Moving {
		for _, s := range t.doc.Shards {
			if m.Serving == "to" && m.Range[0] <= slot && slot <= m.Range[1] && s.ID == m.From {
				return s.Primary.address()
			}
		}
	}
	return ""
}

func TestSlotsAreThoseOfRedis(t *testing.T) {
	file := readVectors[struct {
		Vectors []struct {
			Key  string `json:"key_hex"`
			Slot int
		}
	}]("../../tests/fixtures/keyslot.json")
	topology := must(ParseTopology(vectors.Base.Response))
	equal(t, len(file.Vectors) > 0, true)
	for _, v := range file.Vectors {
		if got := topology.Slot(string(must(hex.DecodeString(v.Key)))); got != v.Slot {
			t.Errorf("key %s has slot %d, want %d", v.Key, got, v.Slot)
		}
	}
}

func TestChecksumOfEveryLengthIsThatOfTheBitwiseDefinition(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	var key []byte
	var want uint16
	for range 2000 {
		key = append(key, byte(random.Uint32()))
		want ^= uint16(key[len(key)-1]) << 8
		for range 8 {
			carry := want&0x8000 != 0
			if want <<= 1; carry {
				want ^= 0x1021
			}
		}
		if got := crc16(string(key)); got != want {
			t.Fatalf("%d bytes: got %#x, want %#x", len(key), got, want)
		}
	}
}

func TestBracesAreHashedWithoutHashTags(t *testing.T) {
	plain := must(ParseTopology([]byte(strings.Replace(string(vectors.Base.Response), `"{}"`, `""`, 1))))
	// The value is from Python's binascii.crc_hqx.
	equal(t, plain.Slot("{123456789}"), 11182)
}

func TestRouteOfAnUnassignedSlotIsAnError(t *testing.T) {
	topology := build(1, self, 7)
	equal(t, must(topology.Route(keyInFirstSlots)), self)
	_, err := topology.Route("123456789")
	equal(t, errors.Is(err, ErrUnassigned), true)
}

func TestAcceptedResponses(t *testing.T) {
	equal(t, len(vectors.Accepted) > 0, true)
	for _, c := range vectors.Accepted {
		t.Run(c.Name, func(t *testing.T) {
			base := must(parseResponse(nil, vectors.Base.Response))
			topology := must(parseResponse(base, c.Response))
			c.check(t, topology)
			vectors.Base.check(t, base)

			path := filepath.Join(t.TempDir(), "topology.json")
			must(0, writeTopologyFile(path, topology))
			equal(t, must(readTopologyFile(path)).doc, topology.doc)
		})
	}
}

func TestRejectedResponses(t *testing.T) {
	equal(t, len(vectors.Rejected) > 0, true)
	for _, c := range vectors.Rejected {
		t.Run(c.Name, func(t *testing.T) {
			base := must(parseResponse(nil, vectors.Base.Response))
			if _, err := parseResponse(base, c.Response); err == nil {
				t.Error("the response was accepted")
			}
			vectors.Base.check(t, base)
		})
	}
}

func TestMalformedFieldsAreNamed(t *testing.T) {
	for _, c := range []struct{ old, new, want string }{
		{`"hash_tag": "{}",`, ``, `lacks the field "hash_tag"`},
		{`"epoch": 9`, `"epoch": null`, `epoch has null`},
		{`"epoch": 9`, `"epoch": 9.5`, `epoch`},
		{`"host": "h", "port": 1`, `"port": 1`, `primary lacks the field "host"`},
		{`"port": 1}`, `"port": 65536}`, `port`},
		{`[0, 7999]`, `[0, 7999, 1]`, `ranges has an unexpected array of length 3`},
		{`[0, 7999]`, `[null, 7999]`, `ranges has null`},
	} {
		_, err := ParseTopology([]byte(strings.Replace(string(vectors.Base.Response), c.old, c.new, 1)))
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("with %q: got error %v, want %q", c.new, err, c.want)
		}
	}
}

func TestDeltaKeepsLargeOwnershipNumbersExact(t *testing.T) {
	topology := must(parseResponse(build(1, self, 7), []byte(`{"kind": "delta", "cluster_id": "c", "generation": 1,
		"from": 1, "to": 2, "shards": [], "removed": [], "ranges": [], "moving": [],
		"ownership": [[1, 1, 18446744073709551615]]}`)))
	got := []uint64{topology.OwnershipNumber(0), topology.OwnershipNumber(1), topology.OwnershipNumber(Slots - 1)}
	equal(t, got, []uint64{7, 1<<64 - 1, 7})
}

func TestTopologyFiles(t *testing.T) {
	equal(t, len(vectors.Files) > 0, true)
	for _, c := range vectors.Files {
		t.Run(c.Name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "topology.json")
			must(0, os.WriteFile(path, []byte(c.Text), 0o600))
			version := ""
			if topology, err := readTopologyFile(path); err == nil {
				version = topology.Version().String()
			}
			equal(t, version, c.Version)
		})
	}
}

func TestEndpoints(t *testing.T) {
	cases := readVectors[[]map[string]string]("../conformance/endpoints.json")
	equal(t, len(cases) > 0, true)
	for _, c := range cases {
		for field, hasTLSConfig := range map[string]bool{"url": false, "url_with_tls_options": true} {
			if got, err := parseEndpoint(c["endpoint"], hasTLSConfig); got != c[field] {
				t.Errorf("%s: got %q and error %v, want %s", c["endpoint"], got, err, cmp.Or(c[field], "an error"))
			}
		}
	}
}
