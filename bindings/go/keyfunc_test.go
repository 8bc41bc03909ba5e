// The keys of requests.

package mandoline

import (
	"net/http"
	"strings"
	"testing"
)

func TestAPathSegmentIsAKeyAsInTheProxy(t *testing.T) {
	keyOf := func(path string) (SliceKey, error) { return KeyFromPath(1)(must(http.NewRequest("GET", path, nil))) }
	for path, key := range map[string]string{"/kv/apple/": "apple", "/kv/a%2Fb%20c": "a/b c", "/kv/a+b?x": "a+b", "/kv/%ff": "\xff"} {
		equal(t, must(keyOf(path)), Hash(key))
	}
	for path, want := range map[string]string{"/kv": "no segment 1", "/kv//a": "empty", "/kv/" + strings.Repeat("x", 8193): "longer"} {
		_, err := keyOf(path)
		errorHas(t, err, want)
	}
}

func TestAHeaderIsAKeyIfItComesOnce(t *testing.T) {
	keyOf := func(values ...string) (SliceKey, error) {
		return KeyFromHeader("x-user")(&http.Request{Header: http.Header{"X-User": values}})
	}
	equal(t, must(keyOf(" ann ")), Hash("ann"))
	_, err := keyOf()
	errorHas(t, err, "x-user is missing")
	_, err = keyOf("ann", "bob")
	errorHas(t, err, "more than one key")
}
