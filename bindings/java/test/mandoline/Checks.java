// Assertions, and a way to run a blocking call beside the script of a test.
package mandoline;

import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;

final class Checks {
    /** A timeout that no stall of the machine reaches. */
    static final Duration NEVER = Duration.ofHours(1);

    interface Action {
        void run() throws Exception;
    }

    static void equal(Object expected, Object actual) {
        check(Objects.equals(expected, actual), "expected " + expected + ", got " + actual);
    }

    static void contains(String part, String text) {
        check(text.contains(part), "expected \"" + part + "\" in: " + text);
    }

    static void check(boolean holds, String otherwise) {
        if (!holds) {
            throw new AssertionError(otherwise);
        }
    }

    /** Checks that the action, or the future that it waits for, throws with this text in its message. */
    static void fails(Class<? extends Exception> type, String part, Action action) {
        try {
            action.run();
        } catch (Exception thrown) {
            Throwable failure = thrown instanceof ExecutionException ? thrown.getCause() : thrown;
            check(type.isInstance(failure), "expected " + type + ", got " + failure);
            contains(part, String.valueOf(failure.getMessage()));
            return;
        }
        throw new AssertionError("expected " + type + " with \"" + part + "\"");
    }

    static <T> Future<T> background(Callable<T> call) {
        var task = new FutureTask<>(call);
        new Thread(task).start();
        return task;
    }
}
