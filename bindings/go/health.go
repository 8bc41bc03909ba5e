// Which source sends updates, or why none does.

package mandoline

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
)

type sourceHealth struct {
	addresses []string
	logger    *slog.Logger

	mu       sync.Mutex
	live     string           // empty while no source sends updates
	problems map[string]error // the last error of each source; empty while one is live
	failures int              // since a source was live
	logged   []failureKind    // since a source was live
}

// failureKind tells apart the failures that need different remedies. The text of an error cannot,
// because it may name a new local port each time.
type failureKind int

const (
	otherFailure failureKind = iota
	deniedFailure
	unknownJobFailure
	certificateFailure
)

func (h *sourceHealth) setLive(source string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.live, h.failures, h.logged = source, 0, nil
	clear(h.problems)
}

func (h *sourceHealth) setFailed(source string, err error) {
	h.mu.Lock()
	h.live = ""
	h.problems[source] = fmt.Errorf("source %s: %w", source, err)
	h.failures++
	// One broken stream is normal. It is worth a warning if a whole round fails after it.
	isNews := h.failures > len(h.addresses) && h.markLogged()
	h.mu.Unlock()

	if isNews {
		_, problems := h.status()
		h.logger.Warn("No source sends the assignment; the clerk keeps asking", "error", problems)
	}
}

// markLogged notes the kinds of all current problems, and reports whether one is new. The caller
// holds mu.
func (h *sourceHealth) markLogged() bool {
	before := len(h.logged)
	for _, err := range h.problems {
		if kind := kindOf(err); !slices.Contains(h.logged, kind) {
			h.logged = append(h.logged, kind)
		}
	}
	return len(h.logged) > before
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

func kindOf(err error) failureKind {
	switch {
	case errors.Is(err, ErrDenied):
		return deniedFailure
	case errors.Is(err, ErrUnknownJob):
		return unknownJobFailure
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return certificateFailure
	default:
		return otherFailure
	}
}
