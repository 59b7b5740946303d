package slotkeeper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"
	"unicode/utf8"
)

// lingerTime lets clients and proxies learn that a stopped worker has no slots.
const lingerTime = 250 * time.Millisecond

type workerKey struct{}

// ListenAndServe runs a worker until the process gets SIGINT or SIGTERM, and then hands its slots over, as
// [Worker.ListenAndServe] does. It answers "GET /" as the probe, and passes all other requests to the server's handler,
// which can use [Routed]. A nil server serves [http.DefaultServeMux] at the worker's address.
//
// For another probe path, or for work outside requests, use [NewWorker].
func ListenAndServe(cluster Config, config WorkerConfig, server *http.Server) error {
	// Further signals are ignored until the end, because they would cut the releases off.
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restore()
	w, err := NewWorker(cluster, config)
	if err != nil {
		return err
	}
	server = cmp.Or(server, new(http.Server))
	next := server.Handler
	if next == nil {
		next = http.DefaultServeMux
	}
	server.Handler = http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet && r.URL.Path == "/" {
			w.ServeProbe(rw, r)
		} else {
			next.ServeHTTP(rw, r.WithContext(context.WithValue(r.Context(), workerKey{}, w)))
		}
	})
	return w.ListenAndServe(ctx, server)
}

// Routed is [Worker.Forward] for the worker of [ListenAndServe]. The key is the percent-decoded value of a wildcard in
// the handler's pattern, such as "user" in "/carts/{user}". It replies with status 400 if that is empty or not UTF-8.
func Routed(wildcard string, next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		w, ok := r.Context().Value(workerKey{}).(*Worker)
		if !ok {
			panic("slotkeeper: Routed needs slotkeeper.ListenAndServe; with NewWorker, use Worker.Forward")
		}
		key := r.PathValue(wildcard)
		if key == "" || !utf8.ValidString(key) {
			http.Error(rw, fmt.Sprintf("slotkeeper: the path has no {%s} in UTF-8", wildcard), http.StatusBadRequest)
			return
		}
		w.Forward(func(*http.Request) string { return key }, next).ServeHTTP(rw, r)
	})
}

// ListenAndServe runs server until ctx ends, with TLS if server.TLSConfig is set. It then stops the worker, shuts the
// server down, and closes the worker. It returns nil if the state of all slots was saved and all requests have ended.
// An empty server.Addr stands for the worker's address.
func (w *Worker) ListenAndServe(ctx context.Context, server *http.Server) error {
	defer w.Close()
	server.Addr = cmp.Or(server.Addr, w.config.Address)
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
