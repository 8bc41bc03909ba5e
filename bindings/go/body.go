// The bodies of requests and responses across several attempts.

package mandoline

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"time"
)

// discardTimeout keeps a task that stalls within a refusal from holding up the request. The body
// normally arrives with the header.
const discardTimeout = 100 * time.Millisecond

// stallTimeout is how long a read may wait for a task that has left the job. The loss alone is no
// reason to cut a body: a task that is only cut off from the assigners goes on sending, and one that
// has left in order has 10 s by default to finish its work.
const stallTimeout = 15 * time.Second

var errStalled = errors.New("the task left the job in the middle of its response")

// requestBody gives each attempt a body of its own. The attempt closes it.
type requestBody struct {
	request *http.Request
	used    bool
}

func (b *requestBody) open() (io.ReadCloser, error) {
	if b.used && b.request.GetBody != nil {
		return b.request.GetBody()
	}
	b.used = true
	return b.request.Body, nil
}

// closeIfUnused keeps the promise of a RoundTripper to close the body, also if there was no
// attempt.
func (b *requestBody) closeIfUnused() {
	if !b.used && b.request.Body != nil {
		b.request.Body.Close()
	}
}

func isReplayable(request *http.Request) bool {
	return request.Body == nil || request.Body == http.NoBody || request.GetBody != nil
}

// discard reads a short body to its end, so that the connection can be used again.
func discard(response *http.Response) {
	giveUp := time.AfterFunc(discardTimeout, func() { response.Body.Close() })
	io.CopyN(io.Discard, response.Body, errorBytesMax)
	if giveUp.Stop() {
		response.Body.Close()
	}
}

// cancelOnClose keeps a request's context alive until the response's body is closed.
func cancelOnClose(body io.ReadCloser, cancel context.CancelFunc) io.ReadCloser {
	wrapped := cancelingBody{body, cancel}
	if upgraded, ok := body.(io.Writer); ok { // after 101 Switching Protocols
		return struct {
			io.ReadCloser
			io.Writer
		}{wrapped, upgraded}
	}
	return wrapped
}

type cancelingBody struct {
	io.ReadCloser
	cancel context.CancelFunc
}

func (b cancelingBody) Close() error {
	defer b.cancel()
	return b.ReadCloser.Close()
}

// watchedBody fails a read that stalls after its task has left the job. A frozen machine never
// closes its connections.
type watchedBody struct {
	io.ReadCloser
	isTaskLost func() bool
	check      *time.Timer // runs only during a read, so a caller that reads slowly is no stall
	isReading  atomic.Bool
	isCut      atomic.Bool
}

func watchBody(body io.ReadCloser, isTaskLost func() bool) io.ReadCloser {
	b := &watchedBody{ReadCloser: body, isTaskLost: isTaskLost}
	b.check = time.AfterFunc(time.Hour, b.cutIfLost)
	b.check.Stop()
	return b
}

func (b *watchedBody) Read(p []byte) (int, error) {
	b.isReading.Store(true)
	b.check.Reset(stallTimeout)
	n, err := b.ReadCloser.Read(p)
	b.isReading.Store(false)
	b.check.Stop()
	if err != nil && b.isCut.Load() {
		err = errStalled
	}
	return n, err
}

func (b *watchedBody) cutIfLost() {
	if !b.isReading.Load() {
		return
	}
	if b.isTaskLost() {
		b.isCut.Store(true)
		b.Close()
	} else {
		b.check.Reset(stallTimeout)
	}
}
