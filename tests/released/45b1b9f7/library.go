// A program that names the whole Go package of commit 45b1b9f7. It has to compile and to pass as
// it is. One server plays the assigner, and another is the only task.
package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"mandoline"
)

const assignment = `{"job":"kv","generation":"1.2","exclusive":false,"spill":null,` +
	`"tasks":[{"session":7,"task":"kv-0","address":%q,"labels":{},"capacity":1.0}],"slices":` +
	`[{"slice":"0000000000000000..ffffffffffffffff","replicas":[{"session":7}],"transit":null}]}`

var (
	_ func(*tls.Config) mandoline.Option              = mandoline.WithTLS
	_ func(string, string) mandoline.SliceKey         = mandoline.HashGrouped
	_ func(*http.Request) (mandoline.SliceKey, error) = mandoline.KeyFunc(nil)
	_ time.Duration                                   = mandoline.DefaultTimeout

	_ = mandoline.State{Generation: mandoline.Generation{}, Source: "", Err: errors.New("")}
	_ = []error{
		mandoline.ErrNoAssignment, mandoline.ErrNoTask, mandoline.ErrUnknownJob,
		mandoline.ErrDenied, mandoline.ErrTimeout, mandoline.ErrExclusive, mandoline.ErrClosed,
	}
)

func main() {
	key := mandoline.Hash("user-17")
	equal(key.String(), "7d94013a73497c81")
	equal(mandoline.HashBytes([]byte("user-17")), mandoline.SliceKey(0x7d94013a73497c81))

	var generation mandoline.Generation
	equal(generation.IsZero(), true)
	equal(generation.UnmarshalText([]byte("1.2")), nil)
	equal(generation.Compare(mandoline.Generation{Incarnation: 1, Number: 3}), -1)
	equal(string(must(generation.MarshalText())), generation.String())

	server := httptest.NewUnstartedServer(nil)
	address := server.Listener.Addr().String()
	assigner := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasSuffix(r.URL.Path, "/watch") {
			w.WriteHeader(http.StatusAccepted)
			return
		}
		w.Header().Set("Content-Type", "text/event-stream")
		fmt.Fprintf(w, "event: full\ndata: "+assignment+"\n\n", address)
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	}))

	// The limit only ends a run that hangs.
	const patience = 2 * time.Minute
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	sources := []string{assigner.Listener.Addr().String()}
	var clerk *mandoline.Clerk = must(mandoline.NewClerk("kv", sources,
		mandoline.WithToken("made-up-token-for-tests"), mandoline.WithLogger(slog.Default())))
	equal(clerk.Ready(ctx), nil)
	equal(clerk.State().Generation, generation)
	var task *mandoline.Task = must(clerk.Route("user-17"))
	equal(task.Name, "kv-0")
	equal(task.Address, address)
	equal(must(clerk.RouteAt(key)).Session, uint64(7))

	var ownership *mandoline.Ownership = mandoline.NewOwnership(clerk, "kv-0")
	equal(ownership.Ready(ctx), nil)
	equal(ownership.Owns("user-17") && ownership.OwnsAt(key), true)
	ownership.Count("user-17")
	ownership.CountAt(key)
	greet := func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "hello") }
	server.Config.Handler = ownership.Middleware(mandoline.KeyFromPath(1), http.HandlerFunc(greet))
	server.Start()

	transport := &mandoline.Transport{
		Clerk: clerk, Key: mandoline.KeyFromHeader("x-user"), Timeout: patience,
		Base: &http.Transport{},
	}
	request := must(http.NewRequest("GET", "http://kv/kv/user-17", nil))
	request.Header.Set("x-user", "user-17")
	equal(string(must(io.ReadAll(must(transport.RoundTrip(request)).Body))), "hello")
	transport.CloseIdleConnections()
	equal(ownership.Close(), nil)
	equal(clerk.Close(), nil)
}

func must[T any](value T, err error) T {
	equal(err, nil)
	return value
}

func equal[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v, want %v", got, want))
	}
}
