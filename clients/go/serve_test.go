package slotkeeper

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"syscall"
	"testing"
	"time"
)

func TestListenAndServeRoutesAndSavesOnASignal(t *testing.T) {
	for _, signal := range []os.Signal{os.Interrupt, syscall.SIGTERM} {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		address := listener.Addr().String()
		listener.Close()
		m := &member{topology: build(1, address, 7)}
		cluster := Config{Endpoints: []string{serve(t, m.ServeHTTP).URL}, Logger: quiet}
		var released map[int]uint64
		config := WorkerConfig{
			Address: address, StopTimeout: time.Millisecond,
			Release: func(_ context.Context, slots map[int]uint64) error { released = slots; return nil },
		}
		mux := http.NewServeMux()
		mux.Handle("/counters/{key}", Routed("key", func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, OwnershipFrom(r.Context()).Slot)
		}))
		ended := make(chan error)
		go func() { ended <- ListenAndServe(cluster, config, &http.Server{Handler: mux}) }()
		get := func(path string) (int, string) {
			resp, err := http.Get("http://" + address + path)
			if err != nil {
				return 0, err.Error()
			}
			defer resp.Body.Close()
			return resp.StatusCode, string(must(io.ReadAll(resp.Body)))
		}

		eventually(t, func() bool { status, _ := get("/"); return status == http.StatusOK })
		// Redis puts the hash tag 3560 into slot 0.
		_, slot := get("/counters/a%2F%7B3560%7D?x=1")
		equal(t, slot, "0")
		status, _ := get("/counters/%FF")
		equal(t, status, http.StatusBadRequest)
		must(0, must(os.FindProcess(os.Getpid())).Signal(signal))
		equal(t, <-ended, nil)
		equal(t, released, map[int]uint64{0: 7, 1: 7})
	}
}
