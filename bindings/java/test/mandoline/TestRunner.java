// Runs the tests: each static method of the classes below that is not private. Exits with 1 if one
// fails.
package mandoline;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.stream.Stream;

final class TestRunner {
    private static final List<Class<?>> CLASSES = List.of(SliceKeyTest.class, ParserTest.class, AssignmentTest.class,
            ClerkTest.class, RoutingClientTest.class, OwnershipTest.class, HoldingsTest.class, LoadTest.class,
            TokenFileTest.class, BackoffTest.class);

    public static void main(String[] args) throws InterruptedException {
        Logger.getLogger("").setLevel(Level.OFF);
        List<Method> tests = CLASSES.stream()
                .flatMap(type -> Stream.of(type.getDeclaredMethods()).sorted(Comparator.comparing(Method::getName)))
                .filter(method -> !Modifier.isPrivate(method.getModifiers()))
                .toList();
        int failed = 0;
        for (Method test : tests) {
            String name = test.getDeclaringClass().getSimpleName() + "." + test.getName();
            try {
                // The limit only ends a test that hangs.
                Checks.background(() -> test.invoke(null)).get(2, TimeUnit.MINUTES);
                System.out.println("ok      " + name);
            } catch (ExecutionException | TimeoutException failure) {
                System.out.println("FAILED  " + name);
                failure.printStackTrace(System.out);
                failed++;
            }
        }
        System.out.println((tests.size() - failed) + " passed, " + failed + " failed");
        System.exit(failed == 0 ? 0 : 1);
    }
}
