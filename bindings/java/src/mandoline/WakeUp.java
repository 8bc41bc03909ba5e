// Lets other threads end the sleep of a watcher's thread, and tell it that a task has a newer
// generation.
package mandoline;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;

final class WakeUp {
    private final Semaphore signals = new Semaphore(0);
    /** Lasts until it is taken, whereas any sleep uses up the signals. */
    private final AtomicBoolean news = new AtomicBoolean();

    /** Says that the stream has progressed. */
    void signal() {
        signals.release();
    }

    /** Says that a task has named a generation that the watcher lacks. */
    void signalNews() {
        news.set(true);
        signal();
    }

    /** Returns true if there was news since the last call. */
    boolean takeNews() {
        return news.getAndSet(false);
    }

    /** Sleeps until the time is over or there may be work. Returns false if no time was left. */
    boolean sleep(long nanos) throws InterruptedException {
        if (nanos <= 0) {
            return false;
        }
        signals.tryAcquire(nanos, NANOSECONDS);
        signals.drainPermits();
        return true;
    }
}
