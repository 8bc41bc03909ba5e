// The clerk: a job's newest assignment, and look-ups in it.

package mandoline

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
)

// Clerk follows the assignment of one job. While no source answers, it routes by the last
// assignment.
type Clerk struct {
	current atomic.Pointer[assignment]
	sources *sources
	health  *sourceHealth
	watcher *watcher
	logger  *slog.Logger

	mu         sync.Mutex // an ownership that joins must miss no assignment
	ownerships []*Ownership

	stop    context.CancelFunc
	closed  <-chan struct{}
	running sync.WaitGroup
}

// State says how current a clerk is.
type State struct {
	// Generation is zero before the first assignment.
	Generation Generation
	// Source is the address of the source that sends updates. If it is empty, the assignment may be
	// outdated.
	Source string
	// Err has the last error of each source that failed. It is nil while a source sends updates.
	Err error
}

// NewClerk starts to follow a job, and returns at once. Each address is the HOST:PORT of a source:
// an assigner, a distributor, or a proxy's --watch-listen. Call [Clerk.Close] to end the clerk.
func NewClerk(job string, addresses []string, opts ...Option) (*Clerk, error) {
	var o options
	for _, set := range opts {
		set(&o)
	}
	logger := cmp.Or(o.logger, slog.Default()).With("job", job)
	sources, err := newSources(job, addresses, &o, logger)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	c := &Clerk{sources: sources, logger: logger, stop: stop, closed: ctx.Done()}
	c.health = &sourceHealth{addresses: sources.addresses, logger: logger, problems: map[string]error{}}
	c.current.Store(emptyAssignment())
	c.watcher = newWatcher(c)
	c.running.Go(func() { c.watcher.run(ctx) })
	c.running.Go(func() { c.watcher.catchUp(ctx) })
	return c, nil
}

// Ready waits for the first assignment. If ctx ends before, the error says what each source
// answered.
func (c *Clerk) Ready(ctx context.Context) error {
	err := c.await(ctx, func(a *assignment) bool { return !a.generation.IsZero() })
	if err != nil {
		return c.explain(fmt.Errorf("job %s: %w: %w", c.sources.job, ErrNoAssignment, err))
	}
	return nil
}

// Route returns a task that has the key. Among several replicas it chooses at random. It takes no
// lock and allocates nothing. The error is [ErrNoAssignment] or [ErrNoTask].
func (c *Clerk) Route(key string) (*Task, error) {
	return c.RouteAt(Hash(key))
}

// RouteAt is [Clerk.Route] for a slice key.
func (c *Clerk) RouteAt(key SliceKey) (*Task, error) {
	return c.current.Load().route(key, nil)
}

// State returns how current the clerk is.
func (c *Clerk) State() State {
	state := State{Generation: c.current.Load().generation}
	select {
	case <-c.closed:
		state.Err = ErrClosed
	default:
		state.Source, state.Err = c.health.status()
	}
	return state
}

// Close ends the watch and waits for its goroutines. Calls that wait for an assignment fail with
// [ErrClosed]. Close may be called twice, and always returns nil.
func (c *Clerk) Close() error {
	c.stop()
	c.running.Wait()
	closeIdleConnections(c.sources.transport)
	return nil
}

// await waits until the current assignment meets a condition.
func (c *Clerk) await(ctx context.Context, condition func(*assignment) bool) error {
	for {
		current := c.current.Load()
		if condition(current) {
			return nil
		}
		select {
		case <-current.replaced:
		case <-c.closed:
			return ErrClosed
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// explain adds the errors of the sources to err, since they are its likely cause.
func (c *Clerk) explain(err error) error {
	if _, problems := c.health.status(); problems != nil {
		return fmt.Errorf("%w; %w", err, problems)
	}
	return err
}

// attach gives the current assignment and all later ones to an ownership.
func (c *Clerk) attach(o *Ownership) {
	c.mu.Lock()
	defer c.mu.Unlock()
	o.advance(c.current.Load())
	c.ownerships = append(c.ownerships, o)
}

// install updates the ownerships first, so that they are never behind the clerk. It runs their
// callbacks last, so that a callback can look up the new owner of a key.
func (c *Clerk) install(source string, next *assignment) {
	c.mu.Lock()
	ownerships := c.ownerships
	for _, o := range ownerships {
		o.advance(next)
	}
	previous := c.current.Swap(next)
	c.mu.Unlock()
	c.health.setLive(source)
	close(previous.replaced)
	for _, o := range ownerships {
		o.announceRemoved()
	}
}
