// Finds the key of an HTTP request.

package mandoline

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
)

// keyBytesMax is the limit of the proxy and the Rust library.
const keyBytesMax = 8 << 10

var (
	errNoKey      = errors.New("the request has no key")
	errKeyTooLong = fmt.Errorf("the key is longer than %d bytes", keyBytesMax)
)

// KeyFunc returns the slice key of a request. A job's callers and servers must find the same key.
// The function must not read the body.
type KeyFunc func(*http.Request) (SliceKey, error)

// KeyFromPath takes the key from a segment of the path, without its percent-encoding. The first
// segment is 0, so KeyFromPath(1) finds "ann" in "/users/ann". A proxy does the same with --key
// path:1.
func KeyFromPath(segment int) KeyFunc {
	return func(r *http.Request) (SliceKey, error) {
		segments := strings.Split(strings.TrimPrefix(r.URL.EscapedPath(), "/"), "/")
		if segment < 0 || segment >= len(segments) {
			return 0, fmt.Errorf("%w: the path has no segment %d", errNoKey, segment)
		}
		key, err := url.PathUnescape(segments[segment])
		if err != nil {
			return 0, err
		}
		return hashChecked(key)
	}
}

// KeyFromHeader takes the key from a header. A proxy does the same with --key header:NAME.
func KeyFromHeader(name string) KeyFunc {
	return func(r *http.Request) (SliceKey, error) {
		switch values := r.Header.Values(name); len(values) {
		case 0:
			return 0, fmt.Errorf("%w: the header %s is missing", errNoKey, name)
		case 1:
			return hashChecked(strings.Trim(values[0], " \t")) // as the server will see it
		default:
			return 0, fmt.Errorf("the request has more than one key: send the header %s once", name)
		}
	}
}

func hashChecked(key string) (SliceKey, error) {
	switch {
	case key == "":
		return 0, errors.New("the key is empty")
	case len(key) > keyBytesMax:
		return 0, errKeyTooLong
	default:
		return Hash(key), nil
	}
}
