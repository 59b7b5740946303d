package slotkeeper

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"time"
)

const (
	pollWait      = 3 * time.Second
	stalePollWait = time.Second
	// responseTimeout is what a member gets beyond the wait of a poll, so that a client leaves a hung one within 5 s.
	responseTimeout = 1500 * time.Millisecond
	connectTimeout  = 2 * time.Second
	othersTimeout   = time.Second
	maxOthersPause  = 16 * time.Second
	minBackoff      = 100 * time.Millisecond
	maxBackoff      = 10 * time.Second
	// shuffleInterval is the average time after which a client picks a member again, so that a new one gets its share.
	shuffleInterval = 10 * time.Minute
)

// A poll is a request for what follows the cached topology.
type poll struct {
	wait       time.Duration
	allowStale bool // a member without a leader may respond, which confirms nothing
	full       bool // no delta
}

func (p poll) target(base *Topology) string {
	query := url.Values{}
	if !p.allowStale {
		query.Set("max_stale", "10s")
	}
	if base != nil {
		query.Set("after", base.Version().String())
		query.Set("wait", fmt.Sprintf("%dms", p.wait.Milliseconds()))
		query.Set("delta", strconv.FormatBool(!p.full))
	}
	return "/topology?" + query.Encode()
}

func shuffled(endpoints []string) []string {
	order := slices.Clone(endpoints)
	rand.Shuffle(len(order), func(i, j int) { order[i], order[j] = order[j], order[i] })
	return order
}

// follow polls one member after another until the cache is closed.
func (c *Cache) follow() {
	var (
		order           []string
		shuffleAt       time.Time
		index, failures int
		backoff         = minBackoff
		retryAfter      time.Duration
		warned          = make(map[int]bool) // by status, or 0 for other errors
	)
	for c.ctx.Err() == nil {
		started := time.Now()
		if failures == 0 && started.After(shuffleAt) {
			order, shuffleAt = shuffled(c.endpoints), started.Add(shuffleInterval/2+rand.N(shuffleInterval))
		}
		p := poll{wait: pollWait}
		if failures >= len(order) {
			// A member that has lost its leader is better than none.
			p = poll{wait: stalePollWait, allowStale: true}
		}
		before := c.Topology()
		err := c.poll(order[index], p)
		if c.ctx.Err() != nil {
			return
		}
		if err == nil {
			c.setErr(nil)
			failures, backoff, retryAfter = 0, minBackoff, 0
			clear(warned)
			if c.Topology() == before {
				// A proxy, or a member that is shutting down, may end each long poll at once.
				sleep(c.ctx, minBackoff-time.Since(started), nil)
			}
			continue
		}

		refusal := new(statusError)
		errors.As(err, &refusal)
		err = c.api.explain(order[index], err)
		c.setErr(err)
		if !warned[refusal.status] {
			warned[refusal.status] = true
			c.log.Warn("slotkeeper: cannot refresh the topology; retrying", "error", err)
		}
		index, failures, retryAfter = (index+1)%len(order), failures+1, max(retryAfter, refusal.retryAfter)
		delay := minBackoff
		if failures%len(order) == 0 {
			c.fallBackToFile()
			backoff = min(2*backoff, maxBackoff)
			delay, retryAfter = max(backoff/2+rand.N(backoff/2), min(retryAfter, maxBackoff)), 0
		}
		sleep(c.ctx, delay, c.endBackoff)
	}
}

func (c *Cache) setErr(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.err = err
}

func (c *Cache) poll(endpoint string, p poll) error {
	base := c.Topology()
	t, err := c.fetch(c.ctx, endpoint, p.target(base), base, p.wait+responseTimeout)
	if errors.Is(err, errInvalidDelta) && !p.full {
		p.full = true
		return c.poll(endpoint, p)
	}
	if err != nil {
		return err
	}
	if err := c.accept(endpoint, t); err != nil || p.allowStale {
		return err
	}
	return c.confirm(endpoint, t)
}

// fetch returns the topology that a member has. That is base if the member reports no change.
func (c *Cache) fetch(ctx context.Context, endpoint, target string, base *Topology, timeout time.Duration) (*Topology, error) {
	body, err := c.api.send(ctx, http.MethodGet, endpoint, target, timeout)
	switch {
	case err != nil:
		return nil, err
	case body == nil && base != nil:
		return base, nil
	}
	return parseResponse(base, body)
}

// accept stores the topology of a successful response. The first one may come from an abandoned group, or be older
// than the file, so no response is used until it has been compared with those.
func (c *Cache) accept(endpoint string, t *Topology) error {
	if cached := c.Topology(); cached != nil {
		if err := checkSameCluster(cached, t); err != nil {
			return err
		}
	}
	var err error
	c.askOthers.Do(func() { err = c.store(c.findNewest(endpoint, t)) })
	if err != nil {
		return err
	}
	return c.store(t)
}

// findNewest returns the newest of first, the file, and the topologies of the members other than endpoint.
func (c *Cache) findNewest(endpoint string, first *Topology) *Topology {
	ctx, cancel := context.WithTimeout(c.ctx, othersTimeout)
	defer cancel()
	target := poll{allowStale: true, full: true}.target(first)
	others := make([]*Topology, len(c.endpoints))
	var requests sync.WaitGroup
	for i, other := range c.endpoints {
		if other != endpoint {
			requests.Add(1)
			go func() {
				defer requests.Done()
				others[i], _ = c.fetch(ctx, other, target, first, othersTimeout)
			}()
		}
	}
	requests.Wait()
	c.mu.Lock()
	for i, other := range c.endpoints {
		if other != endpoint && others[i] == nil {
			c.spawnLocked(func() { c.askAgain(other) })
		}
	}
	c.mu.Unlock()

	newest := first
	for _, t := range append(others, c.readFile()) {
		if t != nil && t.ClusterID() == first.ClusterID() && !newest.has(t.Version()) {
			newest = t
		}
	}
	return newest
}

// askAgain polls a member that has not answered findNewest, because it may be the only one of a new group.
func (c *Cache) askAgain(endpoint string) {
	for pause := othersTimeout; pause <= maxOthersPause; pause *= 2 {
		sleep(c.ctx, pause, nil)
		if c.ctx.Err() != nil || c.poll(endpoint, poll{allowStale: true}) == nil {
			return
		}
	}
}

// confirm records that a member with a leader has t. That says nothing if the member belongs to an abandoned group.
func (c *Cache) confirm(endpoint string, t *Topology) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cached := c.Topology().Version(); t.Version().Generation < cached.Generation {
		return fmt.Errorf("the member has version %s, of a generation before that of %s", t.Version(), cached)
	}
	c.confirmedAt, c.responder = time.Now(), endpoint
	return nil
}

// confirmNow polls all members in the background, even if follow is backing off or waits for a hung one.
// It leaves the reporting of errors to follow, as askAny does.
func (c *Cache) confirmNow() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, endpoint := range c.endpoints {
		if c.confirming[endpoint] {
			continue
		}
		c.confirming[endpoint] = true
		c.spawnLocked(func() {
			if c.poll(endpoint, poll{}) == nil && c.Err() != nil {
				nudge(c.endBackoff)
			}
			c.mu.Lock()
			defer c.mu.Unlock()
			delete(c.confirming, endpoint)
		})
	}
}

// catchUp gets every change that was committed before the call, unless no member can confirm that.
func (c *Cache) catchUp(ctx context.Context) {
	c.askAny(func(endpoint string) error {
		t, err := c.fetch(ctx, endpoint, "/topology?consistency=linearizable", nil, pollWait+responseTimeout)
		if err != nil {
			return err
		}
		if err := c.accept(endpoint, t); err != nil {
			return err
		}
		return c.confirm(endpoint, t)
	})
}

// requestProbe asks the controller to probe a worker now, and waits for that.
func (c *Cache) requestProbe(ctx context.Context, address string) {
	c.askAny(func(endpoint string) error {
		_, err := c.api.send(ctx, http.MethodPost, endpoint, "/nodes/"+url.PathEscape(address)+"/probe", responseTimeout)
		return err
	})
}

// askAny tries the members until one succeeds. It starts with the one that is known to respond.
func (c *Cache) askAny(ask func(endpoint string) error) {
	order := shuffled(c.endpoints)
	c.mu.Lock()
	first := max(slices.Index(order, c.responder), 0)
	c.mu.Unlock()
	for i := range order {
		if ask(order[(first+i)%len(order)]) == nil {
			return
		}
	}
}
