// How a clerk follows its sources.

package mandoline

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"
)

func TestTheClerkNeverGoesBackAndSkipsUnknownEvents(t *testing.T) {
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		_, err := f.Route("key")
		equal(t, err, ErrNoAssignment)
		stream := (<-f.network).stream().send(full("2.5", []int{1}, `"new":{"a":[]}`))
		stream.send(full("1.9", []int{2})).send(delta("2.4", "2.5", 2)).send("event: new\ndata: ?\n\n")
		equal(t, f.owner(), "a")
		stream.send(delta("2.5", "2.8", 2))
		equal(t, f.owner(), "b")
		equal(t, f.State(), State{Generation: Generation{2, 8}, Source: "s:1"})
		stream.send(full("3.1", nil))
		_, err = f.Route("key")
		equal(t, err, ErrNoTask)
	})
}

func TestAFailedWatchKeepsTheAssignmentAndIsOpenedAgain(t *testing.T) {
	for name, c := range map[string]struct {
		event, problem, query string
		sameSource            bool
	}{
		"a delta from elsewhere": {delta("1.2", "1.3", 2), "does not fit", "", true},
		"an unknown session":     {delta("1.1", "1.2", 9), "unknown session 9", "", true},
		"an owner that is gone":  {delta("1.1", "1.2", 1, `"gone":[1]`), "unknown session 1", "", true},
		"invalid JSON":           {"event: delta\ndata: {\n\n", "invalid delta event", "", false},
		"an old assignment":      {full("0.9", []int{2}), "lags", "known=1.1", false},
		"another job":            {full("1.2", []int{2}, `"job":"x"`), `sent job "x"`, "known=1.1", false},
		"a deleted job":          {"event: gone\ndata: {}\n\n", "does not exist", "known=1.1", false},
		"silence":                {"", "silent", "known=1.1", false},
	} {
		t.Run(name, func(t *testing.T) {
			withClerk(t, twoSources, func(t *testing.T, f fixture) {
				first := <-f.network
				first.stream().send(full("1.1", []int{1})).send(c.event)
				second := <-f.network
				equal(t, second.URL.RawQuery, c.query)
				equal(t, second.Host == first.Host, c.sameSource)
				errorHas(t, f.State().Err, c.problem)
				equal(t, f.owner(), "a")
				second.stream().send(full("1.5", []int{2}))
				equal(t, f.State(), State{Generation: Generation{1, 5}, Source: second.Host})
			})
		})
	}
}

func TestASourceIsLeftAfterTwoDeltasThatDoNotFit(t *testing.T) {
	withClerk(t, twoSources, func(t *testing.T, f fixture) {
		var call *fakeCall
		for range 2 {
			call = <-f.network
			call.stream().send(full("1.1", []int{1})).send(delta("1.2", "1.3", 2))
		}
		equal(t, (<-f.network).Host != call.Host, true)
	})
}

func TestASilentSourceIsLeftAfterTheTimeThatItNames(t *testing.T) {
	for named, want := range map[string]time.Duration{
		"3000": 3 * time.Second, "": silenceTimeout, "0": silenceTimeout, "soon": silenceTimeout, "99000": silenceTimeout,
	} {
		withClerk(t, twoSources, func(t *testing.T, f fixture) {
			first, began := <-f.network, time.Now()
			first.streamWith(http.Header{"Mandoline-Silence-Timeout-Ms": {named}}).send(full("1.1", []int{1}))
			equal(t, (<-f.network).Host != first.Host, true)
			equal(t, time.Since(began).Truncate(time.Second), want)
		})
	}
}

func TestCommentsKeepAWatchAliveButDoNotReplaceTheAssignment(t *testing.T) {
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		idle := func(stream fakeStream) {
			for range 8 {
				<-time.After(4 * time.Second)
				stream.send(":\n\n")
			}
		}
		idle((<-f.network).stream())
		equal(t, errors.Is(f.State().Err, errNoFull), true)
		idle((<-f.network).stream().send(full("1.1", []int{1})))
		equal(t, f.State().Source, "s:1")
	})
}

func TestPausesGrowWithEachRoundAndTheOutageIsLoggedOnce(t *testing.T) {
	withClerk(t, twoSources, func(t *testing.T, f fixture) {
		call := <-f.network
		for _, longest := range []time.Duration{100, 100, 200, 200, 400, 400, 800, 800, 1600, 1600, 3200, 3200, 5000, 5000, 5000} {
			call.fail(io.ErrUnexpectedEOF)
			failed := time.Now()
			call = <-f.network
			if pause := time.Since(failed) / time.Millisecond; pause < longest/2 || pause > longest {
				t.Fatalf("paused for %d ms, want %d to %d", pause, longest/2, longest)
			}
		}
		equal(t, f.log.count("No source sends"), 1)
	})
}

func TestANewCauseOfAnOutageIsLoggedOnce(t *testing.T) {
	withClerk(t, twoSources, func(t *testing.T, f fixture) {
		call := <-f.network
		for i, c := range []struct {
			logged string
			answer func(*fakeCall)
		}{
			{"unreachable", func(c *fakeCall) { c.fail(io.EOF) }},
			{"status 401", func(c *fakeCall) { c.respond(401, `{"error":"wrong"}`) }},
			{"status 404", func(c *fakeCall) { c.respond(404, `{"error":"no job kv"}`) }},
			{"verify certificate", func(c *fakeCall) { c.fail(&tls.CertificateVerificationError{Err: io.EOF}) }},
		} {
			for range 6 {
				c.answer(call)
				call = <-f.network
			}
			equal(t, f.log.count("No source sends"), i+1)
			equal(t, f.log.count(c.logged) > 0, true)
		}
	})
}

func TestEachSourceIsAskedOnceForAGenerationThatATaskNamed(t *testing.T) {
	withClerk(t, twoSources, func(t *testing.T, f fixture) {
		call := <-f.network
		call.stream().send(full("1.1", []int{1}))
		f.watcher.want(Generation{9, 9})
		began := time.Now()
		for range 2 {
			next := <-f.network
			equal(t, next.Host != call.Host, true)
			call = next
			call.stream()
		}
		equal(t, time.Since(began).Truncate(lagTimeout), 3*lagTimeout)
		<-time.After(silenceTimeout - time.Second)
		equal(t, f.State().Source, call.Host)
	})
}

func TestReadySaysWhyItFailed(t *testing.T) {
	for want, c := range map[string]struct {
		answer func(*fakeCall)
		is     error
	}{
		"status 404: no job kv": {func(c *fakeCall) { c.respond(404, `{"error":"no job kv"}`) }, ErrUnknownJob},
		"check the token":       {func(c *fakeCall) { c.respond(401, `{"error":"wrong"}`) }, ErrDenied},
		"s:1: unreachable":      {func(c *fakeCall) { c.fail(io.EOF) }, io.EOF},
		"not a watch":           {func(c *fakeCall) { c.respond(200, "<html>") }, ErrNoAssignment},
		"silent":                {func(*fakeCall) {}, context.DeadlineExceeded},
	} {
		withClerk(t, oneSource, func(t *testing.T, f fixture) {
			c.answer(<-f.network)
			<-f.network
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			err := f.Ready(ctx)
			errorHas(t, err, want)
			equal(t, errors.Is(err, c.is), true)
		})
	}
}

func TestCloseEndsTheWait(t *testing.T) {
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		ready := make(chan error)
		go func() { ready <- f.Ready(t.Context()) }()
		synctest.Wait()
		f.Close()
		equal(t, errors.Is(<-ready, ErrClosed), true)
		equal(t, f.State().Err, ErrClosed)
	})
}

func TestInvalidSourcesAreRejected(t *testing.T) {
	for _, source := range []string{"", "host", "host:", ":7400", "http://host:7400", "a:1,b:2", "host:1/path", "me@host:1"} {
		_, err := NewClerk("kv", []string{source})
		errorHas(t, err, "write HOST:PORT")
	}
	_, err := NewClerk("kv", nil)
	errorHas(t, err, "no source")
}

func TestANilTLSConfigStillMeansTLS(t *testing.T) {
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		equal(t, (<-f.network).URL.Scheme, "https")
	}, WithTLS(nil))
}

func TestTheWatchUsesTLSAndTheToken(t *testing.T) {
	asked := make(chan string, 1)
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		select {
		case asked <- r.URL.Path + " " + r.Header.Get("Authorization"):
		default:
		}
		w.Header().Set("Content-Type", "text/event-stream")
		io.WriteString(w, full("1.1", []int{1}))
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	}))
	defer server.Close() // waits until the clerk has hung up
	config := server.Client().Transport.(*http.Transport).TLSClientConfig
	clerk := must(NewClerk("kv", []string{server.Listener.Addr().String()}, WithTLS(config), WithToken("secret\n")))
	defer clerk.Close()
	equal(t, clerk.Ready(t.Context()), nil)
	equal(t, <-asked, "/api/v1/jobs/kv/watch Bearer secret")
}
