// Assignments, deltas and look-ups, against a linear search.

package mandoline

import (
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// randomFull returns count slices over 100 tasks. Each slice has this many replicas.
func randomFull(random *rand.Rand, count, replicas int, edge func() uint64) *update {
	firsts := []uint64{0}
	for range count - 1 {
		firsts = append(firsts, edge())
	}
	slices.Sort(firsts)
	firsts = append(slices.Compact(firsts), 0) // The last slice ends just before 0.
	u := &update{Generation: Generation{1, 1}}
	for session := range uint64(100) {
		u.Tasks = append(u.Tasks, Task{Session: session, Address: fmt.Sprint("task:", session)})
	}
	for i, first := range firsts[:len(firsts)-1] {
		s := sliceUpdate{Range: fmt.Sprintf("%016x..%016x", first, firsts[i+1]-1)}
		for _, session := range random.Perm(100)[:replicas] {
			s.Replicas = append(s.Replicas, replica{Session: uint64(session)})
		}
		u.Slices = append(u.Slices, s)
	}
	return u
}

func clerkOf(u *update) *Clerk {
	c := &Clerk{}
	c.current.Store(must(fullAssignment(u)))
	return c
}

func TestADeltaReplacesItsRangesAndNothingElse(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	edges := []func() uint64{
		random.Uint64,
		func() uint64 { return random.Uint64N(50) },                  // crowded into the first bucket
		func() uint64 { return math.MaxUint64 - random.Uint64N(50) }, // and into the last
		func() uint64 { return random.Uint64N(64)<<58 + random.Uint64N(3) - 1 },
	}
	for round := range 400 {
		edge := edges[round%len(edges)]
		before, step := randomFull(random, 1+random.IntN(40), 1, edge), randomFull(random, 1+random.IntN(40), 1, edge)
		step.From, step.Generation = before.Generation, Generation{1, 2}
		step.Slices = slices.DeleteFunc(step.Slices, func(sliceUpdate) bool { return random.IntN(2) == 0 })
		after := must(must(fullAssignment(before)).apply(step))

		equal(t, coversAllKeys(after.slices), true)
		layers := append(must(step.parseSlices()), must(before.parseSlices())...)
		for _, s := range layers {
			for _, key := range []SliceKey{s.first - 1, s.first, s.last, s.last + 1, SliceKey(random.Uint64())} {
				top := slices.IndexFunc(layers, func(s slice) bool { return s.first <= key && key <= s.last })
				equal(t, after.ownersOf(key)[0].Session, layers[top].replicas[0].Session)
			}
		}
	}
}

func TestInvalidAssignmentsAreRejected(t *testing.T) {
	for slicesJSON, want := range map[string]string{
		`[]`:                                "gap",
		`[{"slice":"1..ffffffffffffffff"}]`: "gap",
		`[{"slice":"0..fffffffffffffffe"}]`: "gap",
		`[{"slice":"0..5"},{"slice":"7..ffffffffffffffff"}]`: "gap",
		`[{"slice":"0..5"},{"slice":"5..ffffffffffffffff"}]`: "out of order",
		`[{"slice":"5..4"}]`: "invalid slice",
		`[{"slice":"0-g"}]`:  "invalid slice",
		`[{"slice":"0..ffffffffffffffff","replicas":[{"session":18446744073709551615}]}]`: "unknown session 18446744073709551615",
	} {
		var u update
		equal(t, json.Unmarshal([]byte(`{"slices":`+slicesJSON+`}`), &u), nil)
		_, err := fullAssignment(&u)
		errorHas(t, err, want)
	}
}

func TestGenerationsAreUnsignedPairs(t *testing.T) {
	var g Generation
	equal(t, g.UnmarshalText([]byte("18446744073709551615.9223372036854775808")), nil)
	equal(t, g, Generation{math.MaxUint64, 1 << 63})
	equal(t, g.after(Generation{1, math.MaxUint64}), true)
	for _, text := range []string{"", "1", "1.", "1.2.3", "-1.2", "+1.2", "18446744073709551616.1"} {
		errorHas(t, g.UnmarshalText([]byte(text)), "invalid generation")
	}
}

func TestReplicasGetEvenShares(t *testing.T) {
	clerk, counts := clerkOf(randomFull(rand.New(rand.NewPCG(1, 2)), 1, 3, nil)), map[*Task]int{}
	for range 30_000 {
		counts[must(clerk.Route("key"))]++
	}
	equal(t, len(counts), 3)
	for _, count := range counts {
		equal(t, count > 9000, true) // twelve standard deviations
	}
}

func TestALookUpAllocatesNothing(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	clerk := clerkOf(randomFull(random, 100, 2, random.Uint64))
	ownership := &Ownership{clerk: clerk, task: "task:1"}
	ownership.holdings.Store(noHoldings())
	clerk.attach(ownership)
	for _, key := range []string{"user-17", strings.Repeat("long", 1000)} {
		equal(t, testing.AllocsPerRun(100, func() { clerk.Route(key); ownership.Owns(key) }), 0)
	}
}

// BenchmarkRoute hashes and looks up 65,536 short keys in 10,000 slices of random sizes.
func BenchmarkRoute(b *testing.B) {
	random := rand.New(rand.NewPCG(1, 2))
	clerk := clerkOf(randomFull(random, 10_000, 1, random.Uint64))
	keys := make([]string, 1<<16)
	for i := range keys {
		keys[i] = fmt.Sprint("user-", i)
	}
	b.ReportAllocs()
	for i := uint16(0); b.Loop(); i++ {
		clerk.Route(keys[i])
	}
}
