// Follows one watch at one source, and installs the assignments that it brings.

package mandoline

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	openTimeout    = 5 * time.Second
	silenceTimeout = 10 * time.Second // unless the source names a shorter one
	fullTimeout    = 30 * time.Second // enough for the largest assignment over a slow connection
)

var (
	errSilent = errors.New("the source is silent")
	errNoFull = errors.New("the source did not send the full assignment in time")
	errEnded  = errors.New("the source ended the watch")
	errMisfit = errors.New("a delta does not fit")
)

// stream returns the reason why the watch ended.
func (w *watcher) stream(ctx context.Context, source string) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(openTimeout, func() { cancel(errSilent) })
	defer watchdog.Stop()
	fullTimer := time.AfterFunc(fullTimeout, func() { cancel(errNoFull) })
	defer fullTimer.Stop()

	response, err := w.open(ctx, source)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	defer response.Body.Close()
	events := newEventReader(watchedReader{response.Body, watchdog, silenceTimeoutOf(response)})
	for {
		if !w.needsFull {
			fullTimer.Stop()
		}
		e, err := events.next()
		if err == io.EOF {
			err = errEnded
		}
		if err == nil {
			err = w.handle(source, e)
		}
		if err != nil {
			return cmp.Or(context.Cause(ctx), err)
		}
	}
}

func (w *watcher) open(ctx context.Context, source string) (*http.Response, error) {
	path := "/watch"
	if !w.needsFull {
		path += "?known=" + w.clerk.current.Load().generation.String()
	}
	response, err := w.clerk.sources.call(ctx, http.MethodGet, source, path, nil)
	if err != nil {
		return nil, err
	}
	if kind := response.Header.Get("Content-Type"); !strings.HasPrefix(kind, "text/event-stream") {
		response.Body.Close()
		return nil, fmt.Errorf("the answer is %q, not a watch: check that this is the port of an assigner or a distributor", kind)
	}
	if !w.needsFull {
		w.clerk.health.setLive(source)
	}
	return response, nil
}

// silenceTimeoutOf returns how long a watch may be silent. Only its source knows how often it sends
// a comment.
func silenceTimeoutOf(response *http.Response) time.Duration {
	millis, err := strconv.ParseInt(response.Header.Get("Mandoline-Silence-Timeout-Ms"), 10, 32)
	if err != nil || millis <= 0 {
		return silenceTimeout
	}
	return min(time.Duration(millis)*time.Millisecond, silenceTimeout)
}

func (w *watcher) handle(source string, e event) error {
	if e.name == "gone" {
		return ErrUnknownJob
	}
	if e.name != "full" && e.name != "delta" {
		return nil
	}
	var u update
	if err := json.Unmarshal(e.data, &u); err != nil {
		w.needsFull = true // or the source would send the same delta again
		return fmt.Errorf("invalid %s event: %w", e.name, err)
	}
	switch {
	case u.Job != w.clerk.sources.job:
		return fmt.Errorf("the source sent job %.100q", u.Job)
	case u.Generation.IsZero():
		return fmt.Errorf("invalid %s event: it has no generation", e.name)
	case e.name == "full":
		return w.takeFull(source, &u)
	default:
		return w.takeDelta(source, &u)
	}
}

func (w *watcher) takeFull(source string, full *update) error {
	known := w.clerk.current.Load().generation
	if known.after(full.Generation) {
		err := fmt.Errorf("the source lags: it has generation %v, and the clerk has %v", full.Generation, known)
		if len(w.clerk.sources.addresses) > 1 {
			return err
		}
		w.clerk.health.setFailed(source, err)
		return nil // Another stream from the only source would bring the same.
	}
	if full.Generation == known && !w.needsFull {
		w.clerk.health.setLive(source)
		return nil
	}
	next, err := fullAssignment(full)
	if err != nil {
		return fmt.Errorf("invalid assignment: %w", err)
	}
	w.needsFull = false
	w.clerk.install(source, next)
	return nil
}

func (w *watcher) takeDelta(source string, delta *update) error {
	if w.needsFull {
		return errors.New("the source sent a delta before the full assignment")
	}
	current := w.clerk.current.Load()
	if !delta.Generation.after(current.generation) {
		return nil
	}
	next, err := current.apply(delta)
	if err != nil {
		w.needsFull = true
		return fmt.Errorf("%w: %w", errMisfit, err)
	}
	w.hadMisfit = false
	w.clerk.install(source, next)
	return nil
}

// watchedReader gives the source a timeout for each read.
type watchedReader struct {
	io.Reader
	watchdog *time.Timer
	timeout  time.Duration
}

func (r watchedReader) Read(p []byte) (int, error) {
	r.watchdog.Reset(r.timeout)
	defer r.watchdog.Stop()
	return r.Reader.Read(p)
}
