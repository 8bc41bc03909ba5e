// The server's side: which keys this task owns.

package mandoline

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// registrationTimeout is the wait before a task that is not in the assignment gets a warning. An
// agent registers a healthy server within about a second.
const registrationTimeout = 10 * time.Second

// Ownership tells a server which keys it owns, and reports its load. It does not register the
// server: `mandoline agent` does that.
//
// While a change spreads, two tasks may both take a key for theirs. So an Ownership owns no key of
// an exclusive job.
type Ownership struct {
	clerk   *Clerk
	task    string
	load    loadSample
	stop    context.CancelFunc
	running sync.WaitGroup

	holdings  atomic.Pointer[holdings]
	mu        sync.Mutex // guards callbacks
	callbacks []func(RemovedKeys)
}

// NewOwnership follows the keys of one task, and returns at once. The task is given by its address
// (HOST:PORT) or its name, exactly as the agent registers them. Call [Ownership.Close] before you
// close the clerk.
func NewOwnership(clerk *Clerk, task string) *Ownership {
	ctx, stop := context.WithCancel(context.Background())
	o := &Ownership{clerk: clerk, task: task, stop: stop}
	o.holdings.Store(noHoldings())
	clerk.attach(o)
	o.running.Go(func() { (&reporter{clerk: clerk, sample: &o.load}).run(ctx) })
	o.running.Go(func() { o.checkSetup(ctx) })
	return o
}

// Ready waits until the clerk has an assignment. It fails with [ErrExclusive] if the job is
// exclusive. It does not wait for keys, since the agent registers only a server that is already
// healthy.
func (o *Ownership) Ready(ctx context.Context) error {
	if err := o.clerk.Ready(ctx); err != nil {
		return err
	}
	if o.clerk.current.Load().exclusive {
		return fmt.Errorf("job %s: %w", o.clerk.sources.job, ErrExclusive)
	}
	return nil
}

// Owns reports whether this task has the key. It takes no lock, and counts no load.
func (o *Ownership) Owns(key string) bool {
	return o.OwnsAt(Hash(key))
}

// OwnsAt is [Ownership.Owns] for a slice key.
func (o *Ownership) OwnsAt(key SliceKey) bool {
	_, owns := o.SinceAt(key)
	return owns
}

// Since returns the generation since which this task has had the key, or false if it does not have
// the key. The value grows whenever the key has left in between, as [Ownership.OnRemoved]
// describes. So state that was made under another value is stale. Behind the middleware, use
// [SinceFromContext].
func (o *Ownership) Since(key string) (Generation, bool) {
	return o.SinceAt(Hash(key))
}

// SinceAt is [Ownership.Since] for a slice key.
func (o *Ownership) SinceAt(key SliceKey) (Generation, bool) {
	return o.holdings.Load().since(key)
}

// OnRemoved adds a callback for the keys that leave this task. Add it before the server accepts
// requests. Keys also count as removed if they may have left and come back unseen: while the watch
// was broken, when the agent registers anew, or when the cluster is restored. A split or merge of
// slices removes no key.
//
// The task refuses the removed keys from before the call until the callback returns, even if they
// are back. Requests that it accepted earlier may still run.
//
// Callbacks run one at a time, on the goroutine of the clerk's watch. The clerk gets no updates
// meanwhile, so return soon, and do not call [Clerk.Close]. A panic is logged, and the watch goes
// on.
func (o *Ownership) OnRemoved(callback func(RemovedKeys)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.callbacks = append(o.callbacks, callback)
}

// Count adds one request to the load of a key. [Ownership.Middleware] does this for the requests
// that it accepts.
func (o *Ownership) Count(key string) {
	o.CountAt(Hash(key))
}

// CountAt is [Ownership.Count] for a slice key.
func (o *Ownership) CountAt(key SliceKey) {
	o.load.add(key)
}

// Close ends the load reports, and leaves the clerk open. Look-ups and callbacks follow the clerk
// until it closes. Close may be called twice, and always returns nil.
func (o *Ownership) Close() error {
	o.stop()
	o.running.Wait()
	return nil
}

// advance takes the next assignment. The task refuses the removed keys until announceRemoved
// returns.
func (o *Ownership) advance(next *assignment) {
	o.holdings.Store(o.holdings.Load().next(next, o.isSelf))
}

// announceRemoved runs the callbacks, and then admits the keys that are back.
func (o *Ownership) announceRemoved() {
	current := *o.holdings.Load()
	if !current.removing {
		return
	}
	o.mu.Lock()
	callbacks := o.callbacks
	o.mu.Unlock()
	for _, callback := range callbacks {
		o.runCallback(callback, RemovedKeys{current.runs})
	}
	current.removing = false
	o.holdings.Store(&current)
}

func (o *Ownership) runCallback(callback func(RemovedKeys), removed RemovedKeys) {
	defer func() {
		if cause := recover(); cause != nil {
			o.clerk.logger.Error("An OnRemoved callback panicked, so this server may keep stale state",
				"panic", cause, "stack", string(debug.Stack()))
		}
	}()
	callback(removed)
}

func (o *Ownership) isSelf(task *Task) bool {
	return task.Address == o.task || task.Name == o.task
}

// checkSetup logs the mistakes that make a server refuse every request.
func (o *Ownership) checkSetup(ctx context.Context) {
	if err := o.Ready(ctx); err != nil {
		if errors.Is(err, ErrExclusive) {
			o.clerk.logger.Error("This server refuses all keys", "error", err)
		}
		return
	}
	ctx, cancel := context.WithTimeout(ctx, registrationTimeout)
	defer cancel()
	var tasks []*Task
	err := o.clerk.await(ctx, func(a *assignment) bool {
		tasks = slices.Collect(maps.Values(a.tasks))
		return slices.ContainsFunc(tasks, o.isSelf)
	})
	if !errors.Is(err, context.DeadlineExceeded) {
		return
	}
	var examples []string
	for _, task := range tasks[:min(len(tasks), 5)] {
		examples = append(examples, task.Name+"="+task.Address)
	}
	o.clerk.logger.Warn("This server is not in the assignment, so it owns no key: "+
		"start `mandoline agent` for it, and give NewOwnership the address or name that the agent registers",
		"task", o.task, "registered", examples)
}
