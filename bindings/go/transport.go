// The HTTP client that sends each request to its key's owner.

package mandoline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// DefaultTimeout is the default of [Transport.Timeout]. A crashed task's keys get a new owner well
	// within it.
	DefaultTimeout = 10 * time.Second
	// lossCheckAfter spares most requests a goroutine, since their answers come sooner.
	lossCheckAfter = 100 * time.Millisecond
	// breaksMax allows one retry, so that a fatal request ends at most two tasks.
	breaksMax = 2
)

var (
	errLost     = errors.New("it left the job before it answered")
	errBrokeOff = errors.New("it broke off before it answered")
)

var defaultBase = &http.Transport{
	// A dead host must not use up the time for finding the next owner. Two seconds allow for one lost
	// packet.
	DialContext:         (&net.Dialer{Timeout: 2 * time.Second}).DialContext,
	TLSHandshakeTimeout: 10 * time.Second,
	MaxIdleConnsPerHost: 256, // the default of 2 makes a busy caller reconnect all the time
	IdleConnTimeout:     90 * time.Second,
	ForceAttemptHTTP2:   true,
}

// Transport is an [http.RoundTripper] that sends each request to a task that has the request's key.
// The host in the URL only becomes the Host header.
//
// If a task refuses the request or is unreachable, the transport sends the request again, to the
// key's next owner. If a request breaks off, or its task is lost before it answers, the request may
// have had an effect. It is then sent again only if it is idempotent. After the second such failure
// the transport gives up, because the request may be what crashes its tasks.
//
// GET, HEAD and OPTIONS are idempotent in any job. PUT, DELETE, TRACE and requests with an
// Idempotency-Key header are idempotent only in an affinity job. In an exclusive job, their second
// attempt could undo a write that another client has made after the first.
//
// A request with a body is sent again only if it has GetBody. [http.NewRequest] sets that for
// bodies in memory.
//
// Do not change or copy a Transport after its first use.
type Transport struct {
	// Clerk follows the job. It is required.
	Clerk *Clerk
	// Key finds the key of a request. It is required.
	Key KeyFunc
	// Timeout limits the search for a task that accepts a request. Zero means DefaultTimeout. It does
	// not limit the wait for that task's answer: use the request's context or [http.Client.Timeout].
	Timeout time.Duration
	// Idempotent declares further requests idempotent, in any job. Return true only if a request does
	// no harm when it runs again after other clients' writes. It may be nil.
	Idempotent func(*http.Request) bool
	// Base sends the requests. The default keeps many connections to each task, and uses no proxy. For
	// TLS, use https URLs; the certificate must fit the task's address, or the ServerName of Base's
	// TLS configuration.
	Base http.RoundTripper

	budget retryBudget
}

// RoundTrip implements [http.RoundTripper].
func (t *Transport) RoundTrip(request *http.Request) (*http.Response, error) {
	body := &requestBody{request: request}
	defer body.closeIfUnused()
	if t.Clerk == nil || t.Key == nil {
		return nil, errors.New("mandoline.Transport needs a Clerk and a Key")
	}
	key, err := t.Key(request)
	if err != nil {
		return nil, err
	}
	t.budget.deposit()
	timeout := cmp.Or(t.Timeout, DefaultTimeout)
	search := newSearch(t.Clerk, key, timeout)
	var brokenAt []Task
	for {
		task, failure := search.next()
		if failure == nil {
			isIdempotent := t.isIdempotent(request, search.isExclusive)
			response, err := t.attempt(request, body, task, isIdempotent)
			if err == nil {
				return response, nil
			}
			failure = fmt.Errorf("task %s at %s: %w", task.Name, task.Address, err)
			// One crash often shows as a break and then as a loss.
			isCounted := errors.Is(err, errLost) && slices.Contains(brokenAt, *task)
			if mayHaveActed(err) && !isCounted {
				brokenAt = append(brokenAt, *task)
				search.brokeOff()
			}
			if len(brokenAt) == breaksMax || !t.mayRetry(request, err, isIdempotent) {
				return nil, failure
			}
			// Two idle connections broke, so all may be dead. A wrapped error means that none is left.
			if err == errBrokeOff {
				t.CloseIdleConnections()
			}
		}
		if errors.Is(failure, errLost) {
			search = newSearch(t.Clerk, key, timeout) // A task had accepted the request, so the time starts anew.
		} else if err := search.wait(request.Context(), failure); err != nil {
			return nil, t.Clerk.explain(fmt.Errorf("%w: %w", err, failure))
		}
	}
}

// CloseIdleConnections closes the idle connections of Base.
func (t *Transport) CloseIdleConnections() {
	closeIdleConnections(t.base())
}

// attempt sends the request to one task. A refusal is an error, unless the request cannot be sent
// again.
func (t *Transport) attempt(request *http.Request, body *requestBody, task *Task, isIdempotent bool) (*http.Response, error) {
	out := request.Clone(request.Context())
	out.Host = cmp.Or(request.Host, request.URL.Host)
	out.URL.Scheme, out.URL.Host = cmp.Or(request.URL.Scheme, "http"), task.Address
	var err error
	if out.Body, err = body.open(); err != nil {
		return nil, err
	}
	if !isIdempotent {
		hideIdempotencyKeys(out.Header)
	}
	var response *http.Response
	if isIdempotent && isReplayable(request) {
		response, err = t.sendUnlessLost(out, task)
	} else {
		response, err = t.base().RoundTrip(out)
	}
	if err != nil {
		return nil, err
	}
	if refused := readRefusal(response); refused != nil && isReplayable(request) {
		discard(response)
		return nil, refused
	}
	// After an upgrade the body is the connection, which belongs to the caller.
	if response.StatusCode != http.StatusSwitchingProtocols && response.Body != http.NoBody {
		response.Body = watchBody(response.Body, func() bool { return !t.Clerk.current.Load().has(task) })
	}
	return response, nil
}

// sendUnlessLost gives up with errLost if the task leaves the assignment first. A lost task may
// never answer.
func (t *Transport) sendUnlessLost(request *http.Request, task *Task) (*http.Response, error) {
	ctx, cancel := context.WithCancel(request.Context())
	waiting, stopWaiting := context.WithCancel(ctx)
	defer stopWaiting()
	var decided atomic.Bool // The answer and the loss race. A later loss must not cut the answer's body.
	check := time.AfterFunc(lossCheckAfter, func() {
		isLost := t.Clerk.await(waiting, func(a *assignment) bool { return !a.has(task) }) == nil
		if isLost && !decided.Swap(true) {
			cancel()
		}
	})
	defer check.Stop()

	response, err := t.sendTraced(request.WithContext(ctx), cancel)
	if decided.Swap(true) {
		if err == nil {
			response.Body.Close()
		}
		err = errLost
	}
	if err != nil {
		cancel()
		return nil, err
	}
	response.Body = cancelOnClose(response.Body, cancel)
	return response, nil
}

// sendTraced reveals the breaks that [http.Transport] hides. That transport repeats a GET on one
// idle connection after the other, and reports only the last error. After a crash, that error says
// that the task is unreachable.
func (t *Transport) sendTraced(request *http.Request, cancel context.CancelFunc) (*http.Response, error) {
	var writes atomic.Int32
	var stopped atomic.Bool
	ctx := httptrace.WithClientTrace(request.Context(), &httptrace.ClientTrace{
		WroteHeaders: func() { writes.Add(1) },
		// Base may send several requests on purpose, such as to authenticate.
		GotFirstResponseByte: func() { writes.Store(0) },
		GetConn: func(string) {
			if writes.Load() >= breaksMax {
				stopped.Store(true)
				cancel()
			}
		},
	})
	response, err := t.base().RoundTrip(request.WithContext(ctx))
	if stopped.Load() {
		if err == nil {
			response.Body.Close()
		}
		return nil, errBrokeOff
	}
	if isUnreached(err) && writes.Load() > 0 {
		return nil, fmt.Errorf("%w: %w", errBrokeOff, err)
	}
	return response, err
}

func (t *Transport) mayRetry(request *http.Request, err error, isIdempotent bool) bool {
	if request.Context().Err() != nil || !isReplayable(request) {
		return false
	}
	var refused *refusal
	if isUnreached(err) || errors.As(err, &refused) || errors.Is(err, errLost) {
		return true
	}
	return isIdempotent && t.budget.withdraw()
}

// isIdempotent reports whether the request may take effect twice. In an affinity job it follows
// RFC 9110, 9.2.2, and net/http's convention for other methods.
func (t *Transport) isIdempotent(request *http.Request, isExclusive bool) bool {
	if t.Idempotent != nil && t.Idempotent(request) {
		return true
	}
	switch request.Method {
	case "", http.MethodGet, http.MethodHead, http.MethodOptions:
		return true
	case http.MethodPut, http.MethodDelete, http.MethodTrace:
		return !isExclusive
	}
	_, hasKey := request.Header["Idempotency-Key"]
	return hasKey && !isExclusive
}

func (t *Transport) base() http.RoundTripper {
	if t.Base != nil {
		return t.Base
	}
	return defaultBase
}

// mayHaveActed reports whether the task of a failed attempt may have worked on the request.
func mayHaveActed(err error) bool {
	var refused *refusal
	return errors.Is(err, errBrokeOff) || !(isUnreached(err) || errors.As(err, &refused))
}

func isUnreached(err error) bool {
	var network *net.OpError
	return errors.As(err, &network) && network.Op == "dial"
}

// hideIdempotencyKeys keeps [http.Transport] from repeating a request by itself when a reused
// connection breaks. That transport looks only for the canonical spelling of these headers, while
// servers accept any.
func hideIdempotencyKeys(header http.Header) {
	for _, name := range []string{"Idempotency-Key", "X-Idempotency-Key"} {
		if values, has := header[name]; has {
			delete(header, name)
			header[strings.ToLower(name)] = values
		}
	}
}

func closeIdleConnections(transport http.RoundTripper) {
	(&http.Client{Transport: transport}).CloseIdleConnections()
}
