// Chooses the task for each attempt of one request, and waits between attempts until a retry can
// succeed.
package mandoline;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.IOException;
import java.net.http.HttpTimeoutException;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Predicate;

final class OwnerSearch {
    /** Tasks and callers get an assignment at the same moment, so the first pause is nearly always enough. */
    private static final long BACKOFF_FIRST = MILLISECONDS.toNanos(5);
    private static final long BACKOFF_MAX = MILLISECONDS.toNanos(320);
    /** A dying process accepts connections for a moment, and would use up the only retry. */
    private static final long BACKOFF_AFTER_BREAK = MILLISECONDS.toNanos(80);

    private final Clerk clerk;
    private final long key;
    private final long timeoutNanos;
    private final Backoff backoff = new Backoff(BACKOFF_FIRST, BACKOFF_MAX);
    private long began = System.nanoTime();
    /** The task of the last attempt, and the generation by which it was chosen. */
    private Task asked;
    private Generation askedBy = Generation.ZERO;
    private boolean isExclusive;

    OwnerSearch(Clerk clerk, long key, long timeoutNanos) {
        this.clerk = clerk;
        this.key = key;
        this.timeoutNanos = timeoutNanos;
    }

    /** Returns the task to ask, once the key has one. Among replicas it avoids the task of the last attempt. */
    Task next() throws IOException, InterruptedException {
        Assignment assignment = clerk.latest.get();
        while (assignment.replicas(key).isEmpty()) {
            if (!clerk.latest.await(newer -> !newer.replicas(key).isEmpty(), left())) {
                throw timeout(clerk.generation().isEmpty()
                        ? clerk.describeNotReady()
                        : "the key has no task; see `mandoline status`");
            }
            assignment = clerk.latest.get();
        }
        if (assignment.generation.isAfter(askedBy)) {
            backoff.reset();
        }
        List<Task> tasks = assignment.replicas(key);
        if (asked != null && tasks.size() > 1) {
            tasks = tasks.stream().filter(task -> task.session() != asked.session()).toList();
        }
        asked = tasks.isEmpty() ? asked : tasks.get(ThreadLocalRandom.current().nextInt(tasks.size()));
        askedBy = assignment.generation;
        isExclusive = assignment.isExclusive;
        return asked;
    }

    /** Returns true if the job was exclusive when the last task was chosen. */
    boolean isExclusive() {
        return isExclusive;
    }

    /** Waits until a retry can succeed. Returns false if the time is over. */
    boolean await(Retry retry) throws IOException, InterruptedException {
        Generation named = retry.named();
        if (retry.reason() == Retry.Reason.LOST) {
            began = System.nanoTime(); // a task had accepted the request, so the search starts anew
            return true;
        }
        boolean brokeOff = retry.reason() == Retry.Reason.BROKE_OFF;
        if (brokeOff && clerk.latest.get().replicas(key).size() == 1) {
            backoff.continueAt(BACKOFF_AFTER_BREAK);
        }
        if (brokeOff || retry.reason() == Retry.Reason.UNAVAILABLE) {
            return pause(newer -> newer.generation.isAfter(askedBy));
        }
        if (askedBy.isAfter(named)) {
            return pause(newer -> false); // the task lags, so a newer assignment does not help
        }
        clerk.watcher.catchUp(named);
        if (retry.reason() == Retry.Reason.NOT_OWNER && named.isAfter(askedBy)) {
            return until(newer -> !named.isAfter(newer.generation));
        }
        // By the task's assignment no task accepts the request, so wait for a later one.
        return until(newer -> newer.generation.isAfter(named) && !newer.isReleasing(key));
    }

    /** Returns advice if the task refused the key by the assignment that gives it the key, or else no text. */
    String advice(Retry retry) {
        if (retry.reason() != Retry.Reason.NOT_OWNER || !retry.named().equals(askedBy)) {
            return "";
        }
        return ", although it has the same assignment. Check that the server finds the same key in the request, and"
                + " that it spells its address or name as its agent does";
    }

    HttpTimeoutException timeout(String why) {
        return new HttpTimeoutException("no task of job " + clerk.sources.job + " accepted slice key "
                + SliceKey.toHex(key) + " within " + timeoutNanos / 1_000_000 + " ms: " + why);
    }

    private boolean until(Predicate<Assignment> condition) throws IOException, InterruptedException {
        return left() > 0 && clerk.latest.await(condition, left());
    }

    private boolean pause(Predicate<Assignment> endsEarly) throws IOException, InterruptedException {
        clerk.latest.await(endsEarly, Math.min(backoff.next(), left()));
        return left() > 0;
    }

    private long left() {
        return timeoutNanos - (System.nanoTime() - began);
    }
}
