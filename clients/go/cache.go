package slotkeeper

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

var (
	// ErrNoTopology reports that neither a controller nor the topology file has supplied a topology yet.
	ErrNoTopology = errors.New("slotkeeper: no topology is available")
	// ErrClosed reports that a cache or a worker was closed during a wait.
	ErrClosed = errors.New("slotkeeper: closed")
)

// A Config says where the topology comes from. Only Endpoints is required.
type Config struct {
	// Endpoints has the URL of each member of one controller group. An element may list several, separated by commas.
	// HOST:PORT uses HTTPS, unless the host is loopback and TLS is nil.
	Endpoints []string
	// Cluster is the name of the cluster. The default is "default".
	Cluster string
	// Token is a bearer token. The role "client" is enough.
	Token string
	// TLS configures the connections to the members. Set its RootCAs to trust a private certificate authority.
	TLS *tls.Config
	// File is where to keep a copy of the topology, for starting while no controller responds.
	File string
	// Logger gets warnings and errors. The default is slog.Default().
	Logger *slog.Logger
}

// A Cache keeps the newest topology of one cluster in memory. Its lookups never block, and go on working while all
// controllers are down. Its version never decreases. It is safe for concurrent use.
type Cache struct {
	api       *api
	endpoints []string
	file      string
	log       *slog.Logger

	ctx   context.Context // ends with Close
	close context.CancelFunc
	tasks sync.WaitGroup

	topology   atomic.Pointer[Topology] // written with mu held
	askOthers  sync.Once
	endBackoff chan struct{}
	unsaved    chan struct{}

	mu          sync.Mutex
	changed     broadcast
	err         error
	confirmedAt time.Time
	responder   string          // the endpoint that has last confirmed the topology
	confirming  map[string]bool // the endpoints that confirmNow is asking
}

// NewCache returns a cache that follows the topology in the background until [Cache.Close]. It does not wait for a
// controller, and fails only if config is invalid.
func NewCache(config Config) (*Cache, error) {
	if len(config.Endpoints) == 0 {
		return nil, errors.New("slotkeeper: Config.Endpoints is empty")
	}
	api, err := newAPI(config)
	if err != nil {
		return nil, err
	}
	c := &Cache{
		api:        api,
		file:       config.File,
		log:        cmp.Or(config.Logger, slog.Default()),
		endBackoff: make(chan struct{}, 1),
		unsaved:    make(chan struct{}, 1),
		confirming: make(map[string]bool),
	}
	for _, text := range strings.Split(strings.Join(config.Endpoints, ","), ",") {
		endpoint, err := parseEndpoint(strings.TrimSpace(text), config.TLS != nil)
		if err != nil {
			return nil, err
		}
		c.endpoints = append(c.endpoints, endpoint)
	}
	c.ctx, c.close = context.WithCancel(context.Background())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.spawnLocked(c.follow)
	if c.file != "" {
		c.spawnLocked(c.keepFile)
	}
	return c, nil
}

// Close stops the updates. Lookups go on using the last topology.
func (c *Cache) Close() {
	c.mu.Lock()
	c.close()
	c.mu.Unlock()
	c.tasks.Wait()
	c.api.transport.CloseIdleConnections()
}

// Topology returns the current topology, or nil before the first one.
func (c *Cache) Topology() *Topology { return c.topology.Load() }

// Route returns the owner of key as HOST:PORT. Its error wraps [ErrNoTopology] or [ErrUnassigned].
func (c *Cache) Route(key string) (string, error) {
	t := c.Topology()
	if t == nil {
		return "", c.explainNoTopology()
	}
	return t.Route(key)
}

// Ready waits for the first topology. If ctx ends first, it uses the topology file, or returns an error that wraps
// [ErrNoTopology] and has the reason.
func (c *Cache) Ready(ctx context.Context) (*Topology, error) {
	t, err := c.WaitForChange(ctx, Version{})
	if err == nil {
		return t, nil
	}
	c.fallBackToFile()
	if t := c.Topology(); t != nil {
		return t, nil
	}
	return nil, fmt.Errorf("%w (%w)", c.explainNoTopology(), err)
}

// WaitForChange returns the current topology once it is newer than after. It fails with the error of ctx, or with
// [ErrClosed].
func (c *Cache) WaitForChange(ctx context.Context, after Version) (*Topology, error) {
	for {
		c.mu.Lock()
		t, changed := c.Topology(), c.changed.next()
		c.mu.Unlock()
		if t != nil && t.Version().Compare(after) > 0 {
			return t, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-c.ctx.Done():
			return nil, ErrClosed
		}
	}
}

// Err returns why the last poll failed, or nil if it succeeded.
func (c *Cache) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// PollAge returns the time since a member that was in contact with a leader last confirmed the topology. That is about
// 3 s at most while all is well. Before the first such poll, ok is false.
func (c *Cache) PollAge() (age time.Duration, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.confirmedAt.IsZero() {
		return 0, false
	}
	return time.Since(c.confirmedAt), true
}

func (c *Cache) explainNoTopology() error {
	return fmt.Errorf("%w: %w", ErrNoTopology, cmp.Or(c.Err(), errors.New("no controller has responded yet")))
}

// spawnLocked runs task in a goroutine for which Close waits, unless the cache is closed.
func (c *Cache) spawnLocked(task func()) {
	if c.ctx.Err() == nil {
		c.tasks.Add(1)
		go func() {
			defer c.tasks.Done()
			task()
		}()
	}
}

// store keeps t unless the cache already has its version: several requests can be under way at once.
func (c *Cache) store(t *Topology) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cached := c.Topology(); cached != nil {
		if err := checkSameCluster(cached, t); err != nil || cached.has(t.Version()) {
			return err
		}
	}
	c.topology.Store(t)
	c.changed.notify()
	nudge(c.unsaved)
	return nil
}

// keepFile writes the file apart from the polls, which a slow disk would otherwise delay.
func (c *Cache) keepFile() {
	for c.ctx.Err() == nil || len(c.unsaved) > 0 {
		select {
		case <-c.unsaved:
			if err := writeTopologyFile(c.file, c.Topology()); err != nil {
				c.log.Warn("slotkeeper: cannot write the topology file", "file", c.file, "error", err)
			}
		case <-c.ctx.Done():
		}
	}
}

// readFile returns the saved topology, or nil.
func (c *Cache) readFile() *Topology {
	if c.file == "" {
		return nil
	}
	t, err := readTopologyFile(c.file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		c.log.Warn("slotkeeper: ignoring the topology file", "file", c.file, "error", err)
	}
	return t
}

// fallBackToFile is for when the controllers have had a chance to respond, because the file may be old.
func (c *Cache) fallBackToFile() {
	if c.Topology() != nil {
		return
	}
	saved := c.readFile()
	if saved == nil {
		return
	}
	c.mu.Lock()
	isUsed := c.topology.CompareAndSwap(nil, saved)
	c.changed.notify()
	c.mu.Unlock()
	if isUsed {
		c.log.Warn("slotkeeper: no controller has supplied a topology; using the file",
			"file", c.file, "version", saved.doc.Version)
	}
}
