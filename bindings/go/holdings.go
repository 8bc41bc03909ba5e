// Which keys a task has and since when, and which keys it loses with each assignment.

package mandoline

import (
	"slices"
	"sort"
)

// RemovedKeys is the set of keys that left a task with one assignment. It never changes, so you may
// keep it.
type RemovedKeys struct {
	runs runs
}

// Contains reports whether the key left the task.
func (k RemovedKeys) Contains(key string) bool {
	return k.ContainsAt(Hash(key))
}

// ContainsAt is [RemovedKeys.Contains] for a slice key.
func (k RemovedKeys) ContainsAt(key SliceKey) bool {
	return k.runs.find(key).removed
}

// holdings is an assignment from the point of view of one task. It never changes, so readers need
// no lock.
type holdings struct {
	*assignment
	runs     runs
	removing bool // the callbacks for the removed keys have not returned yet
}

// runs cover all keys, in order. They do not follow the borders of slices, so a merge changes no
// key's since.
type runs []run

// run is a range of keys that ends where the next run begins.
type run struct {
	first SliceKey
	holding
}

type holding struct {
	session uint64
	since   Generation // zero if the task does not have the keys
	removed bool       // the keys left with this assignment, though they may be back
}

func noHoldings() *holdings {
	return &holdings{assignment: emptyAssignment(), runs: runs{{}}}
}

// since returns false if the task must not serve the key.
func (h *holdings) since(key SliceKey) (Generation, bool) {
	held := h.runs.find(key)
	if h.removing && held.removed {
		return Generation{}, false
	}
	return held.since, !held.since.IsZero()
}

// next returns the holdings by a later assignment.
func (h *holdings) next(a *assignment, isSelf func(*Task) bool) *holdings {
	next, old := &holdings{assignment: a}, h.runs
	for i, s := range a.slices {
		var own *replica
		if at := slices.IndexFunc(a.owners[i], isSelf); at >= 0 && !a.exclusive {
			own = &s.replicas[at]
		}
		for first := s.first; ; first = old[1].first {
			if len(old) > 1 && old[1].first == first {
				old = old[1:]
			}
			held := old[0].next(own, h.generation, a.generation)
			if len(next.runs) == 0 || next.runs[len(next.runs)-1].holding != held {
				next.runs = append(next.runs, run{first, held})
			}
			next.removing = next.removing || held.removed
			if len(old) == 1 || old[1].first > s.last {
				break
			}
		}
	}
	return next
}

// next takes a holding from generation known to generation now, in which the task has this replica
// or none.
func (h holding) next(own *replica, known, now Generation) holding {
	had := !h.since.IsZero()
	if own == nil {
		return holding{removed: had}
	}
	// A slice that moves and merges in one step has a new since, even for the keys that stayed. So
	// since counts only if the clerk missed a generation. A restored cluster has forgotten the moves
	// after its backup.
	stayed := now.Incarnation == known.Incarnation && (now.Number == known.Number+1 || !own.Since.after(known))
	if had && stayed && own.Session == h.session {
		return holding{session: h.session, since: h.since}
	}
	since := own.Since
	if !since.after(known) {
		since = now // The key may have had the older value before.
	}
	return holding{session: own.Session, since: since, removed: had}
}

func (r runs) find(key SliceKey) holding {
	after := sort.Search(len(r), func(i int) bool { return r[i].first > key })
	if after == 0 {
		return holding{} // the zero RemovedKeys
	}
	return r[after-1].holding
}
