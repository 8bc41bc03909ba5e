// The keys that leave a task: the callback, and since.

package mandoline

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
)

// The slice keys of these two keys lie on both sides of the middle.
const (
	lowKey, highKey = "abc", "a"
	lowHalf         = "0000000000000000..7fffffffffffffff"
	highHalf        = "8000000000000000..ffffffffffffffff"
)

// layout returns a full assignment with one slice, or with two halves. Each replica is
// SESSION@SINCE. The sessions 1 and 3 belong to the task a.
func layout(generation string, replicas ...string) string {
	ranges := map[int][]string{1: {allKeys}, 2: {lowHalf, highHalf}}[len(replicas)]
	var slices []string
	for i, replica := range replicas {
		session, since, _ := strings.Cut(replica, "@")
		slices = append(slices, fmt.Sprintf(`{"slice":%q,"replicas":[{"session":%s,"since":%q}]}`, ranges[i], session, since))
	}
	tasks := strings.Replace(tasksJSON, "]", `,{"session":3,"task":"a","address":"a:1"}]`, 1)
	return full(generation, nil, `"tasks":`+tasks, `"slices":[`+strings.Join(slices, ",")+"]")
}

// withKeys gives all keys to the task a at generation 1.5: the low half since 1.2, and the high
// half since 1.3.
func withKeys(t *testing.T, test func(*testing.T, fixture, fakeStream, *Ownership)) {
	t.Helper()
	withClerk(t, oneSource, func(t *testing.T, f fixture) {
		stream := (<-f.network).stream().send(layout("1.5", "1@1.2", "1@1.3"))
		o := NewOwnership(f.Clerk, "a")
		defer o.Close()
		test(t, f, stream, o)
	})
}

// checkMoves compares what the callback got, and then since of both keys, with a text such as
// "[true false] 0.0 1.3".
func checkMoves(t *testing.T, want string, events ...string) {
	t.Helper()
	withKeys(t, func(t *testing.T, _ fixture, stream fakeStream, o *Ownership) {
		var got []string
		o.OnRemoved(func(removed RemovedKeys) {
			got = append(got, fmt.Sprint([]bool{removed.Contains(lowKey), removed.Contains(highKey)}))
		})
		stream.send(strings.Join(events, ""))
		for _, key := range []string{lowKey, highKey} {
			since, owns := o.Since(key)
			equal(t, owns, !since.IsZero())
			got = append(got, since.String())
		}
		equal(t, strings.Join(got, " "), want)
	})
}

func TestAKeyThatLeftIsRemoved(t *testing.T) {
	checkMoves(t, "[true false] 0.0 1.3", layout("1.6", "2@1.6", "1@1.3"))
	checkMoves(t, "[true true] 0.0 0.0", delta("1.5", "1.6", 2))
}

func TestAKeyThatCameBackHasANewSince(t *testing.T) {
	checkMoves(t, "[true false] 1.7 1.3", layout("1.6", "2@1.6", "1@1.3"), layout("1.7", "1@1.7", "1@1.3"))
}

func TestAKeyThatCameBackUnseenIsRemoved(t *testing.T) {
	checkMoves(t, "[true false] 1.7 1.3", layout("1.9", "1@1.7", "1@1.3"))
}

func TestASplitOrMergeRemovesNothingAndKeepsSince(t *testing.T) {
	merged := layout("1.7", "1@1.3")
	checkMoves(t, "1.2 1.3", merged)
	checkMoves(t, "1.2 1.3", merged, layout("1.9", "1@1.3", "1@1.3"))
}

func TestAKeyStaysWhenItsNeighborComesAndMergesInOneStep(t *testing.T) {
	checkMoves(t, "[true false] 1.7 1.3", layout("1.6", "2@1.6", "1@1.3"), layout("1.7", "1@1.7"), layout("1.9", "1@1.7"))
}

func TestAMoveTakesOnlyItsPartOfAMergedSlice(t *testing.T) {
	checkMoves(t, "[false true] 1.2 0.0", layout("1.6", "1@1.3"), layout("1.7", "1@1.3", "2@1.7"))
}

func TestANewSessionKeepsNoKey(t *testing.T) {
	checkMoves(t, "[true true] 1.6 1.6", layout("1.6", "3@1.2", "3@1.6"))
}

func TestARestoredClusterKeepsNoKey(t *testing.T) {
	checkMoves(t, "[true true] 2.6 2.6", layout("2.6", "1@1.2", "1@1.3"), layout("2.9", "1@1.2", "1@1.3"))
}

func TestAKeyThatIsBackIsRefusedUntilTheCallbackReturns(t *testing.T) {
	withKeys(t, func(t *testing.T, _ fixture, stream fakeStream, o *Ownership) {
		release := make(chan struct{})
		o.OnRemoved(func(RemovedKeys) { <-release })
		stream.send(layout("1.9", "1@1.7", "1@1.3"))
		during := fmt.Sprint(serve(o, "/"+lowKey, nil, accept), ", ", o.Owns(lowKey), ", ", serve(o, "/"+highKey, nil, accept))
		close(release)
		synctest.Wait()
		equal(t, during, "503 1.9, false, 200")
		equal(t, serve(o, "/"+lowKey, nil, accept), "200")
	})
}

func TestACallbackSeesTheNewOwner(t *testing.T) {
	withKeys(t, func(t *testing.T, f fixture, stream fakeStream, o *Ownership) {
		var seen string
		o.OnRemoved(func(RemovedKeys) { seen = f.owner() + ", " + serve(o, "/key", nil, accept) })
		stream.send(layout("1.6", "2@1.6"))
		equal(t, seen, "b, 421 1.6 b:1")
	})
}

func TestAHandlerGetsSinceAsOfItsAdmission(t *testing.T) {
	withKeys(t, func(t *testing.T, _ fixture, stream fakeStream, o *Ownership) {
		var seen string
		read := func(_ http.ResponseWriter, r *http.Request) { seen = fmt.Sprint(SinceFromContext(r.Context())) }
		serve(o, "/"+lowKey, nil, func(w http.ResponseWriter, r *http.Request) {
			stream.send(full("1.6", []int{2}, `"spill":"115%"`))
			read(w, r)
		})
		equal(t, seen, "1.2 true")
		serve(o, "/"+lowKey, http.Header{headerSpill: {"1.6"}}, read)
		equal(t, seen, "0.0 false")
	})
}

func TestAPanickingCallbackDoesNotEndTheWatch(t *testing.T) {
	withKeys(t, func(t *testing.T, f fixture, stream fakeStream, o *Ownership) {
		calls := 0
		o.OnRemoved(func(RemovedKeys) { panic("a bug in the server") })
		o.OnRemoved(func(RemovedKeys) { calls++ })
		stream.send(layout("1.9", "1@1.7"))
		equal(t, o.Owns("key"), true)
		stream.send(layout("1.10", "2@1.10"))
		equal(t, calls, 2)
		equal(t, f.log.count("a bug in the server"), 2)
	})
}
