package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"slotkeeper"
)

// A state has the request IDs of each counter in a slot.
type state map[string][]string

// counters is the application of the worker.
type counters struct {
	address, store string

	mu     sync.Mutex
	states map[int]state
}

func (c *counters) count(w http.ResponseWriter, r *http.Request) {
	slot, name, id := slotkeeper.OwnershipFrom(r.Context()).Slot, r.PathValue("name"), r.PathValue("id")
	c.mu.Lock()
	if c.states[slot] == nil {
		c.states[slot] = state{}
	}
	if ids := c.states[slot][name]; !slices.Contains(ids, id) {
		c.states[slot][name] = append(ids, id)
	}
	position := slices.Index(c.states[slot][name], id) + 1
	c.mu.Unlock()
	if ms, err := strconv.Atoi(r.URL.Query().Get("hold_ms")); err == nil {
		time.Sleep(time.Duration(ms) * time.Millisecond)
	}
	fmt.Fprint(w, position)
}

func (c *counters) echo(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	w.Header().Set("Echo-Worker", c.address)
	w.Header().Set("Echo-Request", r.Method+" "+r.RequestURI)
	w.Header().Set("Echo-Host", r.Host)
	w.Header()["Echo-Test"] = r.Header["Test"]
	w.WriteHeader(http.StatusCreated)
	w.Write(body)
}

func (c *counters) acquire(ctx context.Context, slots map[int]uint64) error {
	body, err := c.post(ctx, "/acquire", map[string]any{"worker": c.address, "ranges": toRanges(slots)})
	if err != nil {
		return err
	}
	var saved struct {
		States map[int]state `json:"states"`
	}
	if err := json.Unmarshal(body, &saved); err != nil {
		return err
	}
	c.replace(slots, saved.States)
	return nil
}

func (c *counters) release(ctx context.Context, slots map[int]uint64) error {
	states := make(map[int]state)
	c.mu.Lock()
	for slot := range slots {
		if len(c.states[slot]) > 0 {
			states[slot] = c.states[slot]
		}
	}
	c.mu.Unlock()
	request := map[string]any{"worker": c.address, "ranges": toRanges(slots), "states": states}
	if _, err := c.post(ctx, "/release", request); err != nil {
		return err
	}
	c.replace(slots, nil)
	return nil
}

func (c *counters) replace(slots map[int]uint64, states map[int]state) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for slot := range slots {
		delete(c.states, slot)
	}
	maps.Copy(c.states, states)
}

func (c *counters) post(ctx context.Context, path string, value any) ([]byte, error) {
	body, err := json.Marshal(value)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.store+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("POST %s: %s", path, resp.Status)
	}
	return io.ReadAll(resp.Body)
}

// toRanges returns the slots as [first, last, ownership number].
func toRanges(slots map[int]uint64) (ranges [][3]uint64) {
	for slot := range uint64(slotkeeper.Slots) {
		number, ok := slots[int(slot)]
		switch n := len(ranges) - 1; {
		case !ok:
		case n >= 0 && ranges[n][1] == slot-1 && ranges[n][2] == number:
			ranges[n][1] = slot
		default:
			ranges = append(ranges, [3]uint64{slot, slot, number})
		}
	}
	return ranges
}
