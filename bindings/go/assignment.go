// One generation of a job's assignment, and the step to the next one.

package mandoline

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
)

// assignment never changes, so readers need no lock.
type assignment struct {
	generation Generation
	exclusive  bool
	spills     bool
	tasks      map[uint64]*Task // by session
	slices     []slice          // cover all keys, in order
	owners     [][]*Task        // of each slice
	table      table
	replaced   chan struct{} // closed when the clerk has a later assignment
}

// emptyAssignment stands in until the first assignment arrives.
func emptyAssignment() *assignment {
	all := []slice{{last: math.MaxUint64}}
	return &assignment{slices: all, owners: [][]*Task{nil}, table: newTable(all), replaced: make(chan struct{})}
}

// fullAssignment makes the assignment of a "full" event.
func fullAssignment(full *update) (*assignment, error) {
	slices, err := full.parseSlices()
	if err != nil {
		return nil, err
	}
	if !coversAllKeys(slices) {
		return nil, errors.New("the slices have a gap")
	}
	return newAssignment(full, full.Exclusive, map[uint64]*Task{}, slices)
}

// apply returns the assignment that follows from a "delta" event.
func (a *assignment) apply(delta *update) (*assignment, error) {
	if delta.From != a.generation {
		return nil, fmt.Errorf("it starts at generation %v, but the clerk has %v", delta.From, a.generation)
	}
	changed, err := delta.parseSlices()
	if err != nil {
		return nil, err
	}
	return newAssignment(delta, a.exclusive, maps.Clone(a.tasks), overlay(a.slices, changed))
}

// newAssignment applies the update to tasks, and resolves the replicas of slices.
func newAssignment(u *update, exclusive bool, tasks map[uint64]*Task, slices []slice) (*assignment, error) {
	for _, task := range u.Tasks {
		tasks[task.Session] = &task
	}
	for _, session := range u.Gone {
		delete(tasks, session)
	}
	owners := make([][]*Task, len(slices))
	all := make([]*Task, 0, len(slices)) // one allocation for the owners of all slices
	for i, s := range slices {
		start := len(all)
		for _, replica := range s.replicas {
			task := tasks[replica.Session]
			if task == nil {
				return nil, fmt.Errorf("slice %v..%v names the unknown session %d", s.first, s.last, replica.Session)
			}
			all = append(all, task)
		}
		owners[i] = all[start:]
	}
	return &assignment{
		generation: u.Generation,
		exclusive:  exclusive,
		spills:     u.Spill != nil,
		tasks:      tasks,
		slices:     slices,
		owners:     owners,
		table:      newTable(slices),
		replaced:   make(chan struct{}),
	}, nil
}

// ownersOf returns all tasks that have the key.
func (a *assignment) ownersOf(key SliceKey) []*Task {
	return a.owners[a.table.find(key)]
}

// route returns one of the key's owners at random. If the key has several, the result is never
// avoid.
func (a *assignment) route(key SliceKey, avoid *Task) (*Task, error) {
	owners := a.ownersOf(key)
	switch {
	case len(owners) == 1:
		return owners[0], nil
	case len(owners) > 1:
		i := rand.IntN(len(owners))
		if avoid != nil && *owners[i] == *avoid {
			i = (i + 1 + rand.IntN(len(owners)-1)) % len(owners)
		}
		return owners[i], nil
	case a.generation.IsZero():
		return nil, ErrNoAssignment
	default:
		return nil, ErrNoTask
	}
}

// isReleasing reports whether the owner is handing the key's slice over, and so refuses its
// requests.
func (a *assignment) isReleasing(key SliceKey) bool {
	return a.slices[a.table.find(key)].releasing
}

// has reports whether the task is still registered.
func (a *assignment) has(task *Task) bool {
	current := a.tasks[task.Session]
	return current != nil && *current == *task
}

func coversAllKeys(slices []slice) bool {
	next := SliceKey(0)
	for _, s := range slices {
		if s.first != next {
			return false
		}
		next = s.last + 1
	}
	return len(slices) > 0 && next == 0
}

// overlay lets each changed slice replace everything in its range. It cuts the old slices at the
// edges.
func overlay(old, changed []slice) []slice {
	merged := make([]slice, 0, len(old)+2*len(changed))
	for next := SliceKey(0); ; {
		var s slice
		if len(changed) > 0 && changed[0].first == next {
			s, changed = changed[0], changed[1:]
		} else {
			for old[0].last < next {
				old = old[1:]
			}
			s = old[0]
			s.first = next
			if len(changed) > 0 {
				s.last = min(s.last, changed[0].first-1)
			}
		}
		merged = append(merged, s)
		if s.last == math.MaxUint64 {
			return merged
		}
		next = s.last + 1
	}
}
