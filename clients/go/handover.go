package slotkeeper

import (
	"math"
	"slices"
	"time"
)

// This file decides which slots a worker acquires, serves and releases. It performs no I/O and reads no clock.

// An instant is the time since the worker's start.
type instant = time.Duration

const never instant = math.MaxInt64

// minReleaseAttempts applies even if no other worker waits, because giving up loses the state.
const minReleaseAttempts = 10

// progressDelay is the pause after a round in which a call has succeeded, which rules out an outage.
const progressDelay = 50 * time.Millisecond

var retryDelays = [...]time.Duration{
	100 * time.Millisecond, 200 * time.Millisecond, 500 * time.Millisecond, time.Second, 2 * time.Second,
}

// An intent says whether a worker wants its slots at all.
type intent uint8

const (
	starting intent = iota // not yet: the topology may be older than what a predecessor has released
	serving
	quitting // no longer, and it does not repeat a release for as long as others wait
)

type phase uint8

const (
	idle phase = iota
	acquiring
	served
	releasing
)

type slotState struct {
	// What the topology says.
	owned     uint64  // the ownership number, or 0 if the slot is not this worker's
	ownedFrom instant // when the worker first saw the slot under that number
	freeFrom  instant // when it stops waiting for the slot's previous owners
	awaited   bool    // whether the controller waits for this worker to release the slot

	// What the worker does.
	phase  phase
	number uint64  // the ownership number of the acquisition
	isOpen bool    // whether new work may start
	jobs   int     // work in progress
	inCall bool    // whether a callback has the slot
	rounds *rounds // of that callback, once it has failed
}

// A batch is one call of the application, which the caller must run and pass to finish.
type batch struct {
	phase phase          // acquiring or releasing
	slots map[int]uint64 // with their ownership numbers
}

func (b batch) firstSlot() int {
	first := Slots
	for slot := range b.slots {
		first = min(first, slot)
	}
	return first
}

// A handOver is the state of all slots of one worker. Its running batches never share a slot.
type handOver struct {
	address  string
	topology *Topology
	intent   intent
	slots    [Slots]slotState

	due             instant // when to call update, even if nothing else has changed
	runningReleases int
	unsaved         int // how many slots became idle although their release failed

	started  map[phase]map[int]uint64 // the batches of the current call
	repeated map[*rounds][]int        // the slots of the rounds that begin in the current call
}

func newHandOver(address string) *handOver {
	return &handOver{
		address: address, due: never, started: make(map[phase]map[int]uint64), repeated: make(map[*rounds][]int),
	}
}

// update applies the newest topology, which may be nil, and the passing of time.
func (h *handOver) update(t *Topology, now instant) []batch {
	if t != h.topology {
		h.adopt(t, now)
	}
	h.due = never
	for slot := range h.slots {
		h.step(slot, now)
	}
	return h.takeBatches()
}

// finish records the end of a batch.
func (h *handOver) finish(b batch, succeeded bool, now instant) []batch {
	if b.phase == releasing {
		h.runningReleases--
	}
	r := h.slots[b.firstSlot()].rounds
	if r == nil && !succeeded {
		r = newRounds()
	}
	for slot := range b.slots {
		s := &h.slots[slot]
		s.inCall = false
		switch {
		case !succeeded:
			s.rounds = r
		case b.phase == acquiring:
			s.phase = served
		default:
			s.phase = idle
		}
	}
	if r == nil {
		for slot := range b.slots {
			h.step(slot, now)
		}
		return h.takeBatches()
	}
	if r.finish(succeeded); r.running == 0 {
		r.due = now + progressDelay
		if r.failures > 0 {
			r.due = now + retryDelays[min(r.failures, len(retryDelays))-1]
		}
		h.mergePaused(b.phase, r)
	}
	// The end of a round also concerns the slots of its other calls.
	return h.update(h.topology, now)
}

// mergePaused lets the slots that pause in phase p share the next round of r, if it needs one, so that many batches do
// not multiply the calls.
func (h *handOver) mergePaused(p phase, r *rounds) {
	var paused []*slotState
	for slot := range h.slots {
		if s := &h.slots[slot]; s.phase == p && !s.inCall && s.rounds.running == 0 {
			paused = append(paused, s)
		}
	}
	if slices.ContainsFunc(paused, func(s *slotState) bool { return s.rounds == r }) {
		for _, s := range paused {
			r.absorb(s.rounds)
			s.rounds = r
		}
	}
}

// beginJob requires that the slot is open, or has another job. It returns the ownership number.
func (h *handOver) beginJob(slot int) uint64 {
	h.slots[slot].jobs++
	return h.slots[slot].number
}

func (h *handOver) endJob(slot int, now instant) []batch {
	s := &h.slots[slot]
	if s.jobs--; s.isOpen {
		return nil
	}
	h.step(slot, now)
	return h.takeBatches()
}

// working returns the slots that are not idle.
func (h *handOver) working() []slotRange {
	ranges := []slotRange{}
	for slot := range h.slots {
		if h.slots[slot].phase != idle {
			ranges = appendSlot(ranges, slot)
		}
	}
	return ranges
}

// isRelieved reports whether the worker can exit without anybody waiting for it.
func (h *handOver) isRelieved() bool {
	for slot := range h.slots {
		if s := &h.slots[slot]; s.owned != 0 || s.phase != idle || s.awaited {
			return false
		}
	}
	return true
}

func (h *handOver) adopt(t *Topology, now instant) {
	h.topology = t
	for slot := range h.slots {
		s := &h.slots[slot]
		var owned uint64
		if t.Owner(slot) == h.address {
			owned = t.OwnershipNumber(slot)
		}
		if owned != s.owned {
			s.owned, s.ownedFrom = owned, now
		}
		s.freeFrom, s.awaited = 0, false
	}
	for _, entry := range t.doc.Releasing {
		// The limit keeps the sum below from overflowing.
		timeout := time.Duration(min(entry.TimeoutMS, uint64(never/2/time.Millisecond))) * time.Millisecond
		isOwn := entry.address() == h.address
		for _, r := range entry.Ranges {
			for slot := r[0]; slot <= r[1]; slot++ {
				s := &h.slots[slot]
				s.freeFrom, s.awaited = max(s.freeFrom, s.ownedFrom+timeout), s.awaited || isOwn
			}
		}
	}
}

// step moves one slot towards what the topology says.
func (h *handOver) step(slot int, now instant) {
	s := &h.slots[slot]
	wanted := h.intent == serving && s.owned != 0 && h.hasCome(s.freeFrom, now)
	keep := wanted && s.number == s.owned
	s.isOpen = s.phase == served && keep
	if s.inCall {
		return
	}

	// A callback that has failed is repeated only while that is of use.
	switch {
	case s.phase == acquiring && !keep:
		s.phase = idle
	case s.phase == releasing && s.rounds.failures >= minReleaseAttempts && (!s.awaited || h.intent == quitting):
		s.phase = idle
		h.unsaved++
	}

	switch s.phase {
	case idle:
		if wanted {
			s.phase, s.number, s.rounds = acquiring, s.owned, nil
			h.start(slot)
		}
	case served:
		if !keep && s.jobs == 0 {
			s.phase, s.rounds = releasing, nil
			h.start(slot)
		}
	case acquiring, releasing:
		if h.hasCome(s.rounds.due, now) {
			s.inCall = true
			h.repeated[s.rounds] = append(h.repeated[s.rounds], slot)
		}
	}
}

// hasCome reports whether at has come, and otherwise asks for an update at that time.
func (h *handOver) hasCome(at, now instant) bool {
	if at > now {
		h.due = min(h.due, at)
	}
	return at <= now
}

func (h *handOver) start(slot int) {
	s := &h.slots[slot]
	s.inCall = true
	if h.started[s.phase] == nil {
		h.started[s.phase] = make(map[int]uint64)
	}
	h.started[s.phase][slot] = s.number
}

func (h *handOver) takeBatches() (batches []batch) {
	if slots := h.started[releasing]; slots != nil {
		batches = append(batches, batch{releasing, slots})
	}
	if slots := h.started[acquiring]; slots != nil {
		batches = append(batches, batch{acquiring, slots})
	}
	for r, slots := range h.repeated {
		for _, part := range r.cut(slots) {
			b := batch{h.slots[part[0]].phase, make(map[int]uint64, len(part))}
			for _, slot := range part {
				b.slots[slot] = h.slots[slot].number
			}
			batches = append(batches, b)
		}
	}
	for _, b := range batches {
		if b.phase == releasing {
			h.runningReleases++
		}
	}
	clear(h.started)
	clear(h.repeated)
	return batches
}
