// Holds the newest assignment. Readers take no lock, and can wait for a change.
package mandoline;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Predicate;

final class LatestAssignment {
    // Not a monitor: up to Java 23, a virtual thread that waits on one blocks its carrier.
    private final Lock lock = new ReentrantLock();
    private final Condition changed = lock.newCondition();
    /** Guarded by the lock, so that an ownership that joins misses no assignment. */
    private final List<Ownership> ownerships = new ArrayList<>();
    private volatile Assignment assignment = Assignment.NONE;
    private volatile boolean isClosed;

    Assignment get() {
        return assignment;
    }

    /** Gives the current assignment and all later ones to an ownership. */
    void attach(Ownership ownership) {
        lock.lock();
        try {
            ownership.advance(assignment);
            ownerships.add(ownership);
        } finally {
            lock.unlock();
        }
    }

    /**
     * Updates the ownerships first, so that they are never behind the clerk. Runs their callbacks
     * last, so that a callback can look up the new owner of a key.
     */
    void set(Assignment newer) {
        List<Ownership> advanced;
        lock.lock();
        try {
            advanced = List.copyOf(ownerships);
            advanced.forEach(ownership -> ownership.advance(newer));
            assignment = newer;
            changed.signalAll();
        } finally {
            lock.unlock();
        }
        advanced.forEach(Ownership::announceRemoved);
        // An interrupt ends the watch. A callback may have set one, or swallowed the one from
        // closing.
        Thread.interrupted();
        if (isClosed) {
            Thread.currentThread().interrupt();
        }
    }

    /** Returns false if no assignment meets the condition in time. */
    boolean await(Predicate<Assignment> condition, long nanos) throws IOException, InterruptedException {
        lock.lock();
        try {
            while (!condition.test(assignment)) {
                if (isClosed) {
                    throw new IOException("the clerk is closed");
                }
                if (nanos <= 0) {
                    return false;
                }
                nanos = changed.awaitNanos(nanos);
            }
            return true;
        } finally {
            lock.unlock();
        }
    }

    void close() {
        isClosed = true;
        signal();
    }

    boolean isClosed() {
        return isClosed;
    }

    private void signal() {
        lock.lock();
        try {
            changed.signalAll();
        } finally {
            lock.unlock();
        }
    }
}
