// Fails a response body that stalls after its task has left the job. The JDK's timeout ends with the
// head, so a caller would wait for a frozen machine for ever.
package mandoline;

import static java.util.concurrent.TimeUnit.SECONDS;

import java.io.IOException;
import java.net.http.HttpResponse.BodySubscriber;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.function.BooleanSupplier;

final class WatchedBody<T> implements BodySubscriber<T> {
    /**
     * How long a body has to be silent. The loss of its task alone is no reason to cut it: a task that is only cut
     * off from the assigners goes on sending, and one that has left in order has 10 s by default to finish its work.
     */
    private static final long STALL_NANOS = SECONDS.toNanos(15);
    private static final long CHECK_SECONDS = 1;

    private final BodySubscriber<T> subscriber;
    private final BooleanSupplier isTaskLost;
    private final Object progress = new Object();
    /** The pieces that the subscriber waits for. A caller that reads slowly is no stall. Guarded by progress. */
    private long demand;
    /** When a piece was last asked for or has come. Guarded by progress. */
    private long progressAt;
    /** The subscriber must get no signal after the last one, and no two at once. Guarded by this. */
    private boolean hasEnded;
    private volatile boolean isWatched = true;
    private volatile CompletableFuture<Boolean> nextCheck = new CompletableFuture<>();
    private volatile Flow.Subscription subscription;

    WatchedBody(BodySubscriber<T> subscriber, BooleanSupplier isTaskLost) {
        this.subscriber = subscriber;
        this.isTaskLost = isTaskLost;
    }

    @Override
    public CompletionStage<T> getBody() {
        return subscriber.getBody();
    }

    @Override
    public void onSubscribe(Flow.Subscription body) {
        subscription = body;
        subscriber.onSubscribe(new Flow.Subscription() {
            @Override
            public void request(long pieces) {
                changeDemand(pieces);
                body.request(pieces);
            }

            @Override
            public void cancel() {
                stopWatching();
                body.cancel();
            }
        });
        scheduleCheck();
    }

    @Override
    public synchronized void onNext(List<ByteBuffer> piece) {
        if (!hasEnded) {
            changeDemand(-1);
            subscriber.onNext(piece);
            // The subscriber may have blocked, and no piece could come meanwhile.
            changeDemand(0);
        }
    }

    @Override
    public void onError(Throwable failure) {
        end(() -> subscriber.onError(failure));
    }

    @Override
    public void onComplete() {
        end(subscriber::onComplete);
    }

    private synchronized void end(Runnable lastSignal) {
        stopWatching();
        if (!hasEnded) {
            hasEnded = true;
            lastSignal.run();
        }
    }

    private void changeDemand(long pieces) {
        synchronized (progress) {
            // Subscribers ask for Long.MAX_VALUE to get everything.
            demand = pieces > Long.MAX_VALUE - demand ? Long.MAX_VALUE : Math.max(0, demand + pieces);
            progressAt = System.nanoTime();
        }
    }

    private void scheduleCheck() {
        if (isWatched) {
            nextCheck = new CompletableFuture<Boolean>().completeOnTimeout(true, CHECK_SECONDS, SECONDS);
            // The JDK has one thread for all timeouts, which a subscriber must not block.
            nextCheck.thenAccept(isDue -> {
                if (isDue) {
                    CompletableFuture.runAsync(this::check);
                }
            });
        }
    }

    /** Also removes the timer, so that a body that has ended keeps no memory. */
    private void stopWatching() {
        isWatched = false;
        nextCheck.complete(false);
    }

    private void check() {
        if (isWatched && isTaskLost.getAsBoolean() && failIfStalled()) {
            subscription.cancel();
        } else {
            scheduleCheck();
        }
    }

    /** Returns true if the subscriber has waited for too long, and so has got an error. */
    private synchronized boolean failIfStalled() {
        boolean isStalled;
        synchronized (progress) {
            isStalled = demand > 0 && System.nanoTime() - progressAt >= STALL_NANOS;
        }
        if (isStalled) {
            onError(new IOException("it left the job in the middle of its response"));
        }
        return isStalled;
    }
}
