// The parser of server-sent events.

package mandoline

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/iotest"
)

func TestEventsAreParsed(t *testing.T) {
	long := strings.Repeat("x", 100_000)
	for name, c := range map[string]struct{ in, want string }{
		"data lines are joined":          {"event: full\ndata: a\ndata:b\ndata:  c\n\n", "full=a\nb\n c;"},
		"CRLF":                           {"event: full\r\ndata: a\r\n\r\n", "full=a;"},
		"other fields and comments":      {"retry: 1\n\n:\n\nevent: a\n: data\nid: 1\nnew\ndata: 1\n\n", "a=1;"},
		"a name holds for one event":     {"event: a\n\ndata: 1\n\n", "=1;"},
		"an unfinished event is dropped": {"event: a\ndata: 1\n\nevent: b\ndata: 2\n", "a=1;"},
		"a line over 64 KiB":             {"event: a\ndata: " + long + "\n\n", "a=" + long + ";"},
	} {
		t.Run(name, func(t *testing.T) {
			events, got := newEventReader(iotest.OneByteReader(strings.NewReader(c.in))), ""
			e, err := events.next()
			for ; err == nil; e, err = events.next() {
				got += fmt.Sprintf("%s=%s;", e.name, e.data)
			}
			equal(t, err, io.EOF)
			equal(t, got, c.want)
		})
	}
}

func TestAnEndlessEventIsAnError(t *testing.T) {
	for _, in := range []string{strings.Repeat("x", 10_000), strings.Repeat("data: x\n", 10_000)} {
		events := newEventReader(strings.NewReader(in))
		events.bytesMax = 5000
		_, err := events.next()
		errorHas(t, err, "longer than 5000 bytes")
	}
}
