// Sends a server's load to the assigners. docs/client-protocols.md describes the call.

package mandoline

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"time"
)

const (
	reportEvery = time.Second
	// reportTimeout leaves time for the next source, since a report holds for three intervals.
	reportTimeout = time.Second
	// reportFailuresMax is the number of lost reports in a row that get a warning. An election loses
	// fewer.
	reportFailuresMax = 5
)

type loadReport struct {
	Caller    string             `json:"caller"`
	Seconds   float64            `json:"seconds"`
	SliceKeys map[string]float64 `json:"slice_keys"`
}

type reporter struct {
	clerk  *Clerk
	sample *loadSample
	turn   int // the source that took the last report
}

// run reports until ctx ends or the clerk is closed. A report that no source takes is dropped.
func (r *reporter) run(ctx context.Context) {
	caller := "go-" + rand.Text()
	since, wasIdle, failures := time.Now(), true, 0
	for {
		select {
		case <-time.After(time.Until(since.Add(reportEvery))):
		case <-ctx.Done():
			return
		case <-r.clerk.closed:
			return
		}
		now := time.Now()
		report := loadReport{caller, min(now.Sub(since), time.Hour).Seconds(), map[string]float64{}}
		since = now
		for key, load := range r.sample.take() {
			report.SliceKeys[key.String()] = load
		}
		// One empty report says that the load has ended. More would say nothing new.
		isIdle := len(report.SliceKeys) == 0
		if isIdle && wasIdle {
			continue
		}
		wasIdle = isIdle
		if err := r.send(ctx, &report); err == nil {
			failures = 0
		} else if failures++; failures == reportFailuresMax && ctx.Err() == nil {
			r.clerk.logger.Warn("No source takes the load reports, so the balancer does not see this task's load", "error", err)
		}
	}
}

// send tries each source once.
func (r *reporter) send(ctx context.Context, report *loadReport) error {
	body, err := json.Marshal(report)
	if err != nil {
		return err
	}
	addresses := r.clerk.sources.addresses
	for range addresses {
		if err = r.post(ctx, addresses[r.turn], body); err == nil {
			break
		}
		r.turn = (r.turn + 1) % len(addresses)
	}
	return err
}

func (r *reporter) post(ctx context.Context, source string, body []byte) error {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	response, err := r.clerk.sources.call(ctx, http.MethodPost, source, "/load", body)
	if err != nil {
		return fmt.Errorf("source %s: %w", source, err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusAccepted { // A gRPC server answers 200 to a path that it does not know.
		return fmt.Errorf("source %s: status %d instead of 202: it takes no load reports, so check its address", source, response.StatusCode)
	}
	return nil
}
