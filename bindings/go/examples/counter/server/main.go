// Server counts the requests for each of its keys.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"net/http"
	"strings"
	"sync"
	"time"

	"mandoline"
)

func main() {
	address := flag.String("listen", "127.0.0.1:9000", "the address that the agent registers")
	assigners := flag.String("assigners", "127.0.0.1:7400", "HOST:PORT,..")
	flag.Parse()

	clerk, err := mandoline.NewClerk("counter", strings.Split(*assigners, ","))
	if err != nil {
		log.Fatal(err)
	}
	ownership := mandoline.NewOwnership(clerk, *address)
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if err := ownership.Ready(ctx); err != nil {
		log.Fatal(err)
	}

	var mu sync.Mutex
	counts := map[string]int{}
	count := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		key := r.PathValue("key")
		counts[key]++
		fmt.Fprintf(w, "%s = %d at %s\n", key, counts[key], *address)
	})
	http.Handle("POST /count/{key}", ownership.Middleware(mandoline.KeyFromPath(1), count))
	http.HandleFunc("GET /livez", func(http.ResponseWriter, *http.Request) {})
	log.Fatal(http.ListenAndServe(*address, nil))
}
