// Counts requests by key in bounded memory.

package mandoline

import (
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
)

// reportKeysMax is the most keys that a load report may have.
const reportKeysMax = 4096

// loadSample counts the first reportKeysMax keys exactly. Of the requests for further keys it keeps
// a reservoir sample.
type loadSample struct {
	mu        sync.Mutex
	counts    map[SliceKey]float64
	reservoir []SliceKey
	overflow  int // the requests that the reservoir stands for
}

func (s *loadSample) add(key SliceKey) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.counts == nil {
		s.counts = map[SliceKey]float64{}
	}
	if len(s.counts) < reportKeysMax || s.counts[key] > 0 {
		s.counts[key]++
		return
	}
	s.overflow++
	if len(s.reservoir) < reportKeysMax {
		s.reservoir = append(s.reservoir, key)
	} else if i := rand.IntN(s.overflow); i < reportKeysMax {
		s.reservoir[i] = key
	}
}

// take returns the load of at most reportKeysMax keys, and starts anew. The loads add up to the
// number of requests.
func (s *loadSample) take() map[SliceKey]float64 {
	s.mu.Lock()
	loads, reservoir, overflow := s.counts, s.reservoir, s.overflow
	s.counts, s.reservoir, s.overflow = nil, nil, 0
	s.mu.Unlock()

	if overflow == 0 {
		return loads
	}
	for _, key := range reservoir {
		loads[key] += float64(overflow) / float64(len(reservoir))
	}
	return thin(loads)
}

// thin draws reportKeysMax equal shares at even steps through the load, in the order of the keys.
// So each key, and each slice, keeps its load to within one share.
func thin(loads map[SliceKey]float64) map[SliceKey]float64 {
	total := 0.0
	for _, load := range loads {
		total += load
	}
	share, offset := total/reportKeysMax, rand.Float64()
	thinned := make(map[SliceKey]float64, reportKeysMax)
	drawn, passed := 0, 0.0
	for _, key := range slices.Sorted(maps.Keys(loads)) {
		passed += loads[key]
		for ; drawn < reportKeysMax && (float64(drawn)+offset)*share <= passed; drawn++ {
			thinned[key] += share
		}
	}
	return thinned
}
