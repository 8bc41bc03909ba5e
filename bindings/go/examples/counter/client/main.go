// Client adds one to each key on its command line.
package main

import (
	"flag"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"strings"

	"mandoline"
)

func main() {
	assigners := flag.String("assigners", "127.0.0.1:7400", "HOST:PORT,..")
	flag.Parse()

	clerk, err := mandoline.NewClerk("counter", strings.Split(*assigners, ","))
	if err != nil {
		log.Fatal(err)
	}
	defer clerk.Close()
	client := &http.Client{Transport: &mandoline.Transport{Clerk: clerk, Key: mandoline.KeyFromPath(1)}}
	for _, key := range flag.Args() {
		response, err := client.Post("http://counter/count/"+url.PathEscape(key), "", nil)
		if err != nil {
			log.Fatal(err)
		}
		io.Copy(os.Stdout, response.Body)
		response.Body.Close()
	}
}
