// A server for `go run`, which passes no signal on to it.
package main

import (
	"fmt"
	"log"
	"net/http"
	"os"
)

func main() {
	http.HandleFunc("POST /_unload", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("mandoline-hook") != "1" {
			w.WriteHeader(http.StatusForbidden)
		}
	})
	http.HandleFunc("GET /{key}", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.PathValue("key"))
	})
	log.Fatal(http.ListenAndServe(os.Getenv("HOST")+":"+os.Getenv("PORT"), nil))
}
