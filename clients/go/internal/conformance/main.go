// Conformance is the program that clients/conformance/README.md describes.
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"slotkeeper"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	config, err := readConfig()
	if err != nil {
		return err
	}
	mux := http.NewServeMux()
	server := &http.Server{Addr: os.Getenv("LISTEN"), Handler: mux}
	if os.Getenv("STORE_URL") == "" {
		cache, err := slotkeeper.NewCache(config)
		if err != nil {
			return err
		}
		defer cache.Close()
		handleClient(mux, cache)
		return server.ListenAndServe()
	}

	var stopTimeout time.Duration
	if ms := os.Getenv("STOP_TIMEOUT_MS"); ms != "" {
		if stopTimeout, err = time.ParseDuration(ms + "ms"); err != nil {
			return fmt.Errorf("STOP_TIMEOUT_MS: %w", err)
		}
	}
	app := &counters{address: server.Addr, store: os.Getenv("STORE_URL"), states: make(map[int]state)}
	worker, err := slotkeeper.NewWorker(config, slotkeeper.WorkerConfig{
		Address: server.Addr, Acquire: app.acquire, Release: app.release, StopTimeout: stopTimeout,
	})
	if err != nil {
		return err
	}
	handleClient(mux, worker.Cache())
	name := func(r *http.Request) string { return r.PathValue("name") }
	mux.HandleFunc("GET /{$}", worker.ServeProbe)
	mux.Handle("PUT /counters/{name}/{id}", worker.Forward(name, http.HandlerFunc(app.count)))
	mux.Handle("/echo/{name}", worker.Forward(name, http.HandlerFunc(app.echo)))

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	return worker.ListenAndServe(ctx, server)
}

func readConfig() (slotkeeper.Config, error) {
	config := slotkeeper.Config{
		Endpoints: []string{os.Getenv("SLOTKEEPER_ENDPOINT")},
		Cluster:   os.Getenv("SLOTKEEPER_CLUSTER"),
		Token:     os.Getenv("SLOTKEEPER_TOKEN"),
		File:      os.Getenv("TOPOLOGY_FILE"),
	}
	if path := os.Getenv("CA_FILE"); path != "" {
		pem, err := os.ReadFile(path)
		if err != nil {
			return config, err
		}
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		if !config.TLS.RootCAs.AppendCertsFromPEM(pem) {
			return config, fmt.Errorf("%s has no certificate", path)
		}
	}
	return config, nil
}

func handleClient(mux *http.ServeMux, cache *slotkeeper.Cache) {
	mux.HandleFunc("GET /status", func(w http.ResponseWriter, _ *http.Request) {
		status := map[string]any{"version": nil, "cluster_id": nil, "error": nil}
		if t := cache.Topology(); t != nil {
			status["version"], status["cluster_id"] = t.Version().String(), t.ClusterID()
		}
		if err := cache.Err(); err != nil {
			status["error"] = err.Error()
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(status)
	})
	mux.HandleFunc("POST /routes", func(w http.ResponseWriter, r *http.Request) {
		keys, err := io.ReadAll(r.Body)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		if len(keys) == 0 {
			return
		}
		for _, key := range strings.Split(string(bytes.TrimSuffix(keys, []byte("\n"))), "\n") {
			owner, err := cache.Route(key)
			if err != nil {
				owner = "-"
			}
			fmt.Fprintln(w, owner)
		}
	})
}
