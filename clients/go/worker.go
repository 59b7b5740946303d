package slotkeeper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"
)

// A WorkerConfig describes a worker and its application. Only Address is required.
//
// Each call of Acquire or Release has its own goroutine, and calls that run at the same time share no slot. They get
// the ownership number of each slot, and a context that ends when the worker is closed. A panic counts as an error.
type WorkerConfig struct {
	// Address is the HOST:PORT under which this process is added to the cluster.
	Address string
	// Acquire loads the state of slots. After an error, it is called again with parts of those that the worker still
	// wants, and Release is not called for the others.
	Acquire func(ctx context.Context, slots map[int]uint64) error
	// Release saves and drops the state of slots whose work has ended. After an error, it is called again with parts of
	// them. A slot that keeps failing is tried ten times, and beyond that while the controller waits for it.
	Release func(ctx context.Context, slots map[int]uint64) error
	// Check is the application's own health check. The probe fails while it returns an error.
	Check func(ctx context.Context) error
	// StopTimeout is how long Stop waits for other workers to take the slots. The default is 10 s.
	StopTimeout time.Duration
	// Scheme is how Forward reaches other workers: "http", which is the default, or "https".
	Scheme string
	// Transport sends the requests of Forward. The default uses no proxy, and trusts the system's authorities.
	Transport http.RoundTripper
}

// A Worker is one process of a cluster with the driver "none". It hands its slots over: the previous owner of a slot
// releases it before the next one acquires it. It is safe for concurrent use.
//
// After a failover or a timeout, two processes can believe that they own a slot. Only fencing excludes the former
// owner: store the highest ownership number with the data, and refuse writes with a lower one.
type Worker struct {
	config WorkerConfig
	cache  *Cache
	start  time.Time
	stop   func() error
	hold   time.Duration // how long Forward holds and repeats a request

	mu         sync.Mutex
	state      *handOver
	changed    broadcast
	timer      *time.Timer // fires at state.due
	isStopping bool
	releaseErr error // of the last call of Release that has failed
}

// NewWorker returns a worker that follows the topology with a cache of its own, and acquires its slots in the
// background. It does not wait for a controller, and fails only if its arguments are invalid.
func NewWorker(cluster Config, config WorkerConfig) (*Worker, error) {
	var err error
	if config.Address, err = normalizeAddress(config.Address); err != nil {
		return nil, err
	}
	config.Scheme = cmp.Or(config.Scheme, "http")
	if config.Scheme != "http" && config.Scheme != "https" {
		return nil, fmt.Errorf(`slotkeeper: invalid scheme %q: expected "http" or "https"`, config.Scheme)
	}
	config.StopTimeout = cmp.Or(config.StopTimeout, 10*time.Second)
	if config.Transport == nil {
		config.Transport = newForwardTransport()
	}
	cache, err := NewCache(cluster)
	if err != nil {
		return nil, err
	}
	w := &Worker{config: config, cache: cache, start: time.Now(), hold: holdTimeout, state: newHandOver(config.Address)}
	w.stop = sync.OnceValue(w.handAllOver)
	w.timer = time.AfterFunc(never, func() { w.update(starting) })
	go w.followCache()
	go func() {
		cache.catchUp(cache.ctx)
		w.update(serving)
	}()
	return w, nil
}

// normalizeAddress returns the spelling that the controller publishes.
func normalizeAddress(address string) (string, error) {
	host, portText, splitErr := net.SplitHostPort(address)
	port, portErr := strconv.ParseUint(portText, 10, 16)
	if splitErr != nil || portErr != nil || host == "" || port == 0 {
		return "", fmt.Errorf("slotkeeper: invalid worker address %q: expected HOST:PORT, as in the topology", address)
	}
	if ip, err := netip.ParseAddr(host); err == nil {
		host = ip.String()
	}
	return hostPort{strings.ToLower(host), uint16(port)}.address(), nil
}

// Cache returns the worker's cache. Closing it closes the worker.
func (w *Worker) Cache() *Cache { return w.cache }

// Close ends the worker without releasing its slots, so call [Worker.Stop] first. No work or callback starts after it.
func (w *Worker) Close() {
	w.cache.Close()
}

func (w *Worker) now() instant { return time.Since(w.start) }

func (w *Worker) followCache() {
	defer w.timer.Stop()
	var version Version
	for {
		t, err := w.cache.WaitForChange(context.Background(), version)
		if errors.Is(err, ErrClosed) {
			return
		}
		version = t.Version()
		w.update(starting)
	}
}

// update applies the cached topology and the time. It raises the intent to atLeast, and never lowers it.
func (w *Worker) update(atLeast intent) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.state.intent = max(w.state.intent, atLeast)
	w.proceedLocked(w.state.update(w.cache.Topology(), w.now()))
}

// proceedLocked does the I/O that a change of the state calls for.
func (w *Worker) proceedLocked(batches []batch) {
	if w.cache.ctx.Err() != nil {
		return
	}
	for _, b := range batches {
		go w.run(b)
	}
	w.timer.Reset(w.state.due - w.now())
	w.changed.notify()
}

func (w *Worker) run(b batch) {
	name, callback := "Acquire", w.config.Acquire
	if b.phase == releasing {
		name, callback = "Release", w.config.Release
	}
	var err error
	if callback != nil {
		err = recoverFrom(func() error { return callback(w.cache.ctx, maps.Clone(b.slots)) })
	}
	if err != nil {
		w.cache.log.Error("slotkeeper: a callback has failed",
			"callback", name, "slots", len(b.slots), "first", b.firstSlot(), "error", err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if err != nil && b.phase == releasing {
		w.releaseErr = err
	}
	w.proceedLocked(w.state.finish(b, err == nil, w.now()))
}

// recoverFrom turns a panic into an error, because the end of the process would lose the state of all slots.
func recoverFrom(f func() error) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("panic: %v\n%s", value, debug.Stack())
		}
	}()
	return f()
}

// await calls isDone, with the lock held, after each change of the state until it returns true.
func (w *Worker) await(ctx context.Context, isDone func() bool) error {
	for w.cache.ctx.Err() == nil {
		w.mu.Lock()
		if isDone() {
			w.mu.Unlock()
			return nil
		}
		changed := w.changed.next()
		w.mu.Unlock()
		select {
		case <-changed:
		case <-w.cache.ctx.Done():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return ErrClosed
}

// awaitFor is await with a timeout.
func (w *Worker) awaitFor(ctx context.Context, timeout time.Duration, isDone func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return w.await(ctx, isDone)
}
