// Reads server-sent events.

package mandoline

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
)

// eventBytesMax bounds the memory that a broken source can take. The Rust library has the same
// limit.
const eventBytesMax = 256 << 20

type event struct {
	name string
	data []byte
}

type eventReader struct {
	in       *bufio.Reader
	bytesMax int
}

func newEventReader(in io.Reader) *eventReader {
	return &eventReader{in: bufio.NewReader(in), bytesMax: eventBytesMax}
}

// next returns the next event with data. If the stream ends within an event, that event is dropped.
func (r *eventReader) next() (event, error) {
	var e event
	for {
		line, err := r.readLine(r.bytesMax - len(e.data))
		if err != nil {
			return event{}, err
		}
		if len(line) == 0 {
			if len(e.data) > 0 {
				return event{e.name, e.data[:len(e.data)-1]}, nil
			}
			e = event{}
		}
		field, value, _ := bytes.Cut(line, []byte(":"))
		value = bytes.TrimPrefix(value, []byte(" "))
		switch string(field) {
		case "event":
			e.name = string(value)
		case "data":
			e.data = append(append(e.data, value...), '\n')
		}
	}
}

// readLine returns a line without its LF or CRLF.
func (r *eventReader) readLine(bytesMax int) ([]byte, error) {
	var line []byte
	for {
		piece, err := r.in.ReadSlice('\n')
		line = append(line, piece...)
		switch {
		case len(line) > bytesMax:
			return nil, fmt.Errorf("an event is longer than %d bytes", r.bytesMax)
		case err == nil:
			return bytes.TrimSuffix(line[:len(line)-1], []byte("\r")), nil
		case err != bufio.ErrBufferFull:
			return nil, err
		}
	}
}
