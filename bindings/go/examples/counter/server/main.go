// Server counts the requests for each of its keys.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"maps"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"mandoline"
)

// counter includes since, because a request can still run after its key has left. Its count must
// not be found when the key comes back.
type counter struct {
	key   string
	since mandoline.Generation
}

func main() {
	address := flag.String("listen", "127.0.0.1:9000", "the address that the agent registers")
	assigners := flag.String("assigners", "127.0.0.1:7400", "HOST:PORT,..")
	flag.Parse()

	clerk, err := mandoline.NewClerk("counter", strings.Split(*assigners, ","))
	if err != nil {
		log.Fatal(err)
	}
	defer clerk.Close()
	ownership := mandoline.NewOwnership(clerk, *address)
	defer ownership.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if err := ownership.Ready(ctx); err != nil {
		log.Fatal(err)
	}

	var mu sync.Mutex
	counts := map[counter]int{}
	ownership.OnRemoved(func(removed mandoline.RemovedKeys) {
		mu.Lock()
		defer mu.Unlock()
		maps.DeleteFunc(counts, func(c counter, _ int) bool { return removed.Contains(c.key) })
	})
	count := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		since, _ := mandoline.SinceFromContext(r.Context()) // The job does not spill.
		c := counter{r.PathValue("key"), since}
		mu.Lock()
		defer mu.Unlock()
		counts[c]++
		fmt.Fprintf(w, "%s = %d at %s\n", c.key, counts[c], *address)
	})
	http.Handle("POST /count/{key}", ownership.Middleware(mandoline.KeyFromPath(1), count))
	http.HandleFunc("GET /livez", func(http.ResponseWriter, *http.Request) {})
	if err := serve(&http.Server{Addr: *address}); err != nil {
		log.Fatal(err)
	}
}

// serve runs the server until SIGTERM or Ctrl-C, and then lets the requests under way finish.
func serve(server *http.Server) error {
	signaled, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	failed := make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()
	select {
	case err := <-failed:
		return err
	case <-signaled.Done():
	}
	ctx, cancel := context.WithTimeout(context.Background(), 8*time.Second) // The agent sends SIGKILL after 10 s.
	defer cancel()
	return server.Shutdown(ctx)
}
