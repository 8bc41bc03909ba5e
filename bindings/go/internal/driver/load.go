// Requests at a fixed rate, in the background.

package main

import (
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const loadKeys = 10_000

type load struct {
	stopped      chan struct{}
	running      sync.WaitGroup
	sent, failed atomic.Int64
}

// startLoad keeps to the rate however slow the answers are. After a stall it catches up.
func startLoad(c *caller, rate float64) *load {
	l := &load{stopped: make(chan struct{})}
	l.running.Go(func() {
		began := time.Now()
		for {
			due := began.Add(time.Duration(float64(l.sent.Load()) / rate * float64(time.Second)))
			select {
			case <-l.stopped:
				return
			case <-time.After(time.Until(due)):
				l.sent.Add(1)
				l.running.Go(func() { l.request(c) })
			}
		}
	})
	return l
}

func (l *load) request(c *caller) {
	key := fmt.Sprint("key-", rand.IntN(loadKeys))
	status, line, err := c.send(http.MethodGet, key)
	if err == nil && status != http.StatusOK {
		err = fmt.Errorf("status %d: %s", status, line)
	}
	if err != nil {
		l.failed.Add(1)
		log.Printf("%s: %v", key, err)
	}
}

// stop waits for the requests in flight.
func (l *load) stop() (sent, failed int64) {
	close(l.stopped)
	l.running.Wait()
	return l.sent.Load(), l.failed.Load()
}
