package slotkeeper

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"
)

const (
	nodeHeader    = "Slotkeeper-Node"
	clusterHeader = "Slotkeeper-Cluster"
	versionHeader = "Slotkeeper-Version"
	reportType    = "application/vnd.slotkeeper.worker+json"

	probeDelay = 50 * time.Millisecond
	// maxPollAge leaves the cache the time to give up a hung member.
	maxPollAge = 3 * pollWait
	// maxErrorRunes keeps a report below 256 KiB, even if every other slot is working.
	maxErrorRunes = 1000
)

var errNoOwnership = errors.New("the topology has no ownership numbers: a worker needs a cluster with the driver none")

type report struct {
	Version  *string     `json:"version"`
	Working  []slotRange `json:"working"`
	Stopping bool        `json:"stopping"`
	Error    string      `json:"error,omitempty"`
}

// ServeProbe answers the controller's probe. Register it at the cluster's probe path, which is "/" by default.
//
// Do not use it as the platform's readiness or liveness probe. It fails on all workers while the controllers are down,
// although they go on serving.
func (w *Worker) ServeProbe(rw http.ResponseWriter, r *http.Request) {
	// The version and the delay only spare the controller another probe, so neither is a reason to fail.
	version, versionErr := ParseVersion(r.Header.Get(versionHeader))
	lacksVersion := func() bool { return versionErr == nil && !w.state.topology.has(version) }
	_ = w.awaitFor(r.Context(), probeDelay, func() bool { return !lacksVersion() && w.state.runningReleases == 0 })

	w.mu.Lock()
	t, isBehind := w.state.topology, lacksVersion()
	reply := report{Working: w.state.working(), Stopping: w.isStopping}
	w.mu.Unlock()
	// This follows the reading of the state, because the first topology can arrive at any time.
	if err := w.checkAddressee(r.Header); err != nil {
		http.Error(rw, err.Error(), http.StatusServiceUnavailable)
		return
	}
	if t != nil {
		reply.Version = &t.doc.Version
	}

	// The probe shows that a controller runs. After an outage, the cache can back off for so long that the next probes
	// would fail too, and the worker would lose its slots.
	if isBehind || r.Header.Get(nodeHeader) != "" && !w.isCurrent() {
		w.cache.confirmNow()
	}
	status := http.StatusOK
	if err := w.findProblem(r.Context(), reply.Stopping); err != nil {
		status, reply.Error = http.StatusServiceUnavailable, fmt.Sprintf("%.*s", maxErrorRunes, err.Error())
	}
	rw.Header().Set("Content-Type", reportType)
	rw.WriteHeader(status)
	// Only a broken connection can cause an error, and the controller then probes again.
	_ = json.NewEncoder(rw).Encode(reply)
}

// checkAddressee returns an error if the probe is meant for another process.
func (w *Worker) checkAddressee(header http.Header) error {
	if node := header.Get(nodeHeader); node != "" && node != w.config.Address {
		return fmt.Errorf("the address of this worker is %s", w.config.Address)
	}
	if id, t := header.Get(clusterHeader), w.cache.Topology(); id != "" && t != nil && id != t.ClusterID() {
		return fmt.Errorf("this worker belongs to another cluster, whose ID is %s", t.ClusterID())
	}
	return nil
}

func (w *Worker) isCurrent() bool {
	age, ok := w.cache.PollAge()
	return ok && age < maxPollAge
}

func (w *Worker) findProblem(ctx context.Context, isStopping bool) error {
	switch {
	case isStopping:
		return errors.New("the worker is stopping")
	case w.cache.ctx.Err() != nil:
		return errors.New("the worker is closed")
	case !w.isCurrent():
		reason := cmp.Or(w.cache.Err(), errors.New("no up-to-date controller has responded"))
		return fmt.Errorf("the worker has no current topology: %w", reason)
	case !w.cache.Topology().isNumbered():
		return errNoOwnership
	case w.config.Check != nil:
		return w.config.Check(ctx)
	}
	return nil
}
