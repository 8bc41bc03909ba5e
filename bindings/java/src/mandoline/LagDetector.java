// Decides when to leave a source that lacks a generation that a task has named. Times are of
// System.nanoTime().
package mandoline;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

final class LagDetector {
    /** A healthy source sends a generation to all watchers well within this time. */
    private static final long GRACE = MILLISECONDS.toNanos(500);
    /** The least time between changes of source, and the rest after all were asked. The generation may not exist. */
    private static final long INTERVAL = SECONDS.toNanos(1);
    private static final long REST = SECONDS.toNanos(30);

    private final int sources;
    private Generation wanted = Generation.ZERO;
    private int sourcesLeft;
    private long deadline;

    LagDetector(int sources, long now) {
        this.sources = sources;
        deadline = now;
    }

    /** Records a generation that a task named. Returns true if that is news. */
    synchronized boolean want(Generation named, Generation known, long now) {
        if (sources == 1 || !named.isAfter(known) || !named.isAfter(wanted)) {
            return false;
        }
        if (!wanted.isAfter(known)) {
            grantGrace(now);
        }
        wanted = named;
        sourcesLeft = sources;
        return true;
    }

    /** Gives the current source time to catch up. */
    synchronized void grantGrace(long now) {
        deadline = now + Math.max(deadline - now, GRACE);
    }

    /** Returns the nanoseconds until the current source counts as lagging. */
    synchronized long remaining(Generation known, long now) {
        return wanted.isAfter(known) ? deadline - now : Long.MAX_VALUE;
    }

    /** Records that the watcher left a lagging source. */
    synchronized void left(long now) {
        deadline = now + INTERVAL;
        if (--sourcesLeft == 0) {
            wanted = Generation.ZERO;
            deadline = now + REST;
        }
    }
}
