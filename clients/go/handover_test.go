package slotkeeper

import (
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"testing"
	"time"
)

const (
	self  = "10.0.0.1:9000"
	other = "10.0.0.2:9000"
	// keyInFirstSlots has slot 0.
	keyInFirstSlots = ""
)

func split(address string) hostPort {
	host, port, _ := net.SplitHostPort(address)
	return hostPort{host, uint16(must(strconv.Atoi(port)))}
}

// build returns a topology in which owner has the slots 0 and 1. Each of releasers has 30 s to release both.
func build(epoch uint64, owner string, number uint64, releasers ...string) *Topology {
	doc := document{
		Kind: "full", ClusterID: "c", Generation: 1, Epoch: epoch, Slots: Slots, KeyHash: "crc16-xmodem", HashTag: "{}",
		Shards: []shard{{
			shardNodes{ID: "a", Primary: node{hostPort: split(owner)}, Replicas: []node{}}, []slotRange{{0, 1}},
		}},
		Unassigned: []slotRange{{2, Slots - 1}},
		Moving:     []move{},
		Ownership:  []numberedRange{{0, Slots - 1, number}},
	}
	for _, address := range releasers {
		doc.Releasing = append(doc.Releasing, pendingRelease{split(address), []slotRange{{0, 1}}, 30_000})
	}
	return must(newTopology(doc))
}

func both(p phase, number uint64) []batch {
	return []batch{{p, map[int]uint64{0: number, 1: number}}}
}

// each returns a batch for each of the two slots.
func each(p phase, number uint64) []batch {
	return []batch{{p, map[int]uint64{0: number}}, {p, map[int]uint64{1: number}}}
}

func sorted(batches []batch) []batch {
	slices.SortFunc(batches, func(a, b batch) int { return a.firstSlot() - b.firstSlot() })
	return batches
}

func failAll(t *testing.T, h *handOver, batches []batch, now instant) {
	t.Helper()
	for _, b := range batches {
		equal(t, h.finish(b, false, now), nil)
	}
}

func newServing() *handOver {
	h := newHandOver(self)
	h.intent = serving
	return h
}

// newServed returns a state that serves both slots under the number 7.
func newServed(t *testing.T) *handOver {
	h := newServing()
	equal(t, h.update(build(1, self, 7), 0), both(acquiring, 7))
	equal(t, h.slots[0].isOpen, false)
	equal(t, h.finish(both(acquiring, 7)[0], true, 0), nil)
	equal(t, h.slots[0].isOpen, true)
	return h
}

func TestNothingIsAcquiredBeforeTheWorkerHasCaughtUp(t *testing.T) {
	equal(t, newHandOver(self).update(build(1, self, 7), 0), nil)
}

func TestAcquisitionWaitsForTheRelease(t *testing.T) {
	h := newServing()
	equal(t, h.update(build(1, self, 7, other), 0), nil)
	equal(t, h.update(build(2, self, 7), time.Second), both(acquiring, 7))
}

func TestWaitForAReleaseCountsFromTheFirstSightOfTheNumber(t *testing.T) {
	h := newServing()
	h.update(build(1, self, 7, other), 5*time.Second)
	h.update(build(2, self, 7, other), 10*time.Second)
	equal(t, h.due, 35*time.Second)
	renumbered := build(3, self, 8, other)
	h.update(renumbered, 20*time.Second)
	equal(t, h.update(renumbered, 49*time.Second), nil)
	equal(t, h.update(renumbered, 50*time.Second), both(acquiring, 8))
	equal(t, h.due, never)
}

func TestJobDelaysOnlyItsOwnSlot(t *testing.T) {
	h := newServed(t)
	h.beginJob(0)
	h.beginJob(0)
	first := h.update(build(2, other, 8, self), 0)
	equal(t, first, []batch{{releasing, map[int]uint64{1: 7}}})
	equal(t, h.slots[0].isOpen, false)
	h.finish(first[0], true, 0)
	equal(t, h.working(), []slotRange{{0, 0}})
	equal(t, h.endJob(0, 0), nil)
	last := h.endJob(0, 0)
	equal(t, last, []batch{{releasing, map[int]uint64{0: 7}}})
	h.finish(last[0], true, 0)
	equal(t, h.isRelieved(), false)
	h.update(build(3, other, 8), 0)
	equal(t, h.isRelieved(), true)
}

func TestNewNumberMeansReleaseAndAcquisition(t *testing.T) {
	h := newServed(t)
	equal(t, h.update(build(2, self, 9), 0), both(releasing, 7))
	equal(t, h.finish(both(releasing, 7)[0], true, 0), both(acquiring, 9))
}

func TestSlotThatIsLostDuringItsAcquisition(t *testing.T) {
	for succeeded, want := range map[bool][]batch{true: both(releasing, 7), false: nil} {
		h := newServing()
		started := h.update(build(1, self, 7), 0)
		equal(t, h.update(build(2, other, 8), 0), nil)
		equal(t, h.finish(started[0], succeeded, 0), want)
		equal(t, len(h.working()) > 0, succeeded)
	}
}

func TestFailedAcquisitionIsRepeatedAfterADelay(t *testing.T) {
	h := newServing()
	batches := h.update(build(1, self, 7), 0)
	for now := instant(0); now < time.Minute; {
		failAll(t, h, batches, now)
		equal(t, h.update(h.topology, now), nil)
		now = h.due
		batches = h.update(h.topology, now)
		equal(t, sorted(batches), each(acquiring, 7))
	}
}

func TestFailedReleaseIsRepeated(t *testing.T) {
	const limit = 50
	for name, c := range map[string]struct {
		releasers []string
		intent    intent
		want      int
	}{
		"ten times":               {nil, serving, 10},
		"while it is awaited":     {[]string{self}, serving, limit},
		"not for another's entry": {[]string{other}, serving, 10},
		"ten times when quitting": {[]string{self}, quitting, 10},
	} {
		t.Run(name, func(t *testing.T) {
			h := newServed(t)
			h.intent = c.intent
			attempts, now, want := 0, instant(0), both(releasing, 7)
			for batches := h.update(build(2, other, 8, c.releasers...), now); batches != nil && attempts < limit; attempts++ {
				equal(t, sorted(batches), want)
				failAll(t, h, batches, now)
				now, want = h.due, each(releasing, 7)
				batches = h.update(h.topology, now)
			}
			equal(t, attempts, c.want)
			equal(t, h.unsaved == 2, c.want < limit)
		})
	}
}

func TestOnlySlotsThatFailAreHeldUpAfterAnOutage(t *testing.T) {
	const outage, every = time.Minute, 500 // More slots fail than a round has calls.
	doc := build(1, self, 7).doc
	doc.Shards[0].Ranges, doc.Unassigned = []slotRange{{0, Slots - 1}}, []slotRange{}
	h, topology := newServing(), must(newTopology(doc))
	for now := instant(0); now < outage+10*time.Second; now = h.due {
		batches := h.update(topology, now)
		equal(t, len(batches) <= 16, true)
		for _, b := range batches {
			succeeded := now >= outage
			for slot := range b.slots {
				succeeded = succeeded && slot%every != 0
			}
			h.finish(b, succeeded, now)
		}
	}
	for slot := range h.slots {
		equal(t, h.slots[slot].isOpen, slot%every != 0)
	}
}

// The test keeps its own record of what the application holds, and checks each decision against that.
func TestRandomHistories(t *testing.T) {
	for seed := range uint64(20) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			h, now, topology := newServing(), instant(0), build(1, other, 1)
			var running []batch
			var jobs []int
			held := map[int]uint64{}
			start := func(batches []batch) {
				for _, b := range batches {
					for slot, number := range b.slots {
						inCall := slices.ContainsFunc(running, func(b batch) bool { return b.slots[slot] != 0 })
						equal(t, inCall || slices.Contains(jobs, slot), false)
						if b.phase == releasing {
							equal(t, number, held[slot])
						} else {
							equal(t, held[slot], 0)
							equal(t, topology.Owner(slot), self)
							equal(t, number, topology.OwnershipNumber(slot))
						}
					}
					running = append(running, b)
				}
			}
			finish := func(i int, succeeded bool) {
				b := running[i]
				running = slices.Delete(running, i, i+1)
				for slot, number := range b.slots {
					if succeeded {
						held[slot] = map[phase]uint64{acquiring: number}[b.phase]
					}
				}
				start(h.finish(b, succeeded, now))
			}
			endJob := func() {
				slot := jobs[0]
				jobs = jobs[1:]
				start(h.endJob(slot, now))
			}

			for epoch := uint64(2); epoch < 100; epoch++ {
				switch slot := random.IntN(2); random.IntN(8) {
				case 0:
					topology = build(epoch, []string{self, self, other}[random.IntN(3)], epoch)
					start(h.update(topology, now))
				case 1:
					now += time.Second
					start(h.update(topology, now))
				case 2, 3:
					if h.slots[slot].isOpen {
						equal(t, topology.Owner(slot), self)
						equal(t, [2]uint64{h.beginJob(slot), held[slot]}, [2]uint64{topology.OwnershipNumber(slot), h.slots[slot].number})
						jobs = append(jobs, slot)
					}
				case 4:
					if len(jobs) > 0 {
						endJob()
					}
				default:
					if len(running) > 0 {
						finish(random.IntN(len(running)), random.IntN(4) > 0)
					}
				}
			}

			topology = build(100, self, 100)
			now += time.Minute
			start(h.update(topology, now))
			for len(jobs) > 0 {
				endJob()
			}
			for len(running) > 0 || h.due != never {
				if len(running) > 0 {
					finish(0, true)
				} else {
					now = h.due
					start(h.update(topology, now))
				}
			}
			equal(t, held, map[int]uint64{0: 100, 1: 100})
		})
	}
}
