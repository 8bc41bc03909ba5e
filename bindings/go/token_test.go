// Fixed tokens and token files.

package mandoline

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const oldToken, newToken = "0123456789abcdef", "fedcba9876543210"

func writeToken(t *testing.T, path, content string) {
	t.Helper()
	equal(t, os.WriteFile(path, []byte(content), 0o600), nil)
}

func TestTheTokenChangesWithItsFile(t *testing.T) {
	const missing = "no file"
	path := filepath.Join(t.TempDir(), "token")
	writeToken(t, path, "\ufeff"+oldToken+"\r\n")
	withClerk(t, []string{"127.0.0.1:1"}, func(t *testing.T, f fixture) {
		call := <-f.network
		for _, step := range []struct{ content, shown string }{
			{oldToken + "\n" + newToken + "\n", oldToken},
			{"\ufeff\r\n " + newToken + " \r\n\r\n" + oldToken + "\r\n", newToken},
			{missing, newToken},
			{"0123", newToken},
			{"0123", newToken},
			{"", newToken},
			{oldToken, oldToken},
			{newToken + "\r" + oldToken + "\r", newToken},
		} {
			if writeToken(t, path, step.content); step.content == missing {
				os.Remove(path)
			}
			stream := call.stream()
			<-time.After(tokenReadEvery)
			stream.Close()
			call = <-f.network
			equal(t, call.Header.Get("Authorization"), "Bearer "+step.shown)
		}
		equal(t, f.log.count("token file is invalid"), 2)
	}, WithTokenFile(path))
}

func TestAnotherHostGetsTheTokenWithoutTLSOnlyIfItSpeaksPlainText(t *testing.T) {
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		probe := func() *fakeCall {
			call := <-f.network
			equal(t, call.URL.Path+call.Header.Get("Authorization"), "/livez")
			return call
		}
		probe().fail(errors.New("malformed HTTP response"))
		probe().respond(400, "")
		probe().respond(200, "")
		equal(t, (<-f.network).Header.Get("Authorization"), "Bearer "+oldToken)
	}, WithToken(oldToken))
}

func TestATokenThatCannotWorkIsRefusedAtTheStart(t *testing.T) {
	check := func(option Option, want string) {
		t.Helper()
		_, err := NewClerk("kv", oneSource, option)
		errorHas(t, err, want)
		equal(t, strings.Contains(err.Error(), oldToken), false)
	}
	check(WithToken(oldToken+"\n"+newToken), "use WithTokenFile")
	check(WithToken(oldToken+"\x00"), "control character")
	path := filepath.Join(t.TempDir(), "token")
	check(WithTokenFile(path), "cannot read the token file")
	check(WithTokenFile(""), "cannot read the token file")
	for content, want := range map[string]string{
		"\n":                             "0 tokens",
		strings.Repeat(oldToken+"\n", 3): "3 tokens",
		oldToken + "\nshort":             "only 5 characters",
		"\xff\xfe0\x001\x00":             "save it as UTF-8",
		"0\x001\x00":                     "save it as UTF-8",
		oldToken + " é":                  "visible ASCII",
		strings.Repeat(oldToken, 65):     "more than 1024 characters",
		strings.Repeat(oldToken, 5000):   "more than 65536 bytes",
	} {
		writeToken(t, path, content)
		check(WithTokenFile(path), want)
	}
}
