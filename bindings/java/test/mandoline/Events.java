// Writes the JSON of assignments for the job `kv`.
package mandoline;

import java.util.stream.Collectors;
import java.util.stream.LongStream;

final class Events {
    static String full(String generation, String tasks, String... slices) {
        return """
                {"job":"kv","generation":"%s","exclusive":false,"spill":null,"tasks":[%s],"slices":[%s]}"""
                .formatted(generation, tasks, String.join(",", slices));
    }

    /** Returns an assignment in which one task has every key. */
    static String sole(String generation, long session, String address) {
        return full(generation, task(session, address), slice(0, -1, session));
    }

    static String delta(String from, String to, String tasks, String gone, String... slices) {
        return """
                {"job":"kv","from":"%s","generation":"%s","spill":null,"tasks":[%s],"gone":[%s],"slices":[%s]}"""
                .formatted(from, to, tasks, gone, String.join(",", slices));
    }

    static String task(long session, String address) {
        return """
                {"session":%1$s,"task":"kv-%1$s","address":"%2$s","labels":{},"capacity":1.0}"""
                .formatted(Long.toUnsignedString(session), address);
    }

    static String slice(long first, long last, long... sessions) {
        String replicas = LongStream.of(sessions)
                .mapToObj(session -> "{\"session\":" + Long.toUnsignedString(session) + "}")
                .collect(Collectors.joining(","));
        return """
                {"slice":"%016x..%016x","replicas":[%s],"transit":null}""".formatted(first, last, replicas);
    }
}
