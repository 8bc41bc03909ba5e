// The keys that leave a task: the callback, and since.
package mandoline;

import static mandoline.Checks.NEVER;
import static mandoline.Checks.equal;
import static mandoline.Events.task;

import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.LinkedBlockingQueue;

final class HoldingsTest {
    /** The slice keys of these two keys lie on both sides of the middle. */
    private static final String LOW = "abc";
    private static final String HIGH = "a";
    private static final String FIRST = layout("1.5", "1@1.2", "1@1.3");

    private interface Script {
        void run(Clerk clerk, Ownership ownership) throws Exception;
    }

    static void aKeyThatLeftIsRemoved() throws Exception {
        checkMoves("[true, false] none 1.3", layout("1.6", "2@1.6", "1@1.3"));
        checkMoves("[true, true] none none", layout("1.6", "2@1.6"));
    }

    static void aKeyThatCameBackHasANewSince() throws Exception {
        checkMoves("[true, false] 1.7 1.3", layout("1.6", "2@1.6", "1@1.3"), layout("1.7", "1@1.7", "1@1.3"));
    }

    static void aKeyThatCameBackUnseenIsRemoved() throws Exception {
        checkMoves("[true, false] 1.7 1.3", layout("1.9", "1@1.7", "1@1.3"));
    }

    static void aSplitOrMergeRemovesNothingAndKeepsSince() throws Exception {
        checkMoves("1.2 1.3", layout("1.7", "1@1.3"));
        checkMoves("1.2 1.3", layout("1.7", "1@1.3"), layout("1.9", "1@1.3", "1@1.3"));
    }

    static void aKeyStaysWhenItsNeighborComesAndMergesInOneStep() throws Exception {
        checkMoves("[true, false] 1.7 1.3",
                layout("1.6", "2@1.6", "1@1.3"), layout("1.7", "1@1.7"), layout("1.9", "1@1.7"));
    }

    static void aMoveTakesOnlyItsPartOfAMergedSlice() throws Exception {
        checkMoves("[false, true] 1.2 none", layout("1.6", "1@1.3"), layout("1.7", "1@1.3", "2@1.7"));
    }

    static void aNewSessionKeepsNoKey() throws Exception {
        checkMoves("[true, true] 1.6 1.6", layout("1.6", "3@1.2", "3@1.6"));
    }

    static void aRestoredClusterKeepsNoKey() throws Exception {
        checkMoves("[true, true] 2.6 2.6", layout("2.6", "1@1.2", "1@1.3"), layout("2.9", "1@1.2", "1@1.3"));
    }

    static void aKeyThatIsBackIsRefusedUntilTheCallbackReturns() throws Exception {
        withKeys((clerk, ownership) -> {
            var during = new ArrayList<Object>();
            ownership.onRemoved(removed ->
                    during.addAll(List.of(status(ownership, LOW), ownership.owns(LOW), status(ownership, HIGH))));
            install(clerk, layout("1.9", "1@1.7", "1@1.3"));
            equal(List.of(503, false, 200), during);
            equal(200, status(ownership, LOW));
        });
    }

    static void aCallbackSeesTheNewOwner() throws Exception {
        withKeys((clerk, ownership) -> {
            var seen = new ArrayList<Object>();
            ownership.onRemoved(removed ->
                    seen.addAll(List.of(clerk.route(LOW).orElseThrow().address(), status(ownership, LOW))));
            install(clerk, layout("1.6", "2@1.6"));
            equal(List.of("b:1", 421), seen);
        });
    }

    static void aHandlerGetsSinceAsOfItsAdmission() throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        try {
            withKeys((clerk, ownership) -> {
                var seen = new LinkedBlockingQueue<Optional<Generation>>();
                server.createContext("/", exchange -> {
                    install(clerk, layout("1.6", "2@1.6").replace("\"spill\":null", "\"spill\":\"115%\""));
                    seen.add(OwnershipFilter.since());
                    exchange.sendResponseHeaders(204, -1);
                }).getFilters().add(OwnershipFilter.of(ownership, exchange -> LOW));
                server.start();
                var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + server.getAddress().getPort()));
                var client = Sources.directClient().build();
                client.send(request.build(), BodyHandlers.discarding());
                client.send(request.header(Ownership.SPILL_HEADER, "1.6").build(), BodyHandlers.discarding());
                equal(List.of(Optional.of(new Generation(1, 2)), Optional.empty()), List.copyOf(seen));
            });
        } finally {
            server.stop(0);
        }
    }

    static void aCallbackThatThrowsDoesNotEndTheWatch() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build();
                var ownership = Ownership.byAddress(clerk, "a:1")) {
            var calls = new LinkedBlockingQueue<String>();
            ownership.onRemoved(removed -> {
                Thread.currentThread().interrupt();
                throw new AssertionError("a bug in the server");
            });
            ownership.onRemoved(removed -> calls.add(Thread.currentThread().getName()));
            var stream = source.next().beginStream().event("full", FIRST).event("full", layout("1.9", "1@1.7"));
            equal("mandoline-watch-kv", calls.take());
            stream.event("full", layout("1.10", "2@1.10"));
            equal("mandoline-watch-kv", calls.take());
        }
    }

    /** Compares what the callback got, and then since of both keys, with a text. */
    private static void checkMoves(String expected, String... assignments) throws Exception {
        withKeys((clerk, ownership) -> {
            var seen = new ArrayList<String>();
            ownership.onRemoved(removed -> seen.add(List.of(removed.contains(LOW), removed.contains(HIGH)).toString()));
            List.of(assignments).forEach(full -> install(clerk, full));
            List.of(LOW, HIGH).forEach(key -> seen.add(ownership.since(key).map(Generation::toString).orElse("none")));
            equal(expected, String.join(" ", seen));
        });
    }

    /** Gives all keys to the task at a:1. The source then stays silent, so the script can install assignments. */
    private static void withKeys(Script script) throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build()) {
            source.next().beginStream().event("full", FIRST);
            clerk.awaitReady(NEVER);
            try (var ownership = Ownership.byAddress(clerk, "a:1")) {
                script.run(clerk, ownership);
            }
        }
    }

    private static void install(Clerk clerk, String full) {
        clerk.latest.set(Assignment.of(Json.parse(full)));
    }

    private static int status(Ownership ownership, String key) {
        return ownership.check(key, false).map(Refusal::status).orElse(200);
    }

    /** Returns one slice, or two halves. Each replica is SESSION@SINCE. The sessions 1 and 3 have the address a:1. */
    private static String layout(String generation, String... replicas) {
        String tasks = String.join(",", task(1, "a:1"), task(2, "b:1"), task(3, "a:1"));
        if (replicas.length == 1) {
            return Events.full(generation, tasks, slice(0, -1, replicas[0]));
        }
        return Events.full(
                generation, tasks, slice(0, Long.MAX_VALUE, replicas[0]), slice(Long.MIN_VALUE, -1, replicas[1]));
    }

    private static String slice(long first, long last, String replica) {
        String[] parts = replica.split("@");
        return """
                {"slice":"%016x..%016x","replicas":[{"session":%s,"since":"%s"}]}"""
                .formatted(first, last, parts[0], parts[1]);
    }
}
