// The commands of the driver as a caller.

package main

import (
	"bufio"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"mandoline"
)

type caller struct {
	clerk     *mandoline.Clerk
	transport *mandoline.Transport
	load      *load // nil unless a load runs
}

func newCaller(clerk *mandoline.Clerk) *caller {
	return &caller{clerk: clerk, transport: &mandoline.Transport{Clerk: clerk, Key: pathKey, Timeout: 30 * time.Second}}
}

func (c *caller) answerAll(stdin io.Reader, stdout io.Writer) error {
	in, out := bufio.NewReaderSize(stdin, 64<<10), bufio.NewWriterSize(stdout, 64<<10)
	for {
		line, readErr := in.ReadString('\n')
		if line != "" {
			answer, err := c.answer(strings.Fields(line))
			if err != nil {
				answer = "error " + strings.ReplaceAll(err.Error(), "\n", " ")
			}
			fmt.Fprintln(out, answer)
		}
		if in.Buffered() == 0 {
			if err := out.Flush(); err != nil {
				return err
			}
		}
		if readErr == io.EOF {
			return nil
		} else if readErr != nil {
			return readErr
		}
	}
}

func (c *caller) answer(words []string) (string, error) {
	is := func(command string, arguments int) bool { return len(words) == 1+arguments && words[0] == command }
	switch {
	case is("hash", 1):
		key, err := decode(words[1])
		return mandoline.Hash(key).String(), err
	case is("group", 2):
		group, groupErr := decode(words[1])
		member, memberErr := decode(words[2])
		return mandoline.HashGrouped(group, member).String(), errors.Join(groupErr, memberErr)
	case is("generation", 0):
		if generation := c.clerk.State().Generation; !generation.IsZero() {
			return generation.String(), nil
		}
		return "none", nil
	case is("route", 1):
		key, err := decode(words[1])
		if task, routeErr := c.clerk.Route(key); routeErr == nil {
			return task.Address, err
		}
		return "none", err
	case is("send", 2):
		key, err := decode(words[2])
		if err != nil {
			return "", err
		}
		status, line, err := c.send(words[1], key)
		return fmt.Sprint(status, " ", line), err
	case is("load", 1) && c.load == nil:
		rate, err := strconv.ParseFloat(words[1], 64)
		if err != nil || !(rate > 0) {
			return "", fmt.Errorf("invalid rate %q: expected a number above 0", words[1])
		}
		c.load = startLoad(c, rate)
		return "ok", nil
	case is("stop", 0) && c.load != nil:
		sent, failed := c.load.stop()
		c.load = nil
		return fmt.Sprintf("sent %d failed %d", sent, failed), nil
	default:
		return "", fmt.Errorf("unexpected command %q", words)
	}
}

// send returns the status and the first line of the body.
func (c *caller) send(method, key string) (int, string, error) {
	request, err := http.NewRequest(method, "/"+hex.EncodeToString([]byte(key)), nil)
	if err != nil {
		return 0, "", err
	}
	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	line, _, _ := strings.Cut(string(body), "\n")
	return response.StatusCode, strings.TrimSuffix(line, "\r"), err
}

func pathKey(r *http.Request) (mandoline.SliceKey, error) {
	key, err := hex.DecodeString(strings.TrimPrefix(r.URL.Path, "/"))
	return mandoline.HashBytes(key), err
}

func decode(word string) (string, error) {
	if word == "-" {
		return "", nil
	}
	key, err := hex.DecodeString(word)
	return string(key), err
}
