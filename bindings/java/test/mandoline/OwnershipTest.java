// The requests that a server accepts, and its refusals through the JDK's server.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;
import static mandoline.Checks.NEVER;
import static mandoline.Checks.check;
import static mandoline.Checks.contains;
import static mandoline.Checks.equal;
import static mandoline.Checks.fails;
import static mandoline.Events.slice;
import static mandoline.Events.sole;
import static mandoline.Events.task;

import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.URI;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.List;
import java.util.Map;
import java.util.Optional;

final class OwnershipTest {
    /** Task a has the key "mine", and b has all others. */
    private static final String SPLIT = Events.full("1.5", task(1, "a:1") + "," + task(2, "b:1"),
            slice(0, SliceKey.of("mine") - 1, 2),
            slice(SliceKey.of("mine"), SliceKey.of("mine"), 1),
            slice(SliceKey.of("mine") + 1, -1, 2));

    static void knowsItsTaskByAddressOrName() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build();
                var a = Ownership.byAddress(clerk, "a:1"); var b = Ownership.byName(clerk, "kv-2")) {
            source.next().beginStream().event("full", SPLIT);
            a.awaitReady(NEVER);
            equal(List.of(true, false), List.of(a.owns("mine"), a.owns("other")));
            equal(List.of(false, true), List.of(b.owns("mine"), b.owns("other")));
        }
    }

    static void onlyATaskOfAJobThatSpillsTakesSpilledRequests() throws Exception {
        String spilling = SPLIT.replace("\"spill\":null", "\"spill\":\"115%\"");
        equal(200, status(spilling, "a:1", true));
        equal(421, status(spilling, "a:1", false));
        equal(421, status(spilling, "stranger:1", true));
        equal(421, status(SPLIT, "a:1", true));
    }

    static void countsOnlyAcceptedRequests() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build()) {
            source.next().beginStream().event("full", SPLIT);
            clerk.awaitReady(NEVER);
            var ownership = Ownership.byAddress(clerk, "a:1");
            ownership.close(); // so that no report takes the counts
            ownership.thread.join();
            ownership.owns("mine");
            List.of("mine", "other", "", "mine").forEach(key -> ownership.check(key, false));
            equal(Map.of(SliceKey.of("mine"), 2.0), ownership.load.drain());
        }
    }

    static void refusesAnExclusiveJob() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build();
                var ownership = Ownership.byAddress(clerk, "a:1")) {
            source.next().beginStream().event("full", sole("1.1", 1, "a:1").replace("false", "true"));
            fails(IllegalStateException.class, "Rust or Python", () -> ownership.awaitReady(NEVER));
            check(!ownership.owns("key"), "the server has no lease");
            equal(500, ownership.check("key", false).orElseThrow().status());
            check(clerk.route("key").isPresent(), "callers may use an exclusive job");
        }
    }

    static void theFilterSendsTheRefusals() throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        try (var source = new ScriptedServer(); var clerk = source.clerk().build();
                var ownership = Ownership.byAddress(clerk, "a:1")) {
            source.next().beginStream().event("full", SPLIT);
            ownership.awaitReady(NEVER);
            server.createContext("/", exchange -> exchange.sendResponseHeaders(204, -1))
                    .getFilters()
                    .add(OwnershipFilter.of(ownership, exchange -> exchange.getRequestURI().getQuery()));
            server.start();
            equal(204, send(server, "GET", "?mine", 0).statusCode());
            equal(400, send(server, "GET", "", 0).statusCode());
            equal(431, send(server, "GET", "?" + "k".repeat(8193), 0).statusCode());
            equal(421, send(server, "HEAD", "?other", 0).statusCode());
            HttpResponse<String> refusal = send(server, "POST", "?other", 8 << 20);
            equal(421, refusal.statusCode());
            equal(List.of("1.5"), refusal.headers().allValues("mandoline-generation"));
            equal(List.of("b:1"), refusal.headers().allValues("mandoline-owner"));
            contains("b:1 does", refusal.body());
        } finally {
            server.stop(0);
        }
    }

    static void aKeyInAHeaderHashesAsTheBytesThatWereSent() throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        server.createContext("/", exchange -> {
            byte[] key = Ownership.keyOfHeader(exchange.getRequestHeaders().getFirst("x-user"));
            exchange.getResponseHeaders().set("hash", SliceKey.toHex(SliceKey.of(key)));
            exchange.sendResponseHeaders(204, -1);
        });
        server.start();
        try (var socket = new Socket("127.0.0.1", server.getAddress().getPort())) {
            socket.getOutputStream().write("GET / HTTP/1.0\r\nx-user: zo\u00eb\r\n\r\n".getBytes(UTF_8));
            contains("602c4a2a8d3f1ea2", new String(socket.getInputStream().readAllBytes(), UTF_8));
        } finally {
            server.stop(0);
        }
        equal(null, Ownership.keyOfHeader(null));
    }

    static void asksForARetryBeforeTheFirstAssignment() throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        try (var source = new ScriptedServer(); var clerk = source.clerk().build();
                var ownership = Ownership.byAddress(clerk, "a:1")) {
            server.createContext("/", exchange -> exchange.sendResponseHeaders(204, -1))
                    .getFilters()
                    .add(OwnershipFilter.of(ownership, exchange -> "mine"));
            server.start();
            HttpResponse<String> early = send(server, "POST", "", 0);
            equal(503, early.statusCode());
            equal(List.of("0.0"), early.headers().allValues("mandoline-generation"));
            equal(List.of("1"), early.headers().allValues("retry-after"));
            equal(Optional.of(Retry.UNAVAILABLE), Retry.read(early.statusCode(), early.headers()));

            source.next().beginStream().event("full", SPLIT);
            ownership.awaitReady(NEVER);
            equal(204, send(server, "POST", "", 0).statusCode());
        } finally {
            server.stop(0);
        }
    }

    static void aHandlerPreventsARetryByRemovingTheRefusalHeaders() throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        try (var source = new ScriptedServer(); var clerk = source.clerk().build();
                var ownership = Ownership.byAddress(clerk, "a:1")) {
            source.next().beginStream().event("full", SPLIT);
            ownership.awaitReady(NEVER);
            server.createContext("/", exchange -> {
                exchange.getResponseHeaders().set("Mandoline-Generation", "7.1");
                exchange.getResponseHeaders().set("Mandoline-Owner", "c:1");
                exchange.getResponseHeaders().set("Mandoline-Transit", "7.1/0000000000000000");
                if (exchange.getRequestURI().getQuery().equals("remove")) {
                    Ownership.REFUSAL_HEADERS.forEach(exchange.getResponseHeaders()::remove);
                }
                exchange.sendResponseHeaders(503, -1);
            }).getFilters().add(OwnershipFilter.of(ownership, exchange -> "mine"));
            server.start();
            check(Retry.read(503, send(server, "POST", "?keep", 0).headers()).isPresent(), "the filter keeps them");
            var headers = send(server, "POST", "?remove", 0).headers();
            equal(Optional.empty(), Retry.read(503, headers));
            equal(List.of(), headers.allValues("mandoline-owner"));
        } finally {
            server.stop(0);
        }
    }

    private static int status(String full, String address, boolean isSpilled) throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build();
                var ownership = Ownership.byAddress(clerk, address)) {
            source.next().beginStream().event("full", full);
            ownership.awaitReady(NEVER);
            return ownership.check("other", isSpilled).map(Refusal::status).orElse(200);
        }
    }

    private static HttpResponse<String> send(HttpServer server, String method, String query, int bodyBytes)
            throws Exception {
        URI uri = URI.create("http://127.0.0.1:" + server.getAddress().getPort() + "/" + query);
        var request = HttpRequest.newBuilder(uri).method(method, BodyPublishers.ofByteArray(new byte[bodyBytes]));
        return Sources.directClient().build().send(request.build(), BodyHandlers.ofString());
    }
}
