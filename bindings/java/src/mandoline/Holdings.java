// An immutable assignment from the point of view of one task: its keys, since when it has them, and
// which ones left.
package mandoline;

import java.util.ArrayList;
import java.util.List;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.TreeSet;
import java.util.function.Predicate;
import mandoline.Assignment.Replica;

final class Holdings {
    static final Holdings NONE =
            new Holdings(Assignment.NONE, List.of(new Run(0, new Holding(0, Optional.empty(), false))), false);

    final Assignment assignment;
    /** True until the callbacks for the removed keys have returned. */
    final boolean isRemoving;
    /** They cover all keys, in order. They do not follow the borders of slices, so a merge changes no key's since. */
    private final List<Run> runs;
    private final SliceIndex index;

    /** A range of keys that ends where the next run begins. */
    private record Run(long first, Holding holding) {}

    /** {@code since} is empty if the task does not have the keys. Removed keys may be back already. */
    private record Holding(long session, Optional<Generation> since, boolean isRemoved) {
        /** Goes from generation {@code known} to {@code now}, in which the task has this replica or none. */
        Holding next(Optional<Replica> replica, Generation known, Generation now) {
            boolean had = since.isPresent();
            if (replica.isEmpty()) {
                return new Holding(0, Optional.empty(), had);
            }
            Replica own = replica.get();
            boolean isFresh = own.since().isAfter(known);
            // A slice that moves and merges in one step has a new since, even for the keys that
            // stayed. So since counts only if the clerk missed a generation. A restored cluster has
            // forgotten the moves after its backup.
            boolean stayed = now.incarnation() == known.incarnation()
                    && (now.number() == known.number() + 1 || !isFresh);
            if (had && stayed && own.session() == session) {
                return new Holding(session, since, false);
            }
            // The key may have had an older value before.
            return new Holding(own.session(), Optional.of(isFresh ? own.since() : now), had);
        }
    }

    private Holdings(Assignment assignment, List<Run> runs, boolean isRemoving) {
        this.assignment = assignment;
        this.runs = runs;
        this.isRemoving = isRemoving;
        index = new SliceIndex(runs.stream().mapToLong(Run::first).toArray());
    }

    /** Returns the holdings by a later assignment. */
    Holdings next(Assignment newer, Predicate<Task> isSelf) {
        NavigableMap<Long, Optional<Replica>> replicas = newer.replicasOf(isSelf);
        var firsts = new TreeSet<>(replicas.navigableKeySet());
        runs.forEach(run -> firsts.add(run.first));
        var next = new ArrayList<Run>();
        for (long first : firsts) {
            Optional<Replica> own = newer.isExclusive ? Optional.empty() : replicas.floorEntry(first).getValue();
            Holding holding = find(first).next(own, assignment.generation, newer.generation);
            if (next.isEmpty() || !next.get(next.size() - 1).holding.equals(holding)) {
                next.add(new Run(first, holding));
            }
        }
        return new Holdings(newer, next, next.stream().anyMatch(run -> run.holding.isRemoved));
    }

    /** Returns these holdings after the callbacks, when the task may serve the keys that are back. */
    Holdings finishRemoving() {
        return new Holdings(assignment, runs, false);
    }

    /** Returns nothing if the task must not serve the key. */
    Optional<Generation> since(long key) {
        Holding holding = find(key);
        return isRemoving && holding.isRemoved ? Optional.empty() : holding.since;
    }

    boolean isRemoved(long key) {
        return find(key).isRemoved;
    }

    private Holding find(long key) {
        return runs.get(index.find(key)).holding;
    }
}
