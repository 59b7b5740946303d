package slotkeeper

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"time"
)

const (
	// quitTimeout is how long a worker whose time to stop is over still waits for its jobs and releases.
	quitTimeout = 15 * time.Second
	// lingerTime lets clients and proxies learn that a stopped worker has no slots.
	lingerTime = 250 * time.Millisecond
)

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
		return fmt.Errorf("slotkeeper: stopped without saving %d slots, because Release kept failing", unsaved)
	}
	return nil
}

// ListenAndServe runs server until ctx ends, with TLS if server.TLSConfig is set. It then stops the worker, shuts the
// server down, and closes the worker. It returns nil if the state of all slots was saved and all requests have ended.
func (w *Worker) ListenAndServe(ctx context.Context, server *http.Server) error {
	defer w.Close()
	failed := make(chan error, 1)
	go func() {
		if server.TLSConfig != nil {
			failed <- server.ListenAndServeTLS("", "")
		} else {
			failed <- server.ListenAndServe()
		}
	}()
	var err error
	select {
	case err = <-failed:
		// If the address is in use, another process has these slots, and a release would overwrite its state.
		if listen := new(net.OpError); errors.As(err, &listen) && listen.Op == "listen" {
			return err
		}
	case <-ctx.Done():
	}
	err = errors.Join(err, w.Stop())
	time.Sleep(lingerTime)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), quitTimeout)
	defer cancel()
	return errors.Join(err, server.Shutdown(ctx))
}
