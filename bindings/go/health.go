// Which source sends updates, or why none does.

package mandoline

import (
	"fmt"
	"log/slog"
	"sync"
)

type sourceHealth struct {
	addresses []string
	logger    *slog.Logger

	mu       sync.Mutex
	live     string           // empty while no source sends updates
	problems map[string]error // the last error of each source; empty while one is live
	failures int              // since a source was live
}

func (h *sourceHealth) setLive(source string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.live, h.failures = source, 0
	clear(h.problems)
}

func (h *sourceHealth) setFailed(source string, err error) {
	h.mu.Lock()
	h.live = ""
	h.problems[source] = fmt.Errorf("source %s: %w", source, err)
	h.failures++
	failures := h.failures
	h.mu.Unlock()

	// One broken stream is normal. It is worth a warning if a whole round fails after it.
	if failures == len(h.addresses)+1 {
		_, problems := h.status()
		h.logger.Warn("No source sends the assignment; the clerk keeps asking", "error", problems)
	}
}

// status returns the live source, or the errors of all sources on one line.
func (h *sourceHealth) status() (live string, problems error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, source := range h.addresses {
		switch err := h.problems[source]; {
		case problems == nil:
			problems = err
		case err != nil:
			problems = fmt.Errorf("%w; %w", problems, err)
		}
	}
	return h.live, problems
}
