// Decides which source a clerk asks, and when. docs/internals/protocol.md, section 6, has the
// rules.

package mandoline

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"
)

const (
	backoffFirst = 100 * time.Millisecond // callers do not notice it
	backoffMax   = 5 * time.Second        // a node can take the attempts of all its watchers at this pace
	lagTimeout   = 500 * time.Millisecond // for a source to send a generation that a task has
	lagRest      = 30 * time.Second       // a generation that never existed must not cause much traffic
)

var errLags = errors.New("the source lags behind a generation that a task has")

type watcher struct {
	clerk *Clerk

	// Only the current stream, and run between streams, use these.
	needsFull bool // the next request names no known generation
	hadMisfit bool // the last delta did not fit

	mu     sync.Mutex
	wanted Generation    // the newest generation that a task has named since catchUp last looked
	wake   chan struct{} // tells catchUp that wanted is set
	lags   chan struct{} // tells run to leave its source, or to end its pause
}

func newWatcher(clerk *Clerk) *watcher {
	return &watcher{clerk: clerk, needsFull: true, wake: make(chan struct{}, 1), lags: make(chan struct{})}
}

// run follows one source after another until ctx ends.
func (w *watcher) run(ctx context.Context) {
	addresses := w.clerk.sources.addresses
	turn, failures := 0, 0
	for {
		source, began, known := addresses[turn], time.Now(), w.clerk.current.Load().generation
		err := w.follow(ctx, source)
		if ctx.Err() != nil {
			return
		}
		w.clerk.health.setFailed(source, err)
		if errors.Is(err, errMisfit) && !w.hadMisfit {
			w.hadMisfit = true
			continue // The same source gets one chance to send everything.
		}
		if w.clerk.current.Load().generation != known || time.Since(began) >= backoffMax {
			failures = 0
		}
		select {
		case <-time.After(backoff(failures / len(addresses))):
			failures++
		case <-w.lags:
			failures = 0 // A task gets assignments, so the sources may be back.
		case <-ctx.Done():
			return
		}
		turn = (turn + 1) % len(addresses)
	}
}

// follow streams from a source until the stream fails or the source lags.
func (w *watcher) follow(ctx context.Context, source string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ended := make(chan error)
	go func() { ended <- w.stream(ctx, source) }()
	for {
		select {
		case err := <-ended:
			return err
		case <-w.lags:
			if len(w.clerk.sources.addresses) > 1 {
				cancel()
				<-ended
				return errLags
			}
		}
	}
}

// want notes a generation that a task has named.
func (w *watcher) want(generation Generation) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if generation.after(w.wanted) && generation.after(w.clerk.current.Load().generation) {
		w.wanted = generation
		select {
		case w.wake <- struct{}{}:
		default:
		}
	}
}

// catchUp looks for each wanted generation until ctx ends.
func (w *watcher) catchUp(ctx context.Context) {
	for {
		select {
		case <-w.wake:
		case <-ctx.Done():
			return
		}
		w.mu.Lock()
		wanted := w.wanted
		w.wanted = Generation{}
		w.mu.Unlock()
		w.seek(ctx, wanted)
	}
}

// seek changes the source once a second until the generation arrives. After one round it rests.
func (w *watcher) seek(ctx context.Context, wanted Generation) {
	arrives := func(timeout time.Duration) bool {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return w.clerk.await(ctx, func(a *assignment) bool { return !wanted.after(a.generation) }) == nil
	}
	for range w.clerk.sources.addresses {
		if arrives(lagTimeout) {
			return
		}
		select {
		case w.lags <- struct{}{}:
		case <-ctx.Done():
			return
		}
		if arrives(lagTimeout) {
			return
		}
	}
	arrives(lagRest)
}

// backoff returns the pause after so many rounds in which every source failed.
func backoff(rounds int) time.Duration {
	longest := min(backoffFirst<<min(rounds, 16), backoffMax)
	return longest/2 + rand.N(longest/2)
}
