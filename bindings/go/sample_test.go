// The counts behind load reports.

package mandoline

import (
	"math"
	"testing"
)

func TestFewKeysAreCountedExactly(t *testing.T) {
	var sample loadSample
	for i := range 3 * reportKeysMax {
		sample.add(SliceKey(i % reportKeysMax))
	}
	loads := sample.take()
	equal(t, len(loads), reportKeysMax)
	for _, load := range loads {
		equal(t, load, 3)
	}
	equal(t, len(sample.take()), 0)
}

func TestASampleOfManyKeysKeepsTheTotalAndTheHotKeys(t *testing.T) {
	const early, late, cold = 0, 1, 100_000
	var sample loadSample
	for i := range cold {
		sample.add(SliceKey(2 + i))
		sample.add(early)
		if i >= cold/2 { // The exact counts are full by then.
			sample.add(late)
		}
	}
	equal(t, len(sample.counts)+len(sample.reservoir), 2*reportKeysMax)
	loads, total := sample.take(), 0.0
	for _, load := range loads {
		total += load
	}
	equal(t, len(loads) <= reportKeysMax, true)
	for _, c := range []struct{ got, want, tolerance float64 }{
		{total, 2.5 * cold, 0.01},
		{loads[early], cold, total / reportKeysMax},
		{loads[late], cold / 2, 10_000}, // nine standard deviations
	} {
		if math.Abs(c.got-c.want) > c.tolerance {
			t.Errorf("got a load of %v, want %v", c.got, c.want)
		}
	}
}
