// The JSON of a watch's events. docs/internals/protocol.md, section 7, describes it.

package mandoline

import (
	"fmt"
	"strconv"
	"strings"
)

// Task is one server of a job. All look-ups share it, so do not change it.
type Task struct {
	// Name stays the same when the task restarts.
	Name string `json:"task"`
	// Address is HOST:PORT.
	Address string `json:"address"`
	// Session identifies one registration of the task.
	Session uint64 `json:"session"`
}

// update is the data of a "full" or a "delta" event.
type update struct {
	Job        string        `json:"job"`
	Generation Generation    `json:"generation"`
	Spill      *string       `json:"spill"`
	Tasks      []Task        `json:"tasks"`
	Slices     []sliceUpdate `json:"slices"`
	Exclusive  bool          `json:"exclusive"` // only in "full"
	From       Generation    `json:"from"`      // only in "delta"
	Gone       []uint64      `json:"gone"`      // only in "delta"
}

type sliceUpdate struct {
	Range    string    `json:"slice"`
	Replicas []replica `json:"replicas"`
	Transit  struct {
		Step string `json:"step"`
	} `json:"transit"`
}

type replica struct {
	Session uint64     `json:"session"`
	Since   Generation `json:"since"`
}

// slice is a range of slice keys with its replicas. It includes both ends.
type slice struct {
	first, last SliceKey
	replicas    []replica
	releasing   bool
}

// parseSlices returns the update's slices. They are in order and do not overlap.
func (u *update) parseSlices() ([]slice, error) {
	parsed := make([]slice, 0, len(u.Slices))
	for i, s := range u.Slices {
		left, right, _ := strings.Cut(s.Range, "..")
		first, firstErr := strconv.ParseUint(left, 16, 64)
		last, lastErr := strconv.ParseUint(right, 16, 64)
		if firstErr != nil || lastErr != nil || first > last {
			return nil, fmt.Errorf("invalid slice %.100q: expected FIRST..LAST in hex", s.Range)
		}
		if i > 0 && SliceKey(first) <= parsed[i-1].last {
			return nil, fmt.Errorf("slice %s is out of order", s.Range)
		}
		parsed = append(parsed, slice{SliceKey(first), SliceKey(last), s.Replicas, s.Transit.Step == "releasing"})
	}
	return parsed, nil
}
