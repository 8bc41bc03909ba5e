// The settings of a clerk.

package mandoline

import (
	"crypto/tls"
	"log/slog"
	"net/http"
	"strings"
)

// Option is a setting for [NewClerk].
type Option func(*options)

type options struct {
	token     string
	tls       *tls.Config
	logger    *slog.Logger
	transport http.RoundTripper // tests replace the network
}

// WithToken sends a bearer token to the sources. White space around the token is dropped.
func WithToken(token string) Option {
	return func(o *options) { o.token = strings.TrimSpace(token) }
}

// WithTLS connects to the sources by TLS. For TLS to tasks, see [Transport.Base].
func WithTLS(config *tls.Config) Option {
	return func(o *options) { o.tls = config.Clone() }
}

// WithLogger replaces [slog.Default]. The package logs only panics of callbacks, and problems that last, once each.
func WithLogger(logger *slog.Logger) Option {
	return func(o *options) { o.logger = logger }
}
