// Look-ups, deltas, and the checks of both kinds of event.
package mandoline;

import static mandoline.Checks.check;
import static mandoline.Checks.equal;
import static mandoline.Checks.fails;
import static mandoline.Events.delta;
import static mandoline.Events.full;
import static mandoline.Events.slice;
import static mandoline.Events.task;

import java.util.List;
import java.util.Random;
import java.util.stream.LongStream;

final class AssignmentTest {
    private static final String TASKS = task(1, "a:1") + "," + task(-1, "b:1");

    static void theIndexFindsBothEndsOfEachSlice() {
        var random = new Random(1);
        for (int slices : new int[] {1, 2, 3, 1000, 10_000}) {
            // Every other slice begins near 0, so they crowd in one bucket.
            long[] firsts = LongStream.range(0, slices)
                    .mapToObj(i -> i % 2 == 0 ? i : random.nextLong())
                    .sorted(Long::compareUnsigned)
                    .mapToLong(Long::longValue)
                    .toArray();
            var index = new SliceIndex(firsts);
            for (int i = 0; i < slices; i++) {
                equal(i, index.find(firsts[i]));
                equal(i, index.find(firsts[(i + 1) % slices] - 1));
            }
        }
    }

    static void aDeltaCutsTheSlicesAtItsEdges() {
        Assignment before = parse(full("1.1", TASKS, slice(0, 9, 1), slice(10, 19), slice(20, -1, 1)));
        Assignment after = before.apply(Json.parse(delta("1.1", "1.5", "", "", slice(5, 24, -1), slice(-1, -1))));
        long[] keys = {0, 4, 5, 15, 24, 25, -2, -1};
        equal(List.of("a:1", "a:1", "b:1", "b:1", "b:1", "a:1", "a:1", "none"), owners(after, keys));
        equal(List.of("a:1", "a:1", "a:1", "none", "a:1", "a:1", "a:1", "a:1"), owners(before, keys));
    }

    static void aChangedTaskKeepsItsSlices() {
        Assignment before = parse(full("1.1", TASKS, slice(0, -1, 1)));
        equal(List.of("c:1"), owners(before.apply(Json.parse(delta("1.1", "1.2", task(1, "c:1"), ""))), 7));
    }

    static void invalidEventsAreRejected() {
        checkInvalid("gap", () -> parse(full("1.1", TASKS, slice(0, 9), slice(11, -1))));
        checkInvalid("overlap", () -> parse(full("1.1", TASKS, slice(0, -1), slice(0, -1))));
        checkInvalid("last key", () -> parse(full("1.1", TASKS, slice(0, 9))));
        checkInvalid("last key", () -> parse(full("1.1", TASKS)));
        checkInvalid("unknown session 2", () -> parse(full("1.1", TASKS, slice(0, -1, 2))));
        Assignment known = parse(full("1.1", TASKS, slice(0, -1, 1)));
        checkInvalid("not at 1.1", () -> known.apply(Json.parse(delta("1.2", "1.3", "", ""))));
        checkInvalid("unknown session 1", () -> known.apply(Json.parse(delta("1.1", "1.2", "", "1"))));
        checkInvalid("ends before", () -> known.apply(Json.parse(delta("1.1", "1.2", "", "", slice(9, 5)))));
        checkInvalid("overlap", () -> known.apply(Json.parse(delta("1.1", "1.2", "", "", slice(0, 5), slice(5, 9)))));
    }

    static void replicasShareTheLookUps() {
        Assignment assignment = parse(full("1.1", TASKS, slice(0, -1, 1, -1)));
        long first = owners(assignment, new long[10_000]).stream().filter("a:1"::equals).count();
        check(Math.abs(first - 5000) < 500, first + " of 10,000"); // ten standard deviations
    }

    private static Assignment parse(String full) {
        return Assignment.of(Json.parse(full));
    }

    private static List<String> owners(Assignment assignment, long... keys) {
        return LongStream.of(keys).mapToObj(key -> assignment.route(key).map(Task::address).orElse("none")).toList();
    }

    private static void checkInvalid(String part, Checks.Action action) {
        fails(IllegalArgumentException.class, part, action);
    }
}
