// The settings of a clerk.

package mandoline

import (
	"cmp"
	"crypto/tls"
	"log/slog"
	"net/http"
)

// Option is a setting for [NewClerk].
type Option func(*options)

type options struct {
	openToken func(*slog.Logger) (tokenSource, error)
	tls       *tls.Config
	logger    *slog.Logger
	transport http.RoundTripper // tests replace the network
}

// WithToken sends a bearer token to the sources. White space around the token is dropped.
// [NewClerk] fails if the token has several lines. To change a token without a restart, use
// [WithTokenFile] instead.
func WithToken(token string) Option {
	return func(o *options) {
		o.openToken = func(*slog.Logger) (tokenSource, error) { return fixedToken(token) }
	}
}

// WithTokenFile sends the first of the one or two tokens in a file, which has one a line.
// [NewClerk] fails if the file is missing or invalid. Later changes count within ten seconds; while
// the file is missing or invalid, the old token stays in use. Of this option and [WithToken], the
// last one counts.
func WithTokenFile(path string) Option {
	return func(o *options) {
		o.openToken = func(logger *slog.Logger) (tokenSource, error) { return openTokenFile(path, logger) }
	}
}

// WithTLS connects to the sources by TLS. A nil config means the default settings, with the
// system's CAs. For TLS to tasks, see [Transport.Base].
func WithTLS(config *tls.Config) Option {
	return func(o *options) { o.tls = cmp.Or(config.Clone(), &tls.Config{}) }
}

// WithLogger replaces [slog.Default]. The package logs only panics of callbacks, and problems that
// last, once each.
func WithLogger(logger *slog.Logger) Option {
	return func(o *options) { o.logger = logger }
}
