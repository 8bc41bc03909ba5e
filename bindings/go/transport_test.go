// When the transport sends a request again, and what it waits for.

package mandoline

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

var errRefused = &net.OpError{Op: "dial", Err: errors.New("connection refused")}

type routing struct {
	fixture
	watch     fakeStream
	tasks     fakeNetwork
	transport *Transport
}

// withTransport starts at generation 1.5, in which task a has all keys.
func withTransport(t *testing.T, test func(*testing.T, routing)) {
	t.Helper()
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		r := routing{fixture: f, watch: (<-f.network).stream().send(full("1.5", []int{1})), tasks: make(fakeNetwork)}
		r.transport = &Transport{Clerk: f.Clerk, Key: KeyFromPath(0), Base: r.tasks, Timeout: 5 * time.Second}
		test(t, r)
	})
}

func newRequest(method string, body io.Reader) *http.Request {
	return must(http.NewRequest(method, "http://kv/key", body))
}

// send returns a function that waits for the status.
func (r routing) send(request *http.Request) func() (int, error) {
	var status int
	done := make(chan error, 1)
	go func() {
		response, err := r.transport.RoundTrip(request)
		if err == nil {
			status, err = response.StatusCode, response.Body.Close()
		}
		done <- err
	}()
	return func() (int, error) { err := <-done; return status, err }
}

// answerAll deals with all further requests to tasks in one way.
func (r routing) answerAll(t *testing.T, answer func(*fakeCall)) {
	go func() {
		for {
			select {
			case call := <-r.tasks:
				answer(call)
			case <-t.Context().Done():
				return
			}
		}
	}()
}

func TestARefusedRequestWaitsForTheRightAssignment(t *testing.T) {
	const handOff = "1.4/0000000000000000"
	releasing := `"slices":[{"slice":"` + allKeys + `","replicas":[{"session":1}],"transit":{"step":"releasing"}}]`
	for name, c := range map[string]struct {
		status     int
		headers    []string
		notYetThis string
	}{
		"the task is ahead":            {421, []string{headerGeneration, "1.7"}, full("1.6", []int{1})},
		"the task disagrees":           {421, []string{headerGeneration, "1.5"}, ":\n"},
		"the slice is in transit":      {503, []string{headerGeneration, "1.5", headerTransit, handOff}, full("1.6", nil, releasing)},
		"a transit without generation": {503, []string{headerTransit, "1.6/0000000000000000"}, full("1.6", []int{1})},
	} {
		t.Run(name, func(t *testing.T) {
			withTransport(t, func(t *testing.T, r routing) {
				request := newRequest("POST", strings.NewReader("body"))
				result := r.send(request)
				first := <-r.tasks
				equal(t, string(must(io.ReadAll(first.Body))), "body")
				first.respond(c.status, "", c.headers...)
				r.watch.send(c.notYetThis)
				<-time.After(time.Second)
				r.tasks.expectNone(t)

				r.watch.send(full("1.7", []int{2}))
				second := <-r.tasks
				equal(t, second.URL.Host+" "+second.Host+" "+string(must(io.ReadAll(second.Body))), "b:1 kv body")
				second.respond(200, "")
				equal(t, must(result()), 200)
				equal(t, request.URL.Host, "kv")
			})
		})
	}
}

func TestATaskThatMayRecoverIsAskedAfterGrowingPausesUntilTheTimeout(t *testing.T) {
	for want, answer := range map[string]func(*fakeCall){
		"as of generation 1.4": func(c *fakeCall) { c.respond(421, "", headerGeneration, "1.4") },
		"no lease":             func(c *fakeCall) { c.respond(503, "", headerGeneration, "1.5") },
		"connection refused":   func(c *fakeCall) { c.fail(errRefused) },
	} {
		withTransport(t, func(t *testing.T, r routing) {
			result, began := r.send(newRequest("POST", nil)), time.Now()
			for _, at := range []int64{0, 5, 15, 35, 75, 155, 315, 635, 955} {
				answer(<-r.tasks)
				equal(t, time.Since(began).Milliseconds(), at)
			}
			r.answerAll(t, answer)
			_, err := result()
			equal(t, time.Since(began), r.transport.Timeout)
			equal(t, errors.Is(err, ErrTimeout), true)
			errorHas(t, err, want)
		})
	}
}

func TestOnlySafeRequestsAreSentAgain(t *testing.T) {
	breakOff := func(c *fakeCall) { c.fail(io.ErrUnexpectedEOF) }
	streamed := func() io.Reader { return io.MultiReader(strings.NewReader("body")) }
	marked := newRequest("POST", nil)
	marked.Header["Idempotency-Key"] = nil
	for name, c := range map[string]struct {
		request *http.Request
		first   func(*fakeCall)
		want    int // 200 comes from a second attempt, and 0 is an error
	}{
		"GET broke off":            {newRequest("GET", nil), breakOff, 200},
		"PUT broke off":            {newRequest("PUT", strings.NewReader("body")), breakOff, 200},
		"marked POST broke off":    {marked, breakOff, 200},
		"POST broke off":           {newRequest("POST", nil), breakOff, 0},
		"streamed PUT broke off":   {newRequest("PUT", streamed()), breakOff, 0},
		"streamed PUT was refused": {newRequest("PUT", streamed()), func(c *fakeCall) { c.respond(421, "", headerGeneration, "1.4") }, 421},
		"the application's 421":    {newRequest("GET", nil), func(c *fakeCall) { c.respond(421, "") }, 421},
		"the application's 503":    {newRequest("GET", nil), func(c *fakeCall) { c.respond(503, "", headerGeneration, "x") }, 503},
	} {
		t.Run(name, func(t *testing.T) {
			withTransport(t, func(t *testing.T, r routing) {
				result := r.send(c.request)
				c.first(<-r.tasks)
				r.answerAll(t, func(c *fakeCall) { c.respond(200, "") })
				status, _ := result()
				equal(t, status, c.want)
			})
		})
	}
}

func TestAnExclusiveJobGetsAWriteAgainOnlyIfTheUserAllowsIt(t *testing.T) {
	for _, c := range []struct {
		method, header string
		isAllowed      bool
		runs           int32
	}{
		{"GET", "X-Other", false, 2},
		{"PUT", "X-Other", false, 1},
		{"DELETE", "X-Other", false, 1},
		{"PUT", "Idempotency-Key", false, 1},
		{"POST", "Idempotency-Key", false, 1},
		{"POST", "X-Idempotency-Key", false, 1},
		{"PUT", "X-Other", true, 2},
		{"POST", "Idempotency-Key", true, 2},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			// The connection is a reused one, on which net/http would repeat a request by itself.
			var runs atomic.Int32
			transport := withIdleConnections(t, func(r *http.Request) bool {
				return r.Header.Get(c.header) == "7" && runs.Add(1) == 1
			})
			transport.Clerk.current.Load().exclusive = true
			transport.Idempotent = func(*http.Request) bool { return c.isAllowed }
			request := newRequest(c.method, strings.NewReader("body"))
			request.Header.Set(c.header, "7")

			response, err := transport.RoundTrip(request)
			if err == nil {
				discard(response)
			}
			equal(t, runs.Load(), c.runs)
			equal(t, err == nil, c.runs == 2)
			equal(t, request.Header.Get(c.header), "7")
		})
	}
}

func TestAWriteToAnExclusiveJobStaysWithItsLostTask(t *testing.T) {
	withTransport(t, func(t *testing.T, r routing) {
		r.watch.send(full("1.6", []int{1}, `"exclusive":true`))
		put, call := r.send(newRequest("PUT", nil)), <-r.tasks
		<-time.After(time.Second)
		r.watch.send(full("1.7", nil, `"exclusive":true`, `"tasks":[]`))
		r.watch.send(full("1.8", []int{2}, `"exclusive":true`))
		r.tasks.expectNone(t)
		call.respond(201, "")
		equal(t, must(put()), 201)
	})
}

func TestTheBudgetLimitsRetriesOfRequestsThatBrokeOff(t *testing.T) {
	withTransport(t, func(t *testing.T, r routing) {
		for r.transport.budget.withdraw() {
		}
		result := r.send(newRequest("GET", nil))
		(<-r.tasks).fail(io.ErrUnexpectedEOF)
		_, err := result()
		equal(t, err.Error(), "task a at a:1: unexpected EOF")
	})
}

func TestALostTaskCountsAsOneThatBrokeOff(t *testing.T) {
	withTransport(t, func(t *testing.T, r routing) {
		result := r.send(newRequest("GET", nil))
		<-r.tasks
		<-time.After(time.Second)
		r.watch.send(full("1.6", nil, `"tasks":[]`))
		r.watch.send(full("1.7", []int{2}))
		(<-r.tasks).fail(io.ErrUnexpectedEOF)
		_, err := result()
		equal(t, err.Error(), "task b at b:1: unexpected EOF")
	})
}

func TestATaskThatBreaksOffAndIsThenLostCountsOnce(t *testing.T) {
	withTransport(t, func(t *testing.T, r routing) {
		result := r.send(newRequest("GET", nil))
		(<-r.tasks).fail(io.ErrUnexpectedEOF)
		<-r.tasks
		<-time.After(time.Second)
		r.watch.send(full("1.6", nil, `"tasks":[]`))
		r.watch.send(full("1.7", []int{2}))
		(<-r.tasks).respond(200, "")
		equal(t, must(result()), 200)
	})
}

func TestAFatalRequestDoesNotRunOnEveryIdleConnection(t *testing.T) {
	var runs atomic.Int32
	transport := withIdleConnections(t, func(r *http.Request) bool {
		return r.Method == "GET" && runs.Add(1) > 0
	})
	_, err := transport.RoundTrip(newRequest("GET", nil))
	equal(t, errors.Is(err, io.EOF), true)
	// One more write may race with the cancellation. The second attempt has a new connection.
	equal(t, runs.Load() <= breaksMax+2, true)
}

func TestDeadIdleConnectionsDoNotUseUpTheAttempts(t *testing.T) {
	var dead sync.Map
	transport := withIdleConnections(t, func(r *http.Request) bool {
		_, isDead := dead.LoadOrStore(r.RemoteAddr, true)
		return isDead
	})
	discard(must(transport.RoundTrip(newRequest("GET", nil))))
}

// withIdleConnections returns a transport with idle connections to a server that breaks some
// requests off.
func withIdleConnections(t *testing.T, breaks func(*http.Request) bool) *Transport {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if breaks(r) {
			panic(http.ErrAbortHandler)
		}
		fmt.Fprint(w, "body")
	}))
	t.Cleanup(server.Close)
	transport := &Transport{Clerk: clerkFor(server), Key: KeyFromPath(0), Timeout: time.Hour}
	t.Cleanup(transport.CloseIdleConnections)
	var unread []*http.Response // Each holds a connection.
	for range 20 {
		unread = append(unread, must(transport.RoundTrip(newRequest("POST", nil))))
	}
	for _, response := range unread {
		discard(response)
	}
	return transport
}

func TestARetryGoesToAnotherReplica(t *testing.T) {
	withTransport(t, func(t *testing.T, r routing) {
		r.watch.send(full("1.6", []int{1, 2}))
		for range 20 {
			result, first := r.send(newRequest("GET", nil)), <-r.tasks
			first.fail(errRefused)
			second := <-r.tasks
			equal(t, second.URL.Host != first.URL.Host, true)
			second.respond(200, "")
			equal(t, must(result()), 200)
		}
	})
}

func TestOnlyIdempotentRequestsLeaveALostTask(t *testing.T) {
	withTransport(t, func(t *testing.T, r routing) {
		get, getCall := r.send(newRequest("GET", nil)), <-r.tasks
		post, postCall := r.send(newRequest("POST", nil)), <-r.tasks
		<-time.After(r.transport.Timeout + time.Second)
		r.watch.send(full("1.6", nil, `"tasks":[]`))
		equal(t, getCall.Context().Err(), context.Canceled)

		r.watch.send(full("1.7", []int{2}))
		(<-r.tasks).respond(200, "")
		equal(t, must(get()), 200)
		postCall.respond(201, "")
		equal(t, must(post()), 201)
	})
}

func TestALaterLossDoesNotCutTheResponse(t *testing.T) {
	withTransport(t, func(t *testing.T, r routing) {
		go func() {
			call := <-r.tasks
			<-time.After(time.Second)
			call.stream().send(":")
		}()
		response := must(r.transport.RoundTrip(newRequest("GET", nil)))
		defer response.Body.Close()
		r.watch.send(full("1.6", nil, `"tasks":[]`))
		equal(t, must(response.Body.Read(make([]byte, 1))), 1)
	})
}

func TestABodyThatStallsFailsOnceItsTaskIsLost(t *testing.T) {
	for _, method := range []string{"GET", "POST"} {
		withTransport(t, func(t *testing.T, r routing) {
			go func() { (<-r.tasks).stream() }()
			response := must(r.transport.RoundTrip(newRequest(method, nil)))
			defer response.Body.Close()
			failure := make(chan error, 1)
			go func() {
				_, err := io.ReadAll(response.Body)
				failure <- err
			}()
			for range 2 * stallTimeout / time.Second {
				<-time.After(time.Second)
				r.watch.send(":\n\n") // The clerk would leave a silent source.
			}
			equal(t, len(failure), 0)

			r.watch.send(full("1.6", nil, `"tasks":[]`))
			equal(t, <-failure, errStalled)
		})
	}
}

type closeSpy struct {
	io.Reader
	closed bool
}

func (s *closeSpy) Close() error { s.closed = true; return nil }

func TestAWaitingRequestEndsWithItsContextOrItsClerk(t *testing.T) {
	for _, want := range []error{context.Canceled, ErrClosed} {
		withTransport(t, func(t *testing.T, r routing) {
			r.watch.send(full("1.6", nil))
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			body := &closeSpy{}
			result := r.send(newRequest("POST", body).WithContext(ctx))
			synctest.Wait()
			if want == ErrClosed {
				r.Close()
			} else {
				cancel()
			}
			_, err := result()
			equal(t, errors.Is(err, want) && errors.Is(err, ErrNoTask) && body.closed, true)
		})
	}
}

func TestAFirstRequestToAJobWithoutTasksBlamesTheTasks(t *testing.T) {
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		r := routing{transport: &Transport{Clerk: f.Clerk, Key: KeyFromPath(0), Base: make(fakeNetwork)}}
		result := r.send(newRequest("POST", nil))
		synctest.Wait()
		(<-f.network).stream().send(full("1.5", nil))
		_, err := result()
		errorHas(t, err, ErrNoTask.Error())
		equal(t, errors.Is(err, ErrTimeout), true)
	})
}

func TestARefusalThatStallsDoesNotHoldUpARealRequest(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if body := string(must(io.ReadAll(r.Body))); body == "again" {
			fmt.Fprint(w, r.Host, r.URL)
			return
		}
		w.Header().Set(headerGeneration, "1.0")
		w.WriteHeader(421)
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	}))
	defer server.Close()
	client := &http.Client{Transport: &Transport{Clerk: clerkFor(server), Key: KeyFromPath(0), Timeout: time.Hour}}
	defer client.CloseIdleConnections()
	request := newRequest("POST", strings.NewReader("first"))
	request.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(strings.NewReader("again")), nil }
	response := must(client.Do(request))
	defer response.Body.Close()
	equal(t, string(must(io.ReadAll(response.Body))), "kv/key")
}

// clerkFor gives all keys to one server.
func clerkFor(server *httptest.Server) *Clerk {
	return clerkOf(&update{
		Generation: Generation{1, 1},
		Tasks:      []Task{{Address: server.Listener.Addr().String()}},
		Slices:     []sliceUpdate{{Range: allKeys, Replicas: []replica{{}}}},
	})
}
