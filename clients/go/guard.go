package slotkeeper

import (
	"context"
	"errors"
	"fmt"
)

// An Ownership is the slot of a piece of work, and the ownership number under which the worker has acquired it.
type Ownership struct {
	Slot   int
	Number uint64
}

// A NotOwnerError reports that a worker has refused a key.
type NotOwnerError struct {
	Slot int
	// Owner is the HOST:PORT of the slot's owner. It is "" if the slot is unassigned, or a stop has given it up.
	Owner string
	// Version is the topology that says so.
	Version Version
}

func (e *NotOwnerError) Error() string {
	if e.Owner == "" {
		return fmt.Sprintf("slotkeeper: no worker serves slot %d in version %s", e.Slot, e.Version)
	}
	return fmt.Sprintf("slotkeeper: slot %d belongs to %s in version %s", e.Slot, e.Owner, e.Version)
}

// A job is a piece of work in progress.
type job struct {
	Ownership
	worker   *Worker
	outer    *job
	hasEnded bool // guarded by worker.mu; a context can outlive its job
}

type jobKey struct{}

// OwnershipFrom returns the ownership of the innermost [Worker.Guard] or [Worker.Forward] that has made ctx. It panics
// if there is none, because any result would name the state of a slot that the caller must not touch.
func OwnershipFrom(ctx context.Context) Ownership {
	j, ok := ctx.Value(jobKey{}).(*job)
	if !ok {
		panic("slotkeeper: OwnershipFrom needs a context from Worker.Guard or Worker.Forward")
	}
	return j.Ownership
}

// Guard waits until the worker serves the slot of key, and returns the result of work. The slot is not released while
// work runs, and [OwnershipFrom] finds it in the context of work.
//
// Guard returns a [*NotOwnerError] if the slot is not this worker's, and wraps the error of ctx if that ends first.
// A guard is no lock: several can have the same slot. One inside another for the same slot begins at once.
func (w *Worker) Guard(ctx context.Context, key string, work func(ctx context.Context) error) error {
	j, err := w.begin(ctx, key, Version{})
	if err != nil {
		return err
	}
	defer j.end()
	return work(context.WithValue(ctx, jobKey{}, j))
}

// begin starts a job on the slot of key, by a topology that has at least the given version.
func (w *Worker) begin(ctx context.Context, key string, version Version) (*job, error) {
	outer, _ := ctx.Value(jobKey{}).(*job)
	var (
		begun   *job
		refusal error
		delay   string
	)
	err := w.await(ctx, func() bool {
		t := w.state.topology
		if t == nil {
			delay = "it has no topology"
			return false
		}
		switch slot := t.Slot(key); {
		case !t.has(version):
			delay = "it lacks version " + version.String()
			return false
		// A release waits for an outer job, so the inner one must not wait for the release.
		case w.state.slots[slot].isOpen || outer.holds(w, slot):
			begun = &job{Ownership: Ownership{slot, w.state.beginJob(slot)}, worker: w, outer: outer}
		case t.Owner(slot) != w.config.Address:
			refusal = &NotOwnerError{slot, t.Owner(slot), t.Version()}
		case w.state.intent == quitting:
			refusal = &NotOwnerError{slot, "", t.Version()}
		case !t.isNumbered():
			delay = errNoOwnership.Error()
			return false
		default:
			delay = fmt.Sprintf("slot %d is still being released or acquired", slot)
			return false
		}
		return true
	})
	switch {
	case err == nil:
		return begun, refusal
	case errors.Is(err, ErrClosed):
		return nil, err
	}
	return nil, fmt.Errorf("slotkeeper: the worker %s could not begin the work: %s: %w", w.config.Address, delay, err)
}

// holds reports whether j or a job around it is in progress on that slot. It needs the lock of w.
func (j *job) holds(w *Worker, slot int) bool {
	for ; j != nil; j = j.outer {
		if j.worker == w && j.Slot == slot && !j.hasEnded {
			return true
		}
	}
	return false
}

func (j *job) end() {
	w := j.worker
	w.mu.Lock()
	defer w.mu.Unlock()
	j.hasEnded = true
	if batches := w.state.endJob(j.Slot, w.now()); len(batches) > 0 {
		w.proceedLocked(batches)
	}
}
