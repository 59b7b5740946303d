package slotkeeper

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func startWorker(t *testing.T, topology *Topology, config WorkerConfig) (*Worker, *member) {
	m := &member{topology: topology}
	config.Address = self
	worker := must(NewWorker(Config{Endpoints: []string{serve(t, m.ServeHTTP).URL}, Logger: quiet}, config))
	t.Cleanup(worker.Close)
	return worker, m
}

func probe(w *Worker) (status int, body string) {
	recorder := httptest.NewRecorder()
	w.ServeProbe(recorder, httptest.NewRequest(http.MethodGet, "/", nil))
	return recorder.Code, strings.TrimSpace(recorder.Body.String())
}

func doNothing(context.Context) error { return nil }

func TestAddressesAreSpelledAsInTheTopology(t *testing.T) {
	for address, want := range map[string]string{
		"Worker.Example:09000": "worker.example:9000", "[2001:DB8:0::1]:80": "[2001:db8::1]:80",
		":9000": "", "worker": "", "worker:0": "", "http://worker:80": "",
	} {
		got, _ := normalizeAddress(address)
		equal(t, got, want)
	}
}

func TestInnerGuardBeginsWhileTheReleaseWaitsForTheOuterOne(t *testing.T) {
	worker, m := startWorker(t, build(1, self, 7), WorkerConfig{})
	refusal := &NotOwnerError{Slot: 0, Owner: other, Version: Version{1, 2}}
	var ended context.Context
	must(0, worker.Guard(testContext(t), keyInFirstSlots, func(ctx context.Context) error {
		ended = ctx
		m.set(build(2, other, 8, self))
		eventually(t, func() bool {
			_, body := probe(worker)
			return body == `{"version":"1.2","working":[[0,0]],"stopping":false}`
		})
		equal[error](t, worker.Guard(testContext(t), keyInFirstSlots, doNothing), refusal)
		return worker.Guard(ctx, keyInFirstSlots, func(ctx context.Context) error {
			equal(t, OwnershipFrom(ctx), Ownership{Slot: 0, Number: 7})
			return nil
		})
	}))
	equal[error](t, worker.Guard(ended, keyInFirstSlots, doNothing), refusal)
}

func TestGuardSaysWhyItHasWaited(t *testing.T) {
	worker, _ := startWorker(t, build(1, self, 7, other), WorkerConfig{})
	eventually(t, func() bool {
		ctx, cancel := context.WithTimeout(context.Background(), time.Millisecond)
		defer cancel()
		err := worker.Guard(ctx, keyInFirstSlots, doNothing)
		return errors.Is(err, context.DeadlineExceeded) && strings.Contains(err.Error(), "slot 0 is still being released")
	})
	worker.Close()
	equal(t, worker.Guard(testContext(t), keyInFirstSlots, doNothing), ErrClosed)
}

func TestCallbackThatPanicsIsRepeated(t *testing.T) {
	var calls atomic.Int32
	worker, _ := startWorker(t, build(1, self, 7), WorkerConfig{Acquire: func(_ context.Context, slots map[int]uint64) error {
		clear(slots)
		if calls.Add(1) == 1 {
			panic("a bug")
		}
		return nil
	}})
	must(0, worker.Guard(testContext(t), keyInFirstSlots, doNothing))
	// Each of the two slots is repeated by itself.
	must(0, worker.await(testContext(t), func() bool { return worker.state.slots[1].isOpen }))
	equal(t, calls.Load(), 3)
}

func TestProbeHasTheApplicationsCheck(t *testing.T) {
	check := func(context.Context) error { return errors.New("no database") }
	worker, _ := startWorker(t, build(1, self, 7), WorkerConfig{Check: check})
	must(0, worker.Guard(testContext(t), keyInFirstSlots, doNothing))
	status, body := probe(worker)
	equal(t, status, http.StatusServiceUnavailable)
	equal(t, body, `{"version":"1.1","working":[[0,1]],"stopping":false,"error":"no database"}`)
}

func TestStopWithoutASuccessorReleasesTheSlots(t *testing.T) {
	var released map[int]uint64
	worker, _ := startWorker(t, build(1, self, 7), WorkerConfig{
		StopTimeout: time.Millisecond,
		Release:     func(_ context.Context, slots map[int]uint64) error { released = slots; return nil },
	})
	must(0, worker.Guard(testContext(t), keyInFirstSlots, doNothing))
	equal(t, worker.Stop(), nil)
	equal(t, released, map[int]uint64{0: 7, 1: 7})
	equal[error](t, worker.Guard(testContext(t), keyInFirstSlots, doNothing), &NotOwnerError{Version: Version{1, 1}})
}

func TestWorkerWhoseAddressIsInUseReleasesNothing(t *testing.T) {
	worker, _ := startWorker(t, build(1, self, 7), WorkerConfig{Release: func(context.Context, map[int]uint64) error {
		t.Error("Release was called")
		return nil
	}})
	must(0, worker.Guard(testContext(t), keyInFirstSlots, doNothing))
	taken := serve(t, http.NotFound).Listener.Addr().String()
	if err := worker.ListenAndServe(testContext(t), &http.Server{Addr: taken}); err == nil {
		t.Error("got no error")
	}
}

// forwardTo returns a handler that forwards each request to the server owner.
func forwardTo(t *testing.T, owner *httptest.Server, config WorkerConfig) http.Handler {
	worker, _ := startWorker(t, build(1, owner.Listener.Addr().String(), 7), config)
	key := func(r *http.Request) string { return r.PostFormValue("key") }
	return worker.Forward(key, http.NotFoundHandler())
}

func TestForwardingChangesNeitherRequestNorResponse(t *testing.T) {
	const target = "/api/a%2Fb/{c}?x=1;y=%zz"
	owner := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Access-Control-Allow-Origin", "*")
		w.Header()["Content-Type"] = nil
		fmt.Fprintln(w, r.RequestURI, r.Header["X-Forwarded-For"], r.Header["Idempotency-Key"], string(must(io.ReadAll(r.Body))))
	}))
	defer owner.Close()
	handler := http.StripPrefix("/api", forwardTo(t, owner, WorkerConfig{Scheme: "https", Transport: owner.Client().Transport}))
	entry := serve(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Access-Control-Allow-Origin", "*")
		handler.ServeHTTP(w, r)
	})

	req := must(http.NewRequest(http.MethodPost, entry.URL, strings.NewReader("key=&value=1")))
	req.URL.Opaque, req.URL.RawQuery, _ = strings.Cut(target, "?")
	req.Header = http.Header{
		"Content-Type": {"application/x-www-form-urlencoded"}, "X-Forwarded-For": {"192.0.2.1"}, "Idempotency-Key": {"i"},
	}
	resp := must(entry.Client().Do(req))
	defer resp.Body.Close()
	equal(t, string(must(io.ReadAll(resp.Body))), target+" [192.0.2.1] [i] key=&value=1\n")
	equal(t, resp.Header["Access-Control-Allow-Origin"], []string{"*"})
	equal(t, resp.Header["Content-Type"], nil)
}

func TestOwnersResponseStreamsThrough(t *testing.T) {
	owner := serve(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Length", "10")
		fmt.Fprint(w, "first")
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	})
	entry := serve(t, forwardTo(t, owner, WorkerConfig{}).ServeHTTP)
	resp := must(entry.Client().Do(must(http.NewRequestWithContext(testContext(t), http.MethodGet, entry.URL, nil))))
	defer resp.Body.Close()
	equal(t, string(must(io.ReadAll(io.LimitReader(resp.Body, 5)))), "first")
}

func TestPostThatMayHaveRunIsNotRepeatedOnAReusedConnection(t *testing.T) {
	var posts atomic.Int32
	owner := serve(t, func(_ http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			posts.Add(1)
			panic(http.ErrAbortHandler)
		}
	})
	handler := forwardTo(t, owner, WorkerConfig{})
	var statuses []int
	for _, method := range []string{http.MethodGet, http.MethodPost} {
		recorder, req := httptest.NewRecorder(), httptest.NewRequest(method, "/", nil)
		req.Header.Set("Idempotency-Key", "i")
		handler.ServeHTTP(recorder, req)
		statuses = append(statuses, recorder.Code)
	}
	equal(t, statuses, []int{http.StatusOK, http.StatusBadGateway})
	equal(t, posts.Load(), 1)
}

func TestBodyThatCannotBeForwardedIsRefused(t *testing.T) {
	owner := serve(t, func(http.ResponseWriter, *http.Request) { t.Error("the request was forwarded") })
	handler := forwardTo(t, owner, WorkerConfig{})
	consumed := httptest.NewRequest(http.MethodPut, "/", strings.NewReader("body"))
	must(io.ReadAll(consumed.Body))
	chunked := httptest.NewRequest(http.MethodPut, "/", strings.NewReader(strings.Repeat("x", 16<<20+1)))
	chunked.ContentLength = -1
	for want, req := range map[int]*http.Request{500: consumed, 413: chunked} {
		recorder := httptest.NewRecorder()
		handler.ServeHTTP(recorder, req)
		equal(t, recorder.Code, want)
	}
}

func TestOwnerThatRefusesInTheSameVersionPointsToTheKeys(t *testing.T) {
	for version, want := range map[string]bool{"1.1": true, "1.2": false} {
		owner := serve(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Slotkeeper-Version", version)
			w.WriteHeader(http.StatusMisdirectedRequest)
		})
		worker, _ := startWorker(t, build(1, owner.Listener.Addr().String(), 7), WorkerConfig{})
		eventually(t, func() bool { return errors.As(worker.Guard(testContext(t), "", doNothing), new(*NotOwnerError)) })
		worker.hold = 50 * time.Millisecond
		recorder := httptest.NewRecorder()
		worker.Forward(func(*http.Request) string { return "" }, nil).ServeHTTP(recorder, httptest.NewRequest("POST", "/", nil))
		equal(t, recorder.Code, http.StatusServiceUnavailable)
		equal(t, strings.Contains(recorder.Body.String(), "the workers may derive different keys from the request"), want)
	}
}

func TestStopThatLosesStateNamesTheCause(t *testing.T) {
	t.Parallel()
	worker, _ := startWorker(t, build(1, self, 7), WorkerConfig{
		StopTimeout: time.Millisecond,
		Release:     func(context.Context, map[int]uint64) error { return errors.New("disk full") },
	})
	must(0, worker.Guard(testContext(t), keyInFirstSlots, doNothing))
	equal(t, fmt.Sprint(worker.Stop()), "slotkeeper: stopped without saving 2 slots, because Release kept failing: disk full")
}
