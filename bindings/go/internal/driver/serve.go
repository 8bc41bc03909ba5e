// The driver as a task.

package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/signal"
	"syscall"

	"mandoline"
)

func serve(clerk *mandoline.Clerk, address string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	ownership := mandoline.NewOwnership(clerk, address)
	defer ownership.Close()

	mux := http.NewServeMux()
	mux.HandleFunc("/livez", func(w http.ResponseWriter, _ *http.Request) {
		if clerk.State().Generation.IsZero() {
			http.Error(w, mandoline.ErrNoAssignment.Error(), http.StatusServiceUnavailable)
		}
	})
	mux.Handle("/", ownership.Middleware(requiredPathKey, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, address)
	})))
	server := &http.Server{Addr: address, Handler: mux}

	failed := make(chan error, 2)
	go func() { failed <- server.ListenAndServe() }()
	go func() {
		if err := ownership.Ready(ctx); errors.Is(err, mandoline.ErrExclusive) {
			failed <- err
		}
	}()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
		return server.Shutdown(context.Background())
	}
}

func requiredPathKey(r *http.Request) (mandoline.SliceKey, error) {
	if r.URL.Path == "/" {
		return 0, errors.New("the request has no key")
	}
	return pathKey(r)
}
