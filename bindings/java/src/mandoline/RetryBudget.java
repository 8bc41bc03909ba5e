// Limits the retries of requests that broke off to a fifth of all requests, so that they do not
// multiply an overload.
package mandoline;

import java.util.concurrent.atomic.AtomicInteger;

final class RetryBudget {
    /** A request adds one token, and a retry takes this many. */
    private static final int RETRY = 5;
    /** A busy client cannot save up for a storm. */
    private static final int MAX = 100 * RETRY;

    /** A client with few requests may retry too. */
    private final AtomicInteger tokens = new AtomicInteger(10 * RETRY);

    void deposit() {
        if (tokens.get() < MAX) {
            tokens.updateAndGet(left -> Math.min(left + 1, MAX));
        }
    }

    boolean withdraw() {
        return tokens.getAndUpdate(left -> left < RETRY ? left : left - RETRY) >= RETRY;
    }
}
