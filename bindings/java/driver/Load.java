// Sends requests at a fixed rate, however long each takes, and counts failures.
package driver;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;

final class Load {
    private static final int KEYS = 10_000;
    /** Each request in flight has a thread. More would starve the servers. At this limit the pacer waits, and catches up. */
    private static final int IN_FLIGHT_MAX = 200;

    private final ScheduledExecutorService pacer = Executors.newSingleThreadScheduledExecutor();
    private final ExecutorService senders = Executors.newCachedThreadPool();
    private final Semaphore slots = new Semaphore(IN_FLIGHT_MAX);
    private final AtomicLong sent = new AtomicLong();
    private final AtomicLong succeeded = new AtomicLong();
    private final Sender sender;

    interface Sender {
        /** Returns the answer of the command {@code send}. */
        String send(byte[] key) throws InterruptedException;
    }

    Load(int rate, Sender sender) {
        this.sender = sender;
        pacer.scheduleAtFixedRate(this::startRequest, 0, Math.max(1, 1_000_000_000 / rate), NANOSECONDS);
    }

    String stop() throws InterruptedException {
        finish(pacer);
        finish(senders);
        return "sent " + sent + " failed " + (sent.get() - succeeded.get());
    }

    private void startRequest() {
        slots.acquireUninterruptibly();
        String key = "key-" + sent.getAndIncrement() % KEYS;
        senders.execute(() -> {
            try {
                String answer = sender.send(key.getBytes(UTF_8));
                if (answer.startsWith("200 ")) {
                    succeeded.incrementAndGet();
                } else {
                    System.err.println(key + ": " + answer);
                }
            } catch (InterruptedException interrupted) {
                Thread.currentThread().interrupt();
            } finally {
                slots.release();
            }
        });
    }

    private static void finish(ExecutorService executor) throws InterruptedException {
        executor.shutdown();
        executor.awaitTermination(Long.MAX_VALUE, NANOSECONDS);
    }
}
