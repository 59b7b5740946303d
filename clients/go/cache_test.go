package slotkeeper

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"
)

// The conformance test runs the cache and the worker against real controllers. The tests with a scripted member cover
// what a controller never does, and the parts of the API that the conformance program does not use.

var quiet = slog.New(slog.NewTextHandler(io.Discard, nil))

func serve(t *testing.T, handler http.HandlerFunc) *httptest.Server {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return server
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func eventually(t *testing.T, isDone func() bool) {
	t.Helper()
	for ctx := testContext(t); !isDone(); time.Sleep(5 * time.Millisecond) {
		if ctx.Err() != nil {
			t.Fatal("the condition has not come true")
		}
	}
}

// A member serves the topology that the test sets.
type member struct {
	mu       sync.Mutex
	topology *Topology
}

func (m *member) set(t *Topology) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.topology = t
}

func (m *member) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if r.Method == http.MethodPost || r.FormValue("after") == m.topology.doc.Version {
		w.WriteHeader(http.StatusNoContent)
		return
	}
	json.NewEncoder(w).Encode(m.topology.doc)
}

func startCache(t *testing.T, config Config) *Cache {
	cache := must(NewCache(config))
	t.Cleanup(cache.Close)
	return cache
}

func TestTokenReachesNoRedirectErrorOrLog(t *testing.T) {
	const token = "very-secret"
	elsewhere := serve(t, func(http.ResponseWriter, *http.Request) { t.Error("the redirect was followed") })
	server := serve(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Location", elsewhere.URL)
		w.WriteHeader(http.StatusTemporaryRedirect)
		fmt.Fprintf(w, `{"detail": "you sent %s"}`, r.Header.Get("Authorization"))
	})
	var log bytes.Buffer
	logger := slog.New(slog.NewTextHandler(&log, nil))
	cache := startCache(t, Config{Endpoints: []string{server.URL}, Token: token + "\r\n", Logger: logger})
	eventually(t, func() bool { return cache.Err() != nil })
	cache.Close()
	_, err := cache.Route("key")
	equal(t, errors.Is(err, ErrNoTopology), true)
	for _, text := range []string{err.Error(), log.String()} {
		if strings.Contains(text, token) || !strings.Contains(text, "status 307: you sent Bearer [token]") {
			t.Errorf("got %q", text)
		}
	}
}

func TestInvalidConfigIsRefusedWithoutItsSecrets(t *testing.T) {
	for _, config := range []Config{
		{},
		{Endpoints: []string{""}},
		{Endpoints: []string{"ftp://127.0.0.1"}},
		{Endpoints: []string{"http://user:secret@127.0.0.1"}},
		{Endpoints: []string{"127.0.0.1?token=secret"}},
		{Endpoints: []string{"127.0.0.1"}, Token: "secret\nHost: other"},
	} {
		if _, err := NewCache(config); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("%+v: got error %v", config, err)
		}
	}
}

func TestInvalidDeltaIsFollowedByAFullTopology(t *testing.T) {
	m := &member{topology: build(1, self, 7)}
	server := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("delta") == "true" {
			m.set(build(2, other, 8))
			fmt.Fprint(w, `{"kind": "delta"}`)
			return
		}
		m.ServeHTTP(w, r)
	})
	cache := startCache(t, Config{Endpoints: []string{server.URL}, Logger: quiet})
	equal(t, must(cache.WaitForChange(testContext(t), Version{1, 1})).Owner(0), other)
	equal(t, cache.Err(), nil)
	eventually(t, func() bool { _, ok := cache.PollAge(); return ok })
	cache.Close()
	_, err := cache.WaitForChange(testContext(t), Version{1, 2})
	equal(t, err, ErrClosed)
	equal(t, must(cache.Route(keyInFirstSlots)), other)
}

func TestReadyUsesTheFileWhenItsContextEnds(t *testing.T) {
	hung := serve(t, func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
	file := filepath.Join(t.TempDir(), "topology.json")
	cache := startCache(t, Config{Endpoints: []string{hung.URL}, File: file, Logger: quiet})
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_, err := cache.Ready(ctx)
	equal(t, errors.Is(err, ErrNoTopology) && errors.Is(err, context.Canceled), true)

	must(0, writeTopologyFile(file, build(3, self, 7)))
	equal(t, must(cache.Ready(ctx)).Version(), Version{1, 3})
	_, isConfirmed := cache.PollAge()
	equal(t, isConfirmed, false)
}
