// Finds a key's slice by the top bits of the key. A binary search over all slices would cost
// several times as much.

package mandoline

import "math/bits"

// With eight buckets for each slice, most buckets lie within one slice, and the search ends before
// its first step. The limit keeps the table of a huge job at 4 MiB.
const (
	bucketsPerSlice = 8
	bucketBitsMax   = 20
)

type table struct {
	firsts []SliceKey // the first key of each slice
	starts []uint32   // the slice with the first key of each bucket; one more entry has the last slice
	shift  uint       // from a key to its bucket
}

// newTable indexes slices that cover all keys in order.
func newTable(slices []slice) table {
	bucketBits := min(bits.Len(uint(len(slices)*bucketsPerSlice-1)), bucketBitsMax)
	t := table{
		firsts: make([]SliceKey, len(slices)),
		starts: make([]uint32, 1<<bucketBits+1),
		shift:  uint(64 - bucketBits),
	}
	bucket := 0
	for i, s := range slices {
		t.firsts[i] = s.first
		for ; bucket <= int(s.last>>t.shift); bucket++ {
			t.starts[bucket] = uint32(i)
		}
	}
	t.starts[bucket] = uint32(len(slices) - 1)
	return t
}

// find returns the index of the key's slice.
func (t *table) find(key SliceKey) uint32 {
	bucket := key >> t.shift
	low, high := t.starts[bucket], t.starts[bucket+1]
	for low < high {
		middle := (low + high + 1) / 2
		if t.firsts[middle] <= key {
			low = middle
		} else {
			high = middle - 1
		}
	}
	return low
}
