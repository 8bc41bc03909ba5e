// Measures the time and allocation of a look-up among 10,000 slices of 100 tasks, with the hash of
// a short key.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.management.ThreadMXBean;
import java.lang.management.ManagementFactory;
import java.util.Arrays;
import java.util.Random;
import java.util.function.IntToLongFunction;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.LongStream;

final class LookupBenchmark {
    private static final int SLICES = 10_000;
    private static final int TASKS = 100;
    /** The keys fit the cache, as the key of a request does. Their order is too long for the branch predictor. */
    private static final int KEYS = 10_000;
    private static final int[] ORDER = new Random(2).ints(100_000, 0, KEYS).toArray();
    private static final int ROUNDS = 201;
    private static final ThreadMXBean THREADS = (ThreadMXBean) ManagementFactory.getThreadMXBean();
    private static volatile long sink;

    public static void main(String[] args) throws Exception {
        String[] texts = IntStream.range(0, KEYS).mapToObj(i -> "user-" + i).toArray(String[]::new);
        byte[][] bytes = Arrays.stream(texts).map(text -> text.getBytes(UTF_8)).toArray(byte[][]::new);
        try (var source = new ScriptedServer(); var clerk = source.clerk().build()) {
            source.next().beginStream().event("full", assignment());
            clerk.awaitReady(Checks.NEVER);
            measure("route(byte[])", i -> clerk.route(bytes[i]).orElseThrow().session());
            measure("route(String)", i -> clerk.route(texts[i]).orElseThrow().session());
        }
    }

    /** Prints the median round, so the warm-up and pauses of the machine do not count. */
    private static void measure(String name, IntToLongFunction lookUp) {
        long[] nanos = new long[ROUNDS];
        long allocated = THREADS.getCurrentThreadAllocatedBytes();
        for (int round = 0; round < ROUNDS; round++) {
            long began = System.nanoTime();
            sink = run(lookUp);
            nanos[round] = System.nanoTime() - began;
        }
        allocated = THREADS.getCurrentThreadAllocatedBytes() - allocated;
        Arrays.sort(nanos);
        System.out.printf("%s: %.1f ns, %.2f bytes allocated%n",
                name, (double) nanos[ROUNDS / 2] / ORDER.length, (double) allocated / ORDER.length / ROUNDS);
    }

    private static long run(IntToLongFunction lookUp) {
        long sum = 0;
        for (int key : ORDER) {
            sum += lookUp.applyAsLong(key);
        }
        return sum;
    }

    private static String assignment() {
        var random = new Random(1);
        Long[] firsts = LongStream.concat(LongStream.of(0), random.longs(SLICES - 1))
                .boxed()
                .sorted(Long::compareUnsigned)
                .toArray(Long[]::new);
        String tasks = IntStream.range(0, TASKS)
                .mapToObj(i -> Events.task(i, "task-" + i + ":9000"))
                .collect(Collectors.joining(","));
        return Events.full("1.1", tasks, IntStream.range(0, SLICES)
                .mapToObj(i -> Events.slice(firsts[i], firsts[(i + 1) % SLICES] - 1, random.nextInt(TASKS)))
                .toArray(String[]::new));
    }
}
