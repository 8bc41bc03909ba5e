// An immutable assignment, read from the events of docs/internals/protocol.md. Invalid ones throw
// IllegalArgumentException.
package mandoline;

import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.TreeMap;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Predicate;

final class Assignment {
    private static final long LAST_KEY = -1;

    /** Stands in before the first assignment. No task has any key. */
    static final Assignment NONE = new Assignment(Generation.ZERO, false, false, Map.of(), unassigned());

    final Generation generation;
    final boolean isExclusive;
    final boolean spills;
    private final Map<Long, Task> tasks;
    /** By first key. Each slice ends where the next begins. */
    private final NavigableMap<Long, Holders> slices;
    private final SliceIndex index;
    /** The replicas of each slice, in the order of {@link #index}. */
    private final Replicas[] replicas;

    /** A task's hold on a slice, unbroken since a generation. */
    record Replica(long session, Generation since) {}

    private record Holders(List<Replica> replicas, boolean isReleasing) {
        List<Long> sessions() {
            return replicas.stream().map(Replica::session).toList();
        }
    }

    /** The results of look-ups are wrapped ahead of time. {@code sole} is null if there are several to choose from. */
    private record Replicas(List<Task> tasks, Optional<Task> sole, List<Optional<Task>> results) {}

    private record Range(long first, long last) {
        static Range parse(String text) {
            if (text.length() != 34 || !text.startsWith("..", 16)) {
                throw new IllegalArgumentException("a slice is not FIRST..LAST");
            }
            var range = new Range(Long.parseUnsignedLong(text, 0, 16, 16), Long.parseUnsignedLong(text, 18, 34, 16));
            if (Long.compareUnsigned(range.first, range.last) > 0) {
                throw new IllegalArgumentException("slice " + text + " ends before it begins");
            }
            return range;
        }
    }

    private Assignment(Generation generation, boolean isExclusive, boolean spills, Map<Long, Task> tasks,
            NavigableMap<Long, Holders> slices) {
        this.generation = generation;
        this.isExclusive = isExclusive;
        this.spills = spills;
        this.tasks = tasks;
        this.slices = slices;
        index = new SliceIndex(slices.keySet().stream().mapToLong(Long::longValue).toArray());
        // Slices of the same tasks share one object, which keeps look-ups in the cache.
        var shared = new HashMap<List<Long>, Replicas>();
        replicas = slices.values().stream()
                .map(holders -> shared.computeIfAbsent(holders.sessions(), this::resolve))
                .toArray(Replicas[]::new);
    }

    /** Reads a {@code full} event. */
    static Assignment of(Json full) {
        var slices = new TreeMap<Long, Holders>(Long::compareUnsigned);
        long next = 0;
        for (Json slice : full.field("slices").items()) {
            Range range = Range.parse(slice.field("slice").text());
            if (range.first != next || slices.put(next, holders(slice)) != null) {
                throw new IllegalArgumentException("the slices have a gap or overlap at " + SliceKey.toHex(next));
            }
            next = range.last + 1;
        }
        if (slices.isEmpty() || next != 0) {
            throw new IllegalArgumentException("the slices do not reach the last key");
        }
        boolean isExclusive = full.field("exclusive").isTrue();
        return new Assignment(generationOf(full), isExclusive, !full.field("spill").isNull(), tasksOf(full), slices);
    }

    /** Returns the result of a {@code delta} event. */
    Assignment apply(Json delta) {
        Generation from = Generation.parse(delta.field("from").text());
        if (!from.equals(generation)) {
            throw new IllegalArgumentException("it starts at generation " + from + ", not at " + generation);
        }
        var newTasks = new HashMap<>(tasks);
        newTasks.putAll(tasksOf(delta));
        delta.field("gone").items().forEach(session -> newTasks.remove(session.unsigned()));
        var newSlices = new TreeMap<>(slices);
        Range previous = null;
        for (Json slice : delta.field("slices").items()) {
            Range range = Range.parse(slice.field("slice").text());
            if (previous != null && Long.compareUnsigned(range.first, previous.last) <= 0) {
                throw new IllegalArgumentException("its slices overlap or are out of order");
            }
            replace(newSlices, range, holders(slice));
            previous = range;
        }
        return new Assignment(generationOf(delta), isExclusive, !delta.field("spill").isNull(), newTasks, newSlices);
    }

    static Generation generationOf(Json event) {
        return Generation.parse(event.field("generation").text());
    }

    /** Returns a random replica of the key. */
    Optional<Task> route(long key) {
        Replicas found = replicas[index.find(key)];
        if (found.sole != null) {
            return found.sole;
        }
        return found.results.get(ThreadLocalRandom.current().nextInt(found.results.size()));
    }

    List<Task> replicas(long key) {
        return replicas[index.find(key)].tasks;
    }

    /** Returns the replica that a task has of each slice, by the slice's first key. */
    NavigableMap<Long, Optional<Replica>> replicasOf(Predicate<Task> isTask) {
        var found = new TreeMap<Long, Optional<Replica>>(Long::compareUnsigned);
        slices.forEach((first, holders) -> found.put(first,
                holders.replicas.stream().filter(replica -> isTask.test(tasks.get(replica.session))).findFirst()));
        return found;
    }

    /** Returns true while the key's owner refuses requests, because it hands the slice off. */
    boolean isReleasing(long key) {
        return slices.floorEntry(key).getValue().isReleasing;
    }

    Collection<Task> tasks() {
        return tasks.values();
    }

    boolean hasSession(long session) {
        return tasks.containsKey(session);
    }

    private Replicas resolve(List<Long> sessions) {
        for (long session : sessions) {
            if (!hasSession(session)) {
                throw new IllegalArgumentException("a slice names unknown session " + Long.toUnsignedString(session));
            }
        }
        List<Task> found = sessions.stream().map(tasks::get).toList();
        Optional<Task> sole = found.size() > 1 ? null : found.stream().findAny();
        return new Replicas(found, sole, found.stream().map(Optional::of).toList());
    }

    private static void replace(NavigableMap<Long, Holders> slices, Range range, Holders holders) {
        if (range.last != LAST_KEY) {
            slices.put(range.last + 1, slices.floorEntry(range.last + 1).getValue());
        }
        slices.subMap(range.first, true, range.last, true).clear();
        slices.put(range.first, holders);
    }

    private static Holders holders(Json slice) {
        List<Replica> replicas = slice.field("replicas").items().stream().map(Assignment::replica).toList();
        Json transit = slice.field("transit");
        return new Holders(replicas, !transit.isNull() && transit.field("step").text().equals("releasing"));
    }

    private static Replica replica(Json replica) {
        Json since = replica.field("since");
        return new Replica(
                replica.field("session").unsigned(), since.isNull() ? Generation.ZERO : Generation.parse(since.text()));
    }

    private static Map<Long, Task> tasksOf(Json event) {
        var tasks = new HashMap<Long, Task>();
        for (Json task : event.field("tasks").items()) {
            long session = task.field("session").unsigned();
            tasks.put(session, new Task(task.field("task").text(), task.field("address").text(), session));
        }
        return tasks;
    }

    private static NavigableMap<Long, Holders> unassigned() {
        var slices = new TreeMap<Long, Holders>(Long::compareUnsigned);
        slices.put(0L, new Holders(List.of(), false));
        return slices;
    }
}
