// The pauses between attempts, which double up to a limit. Times are in nanoseconds. Only one
// thread may use it.
package mandoline;

import java.util.concurrent.ThreadLocalRandom;

final class Backoff {
    private final long first;
    private final long max;
    private final int attemptsPerRound;
    private long pause;
    private int attemptsInRound;

    /** The pause doubles after each attempt. */
    Backoff(long first, long max) {
        this(first, max, 1);
    }

    /** The pause doubles after each round of attempts, such as one attempt at each source. */
    Backoff(long first, long max, int attemptsPerRound) {
        this.first = first;
        this.max = max;
        this.attemptsPerRound = attemptsPerRound;
        pause = first;
    }

    /** Counts a failed attempt, and returns the pause after it. */
    long next() {
        long current = pause;
        if (++attemptsInRound == attemptsPerRound) {
            attemptsInRound = 0;
            pause = Math.min(2 * pause, max);
        }
        return current;
    }

    /** Like {@link #next}, but up to half shorter, so that clients that failed together do not return together. */
    long nextWithJitter() {
        long longest = next();
        return ThreadLocalRandom.current().nextLong(longest / 2, longest);
    }

    /** Goes on with this pause, and doubles from there. */
    void continueAt(long next) {
        pause = next;
    }

    void reset() {
        pause = first;
        attemptsInRound = 0;
    }
}
