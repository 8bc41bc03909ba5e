// Times look-ups in Java. lookups.py explains the arguments and the output.
import com.google.common.hash.Hashing;
import java.lang.management.ManagementFactory;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.function.UnaryOperator;
import java.util.stream.IntStream;
import mandoline.Clerk;

final class Lookup {
    private static final int PASSES = 10;

    public static void main(String[] arguments) throws Exception {
        int tasks = Integer.parseInt(arguments[2]);
        String[] keys = Files.readAllLines(Path.of(arguments[3])).toArray(String[]::new);
        String[] names = IntStream.range(0, tasks).mapToObj(number -> "task-" + number).toArray(String[]::new);
        UnaryOperator<String> jump =
                key -> names[Hashing.consistentHash(Hashing.murmur3_32_fixed().hashUnencodedChars(key), tasks)];

        try (Clerk clerk = Clerk.builder(arguments[0]).sources(arguments[1]).build()) {
            clerk.awaitReady(Duration.ofSeconds(30));
            UnaryOperator<String> route = key -> clerk.route(key).orElseThrow().name();
            // With so many turns, the median is one that comes after the JIT compiler's work.
            for (int turn = 0; turn < 15; turn++) {
                System.out.println(measure(route, keys, tasks) + " " + measure(jump, keys, tasks));
            }
        }
    }

    private static double measure(UnaryOperator<String> find, String[] keys, int tasks) {
        String[] owners = new String[keys.length];
        long began = ManagementFactory.getThreadMXBean().getCurrentThreadCpuTime();
        for (int pass = 0; pass < PASSES; pass++) {
            for (int index = 0; index < keys.length; index++) {
                owners[index] = find.apply(keys[index]);
            }
        }
        long nanos = ManagementFactory.getThreadMXBean().getCurrentThreadCpuTime() - began;

        if (Arrays.stream(owners).distinct().count() <= tasks / 2) {
            throw new AssertionError("the keys reach too few tasks");
        }
        return (double) nanos / (PASSES * keys.length);
    }
}
