// A server for `go run`, which passes no signal on to it.
package main

import (
	"fmt"
	"log"
	"net/http"
	"os"
)

func main() {
	http.HandleFunc("POST /_unload", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("GET /{key}", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.PathValue("key"))
	})
	log.Fatal(http.ListenAndServe(os.Getenv("HOST")+":"+os.Getenv("PORT"), nil))
}
