// How a task says that it has done nothing with a request, so that the caller may send it
// elsewhere.

package mandoline

import (
	"fmt"
	"net/http"
	"strings"
)

const (
	headerGeneration = "Mandoline-Generation"
	headerOwner      = "Mandoline-Owner" // for people: no program connects to an address from a response
	headerTransit    = "Mandoline-Transit"
	headerSpill      = "Mandoline-Spill"
)

type refusalReason int

const (
	notOwner  refusalReason = iota // the task does not own the key
	inTransit                      // the task is releasing the key's slice
	notReady                       // the task has no lease or no assignment
)

// refusal is a task's answer by the assignment of this generation.
type refusal struct {
	reason     refusalReason
	generation Generation
}

// readRefusal returns nil if the response is the application's own.
func readRefusal(response *http.Response) *refusal {
	status := response.StatusCode
	if status != http.StatusMisdirectedRequest && status != http.StatusServiceUnavailable {
		return nil
	}
	var told, began Generation
	hasTold := told.UnmarshalText([]byte(response.Header.Get(headerGeneration))) == nil
	// The id of a hand-off is GENERATION/SLICE-KEY.
	beganText, _, _ := strings.Cut(response.Header.Get(headerTransit), "/")
	hasTransit := began.UnmarshalText([]byte(beganText)) == nil && status == http.StatusServiceUnavailable
	switch {
	case hasTransit && hasTold:
		return &refusal{inTransit, told}
	case hasTransit:
		return &refusal{inTransit, began}
	case !hasTold:
		return nil
	case status == http.StatusMisdirectedRequest:
		return &refusal{notOwner, told}
	default:
		return &refusal{notReady, told}
	}
}

func (r *refusal) Error() string {
	switch r.reason {
	case notOwner:
		return fmt.Sprintf("it does not own the key as of generation %v", r.generation)
	case inTransit:
		return fmt.Sprintf("it is handing the key over as of generation %v", r.generation)
	default:
		return "it has no lease or no assignment"
	}
}
