// The pauses between attempts.
package mandoline;

import static mandoline.Checks.check;
import static mandoline.Checks.equal;

import java.util.List;
import java.util.stream.Stream;

final class BackoffTest {
    static void thePauseDoublesAfterEachRoundUpToItsLimit() {
        equal(List.of(10L, 20L, 40L, 50L, 50L), pauses(new Backoff(10, 50), 5));
        equal(List.of(10L, 10L, 20L, 20L, 30L, 30L, 30L), pauses(new Backoff(10, 30, 2), 7));
    }

    static void aResetBeginsAWholeRound() {
        var backoff = new Backoff(10, 50, 2);
        pauses(backoff, 3);
        backoff.reset();
        equal(List.of(10L, 10L, 20L), pauses(backoff, 3));
    }

    static void jitterTakesAtMostHalfOfThePause() {
        var backoff = new Backoff(10, 10);
        for (int i = 0; i < 100; i++) {
            long pause = backoff.nextWithJitter();
            check(5 <= pause && pause < 10, "the pause is " + pause);
        }
    }

    private static List<Long> pauses(Backoff backoff, int count) {
        return Stream.generate(backoff::next).limit(count).toList();
    }
}
