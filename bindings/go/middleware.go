// The HTTP middleware that refuses the keys of other tasks.

package mandoline

import (
	"bufio"
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
)

// Middleware passes the requests for this task's keys to next, and counts them as load. It answers
// the others itself:
//
//   - 421 if another task owns the key. A [Transport] or a proxy then finds the owner.
//   - 400 if the request has no usable key, or 431 if the key is too long.
//   - 503 before the first assignment, or if the key is back and [Ownership.OnRemoved] still runs
//     for it.
//   - 500 if the job is exclusive.
//
// If the job spills, it also accepts the requests that a caller has spilled to this task. Keep the
// health check outside of the middleware.
func (o *Ownership) Middleware(keyOf KeyFunc, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key, err := keyOf(r)
		current := o.holdings.Load()
		since, owns := current.since(key)
		owners := current.ownersOf(key)
		_, isSpilled := r.Header[headerSpill]
		switch {
		case errors.Is(err, errKeyTooLong):
			http.Error(w, err.Error(), http.StatusRequestHeaderFieldsTooLarge)
		case err != nil:
			http.Error(w, err.Error(), http.StatusBadRequest)
		case current.exclusive:
			http.Error(w, ErrExclusive.Error(), http.StatusInternalServerError)
		case current.generation.IsZero():
			askForRetry(w, current.generation, "this task has no assignment yet")
		case owns:
			o.CountAt(key)
			next.ServeHTTP(acceptedWriter{w}, r.WithContext(context.WithValue(r.Context(), sinceKey{}, since)))
		case slices.ContainsFunc(owners, o.isSelf):
			askForRetry(w, current.generation, "this task is dropping its old state of the key")
		case isSpilled && current.spills:
			o.CountAt(key)
			next.ServeHTTP(acceptedWriter{w}, r)
		default:
			refuse(w, current.generation, owners)
		}
	})
}

// SinceFromContext returns [Ownership.Since] for the key of a request, as of the moment when
// [Ownership.Middleware] accepted the request. It returns false for a spilled request, whose key
// belongs to another task.
func SinceFromContext(ctx context.Context) (Generation, bool) {
	since, owns := ctx.Value(sinceKey{}).(Generation)
	return since, owns
}

type sinceKey struct{}

func askForRetry(w http.ResponseWriter, generation Generation, cause string) {
	w.Header().Set(headerGeneration, generation.String())
	w.Header().Set("Retry-After", "1")
	http.Error(w, cause+": retry in a moment", http.StatusServiceUnavailable)
}

func refuse(w http.ResponseWriter, generation Generation, owners []*Task) {
	text := "this task does not own the key"
	w.Header().Set(headerGeneration, generation.String())
	if len(owners) > 0 {
		w.Header().Set(headerOwner, owners[0].Address)
		text += "; as far as it knows, " + owners[0].Address + " does"
	}
	http.Error(w, text, http.StatusMisdirectedRequest)
}

// acceptedWriter removes the headers of a refusal from a handler's response. If a handler passed on
// a refusal from another job, the caller would otherwise repeat the handler's work.
type acceptedWriter struct {
	http.ResponseWriter
}

func (w acceptedWriter) WriteHeader(status int) {
	for _, name := range [...]string{headerGeneration, headerOwner, headerTransit} {
		w.Header().Del(name)
	}
	w.ResponseWriter.WriteHeader(status)
}

// Unwrap serves [http.ResponseController].
func (w acceptedWriter) Unwrap() http.ResponseWriter {
	return w.ResponseWriter
}

// Flush serves handlers that assert [http.Flusher].
func (w acceptedWriter) Flush() {
	http.NewResponseController(w.ResponseWriter).Flush()
}

// Hijack serves handlers that assert [http.Hijacker].
func (w acceptedWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return http.NewResponseController(w.ResponseWriter).Hijack()
}
