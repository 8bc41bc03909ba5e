// The search for a task that accepts a request: which task to ask next, and what to wait for before
// that.

package mandoline

import (
	"context"
	"errors"
	"slices"
	"time"
)

// Tasks and callers get an assignment at the same moment, so the first pause is nearly always
// enough.
const (
	pauseFirst = 5 * time.Millisecond
	pauseMax   = 320 * time.Millisecond
)

// pauseAfterBreak comes before a task that broke off is asked again. A dying process accepts
// connections for a moment, and would use up the only retry.
const pauseAfterBreak = 80 * time.Millisecond

type search struct {
	clerk       *Clerk
	key         SliceKey
	deadline    time.Time
	pause       time.Duration
	asked       *Task      // the task of the last attempt
	askedBy     Generation // the generation that chose it
	isExclusive bool       // whether the job was exclusive in that generation
}

func newSearch(clerk *Clerk, key SliceKey, timeout time.Duration) *search {
	return &search{clerk: clerk, key: key, deadline: time.Now().Add(timeout), pause: pauseFirst}
}

// next returns the task to ask. It prefers another replica to the one that was just asked.
func (s *search) next() (*Task, error) {
	current := s.clerk.current.Load()
	task, err := current.route(s.key, s.asked)
	if current.generation.after(s.askedBy) {
		s.pause = pauseFirst
	}
	s.asked, s.askedBy, s.isExclusive = task, current.generation, current.exclusive
	return task, err
}

// brokeOff lengthens the next pause, unless another replica can take the request.
func (s *search) brokeOff() {
	if len(s.clerk.current.Load().ownersOf(s.key)) == 1 {
		s.pause = pauseAfterBreak
	}
}

// wait returns when another attempt can succeed after this failure. After the deadline it returns
// ErrTimeout.
func (s *search) wait(ctx context.Context, failure error) error {
	limited, cancel := context.WithDeadline(ctx, s.deadline)
	defer cancel()
	err := s.waitForChange(limited, failure)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case limited.Err() != nil:
		return ErrTimeout
	default:
		return err
	}
}

func (s *search) waitForChange(ctx context.Context, failure error) error {
	if s.askedBy.IsZero() {
		// Any assignment ends this wait, so that a job without tasks fails with ErrNoTask.
		return s.clerk.await(ctx, func(a *assignment) bool { return !a.generation.IsZero() })
	}
	if s.asked == nil {
		return s.clerk.await(ctx, func(a *assignment) bool { return len(a.ownersOf(s.key)) > 0 })
	}
	var refused *refusal
	if !errors.As(failure, &refused) || refused.reason == notReady || s.askedBy.after(refused.generation) {
		// The task may come back or catch up, or another task may get the key.
		return s.backOff(ctx)
	}
	told := refused.generation
	s.clerk.watcher.want(told)
	if refused.reason == notOwner && told.after(s.askedBy) {
		return s.clerk.await(ctx, func(a *assignment) bool { return !told.after(a.generation) })
	}
	// By the task's assignment nobody accepts the request, so only a later one can help.
	return s.clerk.await(ctx, func(a *assignment) bool { return a.generation.after(told) && !a.isReleasing(s.key) })
}

// backOff waits for a growing pause, or until the task has lost the key.
func (s *search) backOff(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, s.pause)
	defer cancel()
	s.pause = min(2*s.pause, pauseMax)
	err := s.clerk.await(ctx, func(a *assignment) bool {
		return !slices.ContainsFunc(a.ownersOf(s.key), func(owner *Task) bool { return *owner == *s.asked })
	})
	if errors.Is(err, ErrClosed) {
		return err
	}
	return nil
}
