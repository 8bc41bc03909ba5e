// The server's side: refusals, load reports and warnings.

package mandoline

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// serve returns the status and the headers of a refusal, such as "421 1.1 b:1".
func serve(o *Ownership, path string, header http.Header, next http.HandlerFunc) string {
	request, response := httptest.NewRequest("GET", path, nil), httptest.NewRecorder()
	request.Header = header
	o.Middleware(KeyFromPath(0), next).ServeHTTP(response, request)
	sent := response.Result().Header
	return strings.TrimSpace(fmt.Sprint(response.Code, " ", sent.Get(headerGeneration), " ", sent.Get(headerOwner)))
}

func accept(http.ResponseWriter, *http.Request) {}

func TestTheMiddlewareAcceptsOnlyItsOwnKeys(t *testing.T) {
	spilled := http.Header{headerSpill: {"1.1"}}
	for name, c := range map[string]struct {
		event, path string
		header      http.Header
		want        string
		owns        bool
	}{
		"its own key":            {full("1.1", []int{1}), "/key", nil, "200", true},
		"one of two replicas":    {full("1.1", []int{2, 1}), "/key", nil, "200", true},
		"another task's key":     {full("1.1", []int{2}), "/key", nil, "421 1.1 b:1", false},
		"nobody's key":           {full("1.1", nil), "/key", nil, "421 1.1", false},
		"no key":                 {full("1.1", []int{1}), "/", nil, "400", true},
		"a long key":             {full("1.1", []int{1}), "/" + strings.Repeat("x", 9000), nil, "431", true},
		"spilled":                {full("1.1", []int{2}, `"spill":"115%"`), "/key", spilled, "200", false},
		"not spilled":            {full("1.1", []int{2}, `"spill":"115%"`), "/key", nil, "421 1.1 b:1", false},
		"the job does not spill": {full("1.1", []int{2}), "/key", spilled, "421 1.1 b:1", false},
		"no assignment":          {":\n", "/key", nil, "503 0.0", false},
		"an exclusive job":       {full("1.1", []int{2}, `"exclusive":true`) + delta("1.1", "1.2", 1), "/key", nil, "500", false},
	} {
		t.Run(name, func(t *testing.T) {
			withClerk(t, oneSource, func(t *testing.T, f fixture) {
				(<-f.network).stream().send(c.event)
				for _, task := range []string{"a", "a:1"} {
					o := NewOwnership(f.Clerk, task)
					defer o.Close()
					equal(t, serve(o, c.path, c.header, accept), c.want)
					equal(t, o.Owns("key"), c.owns)
					equal(t, len(o.load.take()) == 1, c.want == "200")
				}
			})
		})
	}
}

// withOwnership gives all keys to the task a.
func withOwnership(t *testing.T, task string, extra []string, test func(*testing.T, fixture, *Ownership)) {
	t.Helper()
	withClerk(t, twoSources, func(t *testing.T, f fixture) {
		(<-f.network).stream().send(full("1.1", []int{1}, extra...))
		o := NewOwnership(f.Clerk, task)
		defer o.Close()
		synctest.Wait()
		test(t, f, o)
	})
}

func TestAHandlerCannotPassOnARefusal(t *testing.T) {
	withOwnership(t, "a", nil, func(t *testing.T, _ fixture, o *Ownership) {
		equal(t, serve(o, "/key", nil, func(w http.ResponseWriter, _ *http.Request) {
			refuse(w, Generation{7, 7}, []*Task{{Address: "other:1"}})
		}), "421")
	})
}

func TestAnExclusiveJobIsRefused(t *testing.T) {
	withOwnership(t, "a", []string{`"exclusive":true`}, func(t *testing.T, f fixture, o *Ownership) {
		equal(t, errors.Is(o.Ready(t.Context()), ErrExclusive), true)
		equal(t, f.log.count("use the Rust or Python library"), 1)
		equal(t, f.owner(), "a")
	})
}

func TestAWrongAddressIsLogged(t *testing.T) {
	for task, warnings := range map[string]int{"a:1": 0, "localhost:1": 1} {
		withOwnership(t, task, nil, func(t *testing.T, f fixture, _ *Ownership) {
			equal(t, f.log.count("not in the assignment"), 0)
			<-time.After(time.Minute)
			equal(t, f.log.count("not in the assignment"), warnings)
			equal(t, f.log.count("a=a:1"), warnings)
		})
	}
}

func TestLoadIsReportedToASourceThatTakesIt(t *testing.T) {
	withOwnership(t, "a", nil, func(t *testing.T, f fixture, o *Ownership) {
		read := func(call *fakeCall) (report loadReport) {
			equal(t, call.Method+" "+call.URL.Path+" "+call.Header.Get("Content-Type"), "POST /api/v1/jobs/kv/load application/json")
			equal(t, json.NewDecoder(call.Body).Decode(&report), nil)
			return report
		}
		serve(o, "/abc", nil, accept)
		o.Count("abc")
		failed := <-f.network
		failed.respond(503, "")
		taken := <-f.network
		equal(t, taken.Host != failed.Host, true)
		busy := read(taken)
		equal(t, fmt.Sprint(busy.Seconds, busy.SliceKeys), "1 map[78af5f94892f3950:2]")
		taken.respond(202, "")

		last := <-f.network
		idle := read(last)
		equal(t, fmt.Sprint(last.Host, idle.Caller, len(idle.SliceKeys)), fmt.Sprint(taken.Host, busy.Caller, 0))
		last.respond(202, "")
		<-time.After(3 * reportEvery)
		f.network.expectNone(t)
	})
}

func TestLostReportsAreLoggedOnce(t *testing.T) {
	withOwnership(t, "a", nil, func(t *testing.T, f fixture, o *Ownership) {
		o.Count("key")
		for reports := 0; reports < 4*reportFailuresMax; {
			if call := <-f.network; call.Method == "POST" {
				o.Count("key")
				call.respond(200, "") // from a source without the load call
				reports++
			}
		}
		equal(t, f.log.count("instead of 202"), 1)
	})
}
