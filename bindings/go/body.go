// The bodies of requests and responses across several attempts.

package mandoline

import (
	"context"
	"io"
	"net/http"
	"time"
)

// discardTimeout keeps a task that stalls within a refusal from holding up the request. The body
// normally arrives with the header.
const discardTimeout = 100 * time.Millisecond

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
