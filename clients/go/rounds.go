package slotkeeper

import "slices"

// This file cuts the slots of a failed callback into smaller calls. See "Failed callbacks" in the worker protocol.

const maxCalls = 16

// rounds is one call of the application and its repetitions. The first round is that call alone.
type rounds struct {
	running   int
	failures  int     // the rounds in a row in which no call has succeeded
	due       instant // when the next round begins, or never while one runs
	successes int
	size      int
	firstSlot int
}

func newRounds() *rounds {
	return &rounds{running: 1, due: never, size: Slots}
}

// finish records the end of one call.
func (r *rounds) finish(succeeded bool) {
	r.running--
	if succeeded {
		r.successes++
		r.failures = 0
	} else if r.running == 0 && r.successes == 0 {
		r.failures++
	}
}

// absorb takes over the slots of other. None of them gets fewer tries or a longer pause for that.
func (r *rounds) absorb(other *rounds) {
	r.failures, r.due = min(r.failures, other.failures), min(r.due, other.due)
}

// cut begins a round for the ascending slots, and returns the slots of each of its calls.
func (r *rounds) cut(slots []int) (parts [][]int) {
	if r.successes >= maxCalls/2 {
		r.size *= 2
	} else {
		r.size = max(r.size/2, 1)
	}
	r.size = min(r.size, (len(slots)+maxCalls-1)/maxCalls)
	turn, _ := slices.BinarySearch(slots, r.firstSlot)
	queue := slices.Concat(slots[turn:], slots[:turn])
	for len(queue) > r.size && len(parts) < maxCalls-1 {
		parts, queue = append(parts, queue[:r.size]), queue[r.size:]
	}
	// The last call takes the rest, so that one round is enough after an outage. The next round begins there.
	r.firstSlot = queue[0]
	r.running, r.successes, r.due = len(parts)+1, 0, never
	return append(parts, queue)
}
