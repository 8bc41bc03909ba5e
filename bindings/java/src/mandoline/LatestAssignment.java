// Holds the newest assignment. Readers take no lock, and can wait for a change.
package mandoline;

import java.io.IOException;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Predicate;

final class LatestAssignment {
    // Not a monitor: up to Java 23, a virtual thread that waits on one blocks its carrier.
    private final Lock lock = new ReentrantLock();
    private final Condition changed = lock.newCondition();
    private volatile Assignment assignment = Assignment.NONE;
    private volatile boolean isClosed;

    Assignment get() {
        return assignment;
    }

    void set(Assignment newer) {
        assignment = newer;
        signal();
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
