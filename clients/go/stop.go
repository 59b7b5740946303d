package slotkeeper

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// quitTimeout is how long a worker whose time to stop is over still waits for its jobs and releases.
const quitTimeout = 15 * time.Second

// Stop hands all slots over. Keep serving requests and probes until it returns, as [Worker.ListenAndServe] does.
//
// If no other worker has taken the slots after [WorkerConfig.StopTimeout], it releases them all the same. That waits up
// to another 15 s for work in progress, so do not call Stop in a guard or a callback. It returns an error if the state
// of any slot was not saved.
func (w *Worker) Stop() error { return w.stop() }

func (w *Worker) handAllOver() error {
	w.mu.Lock()
	w.isStopping = true
	unsavedBefore := w.state.unsaved
	w.mu.Unlock()

	ctx, cancel := context.WithTimeout(w.cache.ctx, w.config.StopTimeout)
	defer cancel()
	w.cache.requestProbe(ctx, w.config.Address)
	// Until that probe, a plan could give the worker slots that it has not heard of.
	w.cache.catchUp(ctx)
	w.update(starting)
	if errors.Is(w.await(ctx, w.state.isRelieved), context.DeadlineExceeded) {
		w.cache.log.Warn("slotkeeper: the hand-over has not ended in time; releasing all slots",
			"timeout", w.config.StopTimeout)
	}

	w.update(quitting)
	err := w.awaitFor(context.Background(), quitTimeout, func() bool { return len(w.state.working()) == 0 })
	w.mu.Lock()
	defer w.mu.Unlock()
	if working := w.state.working(); len(working) > 0 {
		return fmt.Errorf("slotkeeper: stopped without releasing the slots %v: %w", working, err)
	}
	if unsaved := w.state.unsaved - unsavedBefore; unsaved > 0 {
		return fmt.Errorf("slotkeeper: stopped without saving %d slots, because Release kept failing: %w", unsaved, w.releaseErr)
	}
	return nil
}
