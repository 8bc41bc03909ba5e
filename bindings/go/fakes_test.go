// Scripted sources and tasks without sockets, so that tests run on the fake clock of synctest.

package mandoline

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
)

const allKeys = "0000000000000000..ffffffffffffffff"

// tasksJSON has the tasks a and b, with the sessions 1 and 2.
const tasksJSON = `[{"session":1,"task":"a","address":"a:1"},{"session":2,"task":"b","address":"b:1"}]`

// full returns an event that gives all keys to these sessions. Its extra fields replace the usual
// ones.
func full(generation string, sessions []int, extra ...string) string {
	var replicas []string
	for _, session := range sessions {
		replicas = append(replicas, fmt.Sprintf(`{"session":%d}`, session))
	}
	fields := append([]string{fmt.Sprintf(`"job":"kv","generation":%q,"tasks":%s,"slices":[{"slice":%q,"replicas":[%s]}]`,
		generation, tasksJSON, allKeys, strings.Join(replicas, ","))}, extra...)
	return "event: full\ndata: {" + strings.Join(fields, ",") + "}\n\n"
}

// delta returns an event that moves all keys to a session.
func delta(from, to string, session int, extra ...string) string {
	event := full(to, []int{session}, append([]string{`"tasks":[]`, fmt.Sprintf(`"from":%q`, from)}, extra...)...)
	return strings.Replace(event, "full", "delta", 1)
}

// fakeNetwork is a RoundTripper that hands each request to the test.
type fakeNetwork chan *fakeCall

type fakeCall struct {
	*http.Request
	answer chan *http.Response
	err    error
}

func (n fakeNetwork) RoundTrip(r *http.Request) (*http.Response, error) {
	call := &fakeCall{Request: r, answer: make(chan *http.Response, 1)}
	select {
	case n <- call:
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
	select {
	case response := <-call.answer:
		return response, call.err
	case <-r.Context().Done():
		return nil, r.Context().Err()
	}
}

// expectNone fails if a request is under way. The clock does not move.
func (n fakeNetwork) expectNone(t *testing.T) {
	t.Helper()
	synctest.Wait()
	select {
	case call := <-n:
		t.Fatalf("unexpected request to %v", call.URL)
	default:
	}
}

// respond takes the headers as names and values in turn.
func (c *fakeCall) respond(status int, body string, headers ...string) {
	response := &http.Response{StatusCode: status, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(body))}
	for i := 0; i < len(headers); i += 2 {
		response.Header.Set(headers[i], headers[i+1])
	}
	c.answer <- response
}

func (c *fakeCall) fail(err error) {
	c.err = err
	c.answer <- nil
}

// stream accepts a watch.
func (c *fakeCall) stream() fakeStream {
	return c.streamWith(http.Header{})
}

func (c *fakeCall) streamWith(header http.Header) fakeStream {
	header.Set("Content-Type", "text/event-stream")
	in, out := io.Pipe()
	context.AfterFunc(c.Context(), func() { out.CloseWithError(c.Context().Err()) })
	c.answer <- &http.Response{StatusCode: 200, Header: header, Body: in}
	return fakeStream{out}
}

type fakeStream struct{ *io.PipeWriter }

// send returns when the clerk has dealt with the text.
func (s fakeStream) send(text string) fakeStream {
	io.WriteString(s, text)
	synctest.Wait()
	return s
}

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) count(text string) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return strings.Count(b.text.String(), text)
}

type fixture struct {
	*Clerk
	network fakeNetwork
	log     *logBuffer
}

// withClerk runs a test on the fake clock. The test fails if Close leaves a goroutine behind.
func withClerk(t *testing.T, sources []string, test func(*testing.T, fixture), opts ...Option) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := fixture{network: make(fakeNetwork), log: &logBuffer{}}
		var err error
		f.Clerk, err = NewClerk("kv", sources, append(opts,
			WithLogger(slog.New(slog.NewTextHandler(f.log, nil))), func(o *options) { o.transport = f.network })...)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		test(t, f)
	})
}

var oneSource, twoSources = []string{"s:1"}, []string{"s:1", "s:2"}

// owner returns the name of the task for any key.
func (f fixture) owner() string {
	return must(f.Route("key")).Name
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func errorHas(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got error %v, want one with %q", err, text)
	}
}
