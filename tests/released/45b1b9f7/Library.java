// A program that names the whole Java library of commit 45b1b9f7. It has to compile and to pass as
// it is. One server plays both the assigner and the only task.
package released;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.Filter;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import javax.net.ssl.SSLContext;
import mandoline.Clerk;
import mandoline.Generation;
import mandoline.Ownership;
import mandoline.OwnershipFilter;
import mandoline.Refusal;
import mandoline.RoutingClient;
import mandoline.SliceKey;
import mandoline.Task;

final class Library {
    private static final String ASSIGNMENT = """
            event: full
            data: {"job":"kv","generation":"1.2","exclusive":false,"spill":null,\
            "tasks":[{"session":7,"task":"kv-0","address":"%s","labels":{},"capacity":1.0}],\
            "slices":[{"slice":"0000000000000000..ffffffffffffffff","replicas":[{"session":7}],\
            "transit":null}]}

            """;
    private static final String KEY = "user-17";
    private static final byte[] BYTES = KEY.getBytes(UTF_8);
    private static final long HASH = 0x7d94013a73497c81L;
    // The limit only ends a run that hangs.
    private static final Duration PATIENCE = Duration.ofMinutes(2);

    public static void main(String[] args) throws IOException, InterruptedException {
        equal(SliceKey.of(BYTES), HASH);
        equal(SliceKey.toHex(SliceKey.of(KEY)), "7d94013a73497c81");
        equal(SliceKey.grouped(KEY, KEY), SliceKey.grouped(BYTES, BYTES));

        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        String address = "127.0.0.1:" + server.getAddress().getPort();
        server.createContext("/api/v1/jobs/kv/load", exchange -> answer(exchange, 202));
        server.createContext("/api/v1/jobs/kv/watch", exchange -> {
            exchange.getResponseHeaders().set("content-type", "text/event-stream");
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write(ASSIGNMENT.formatted(address).getBytes(UTF_8));
            exchange.getResponseBody().flush();
        });
        server.start();
        Clerk.Builder builder = Clerk.builder("kv").sources(address).token("made-up-test-token");
        try (Clerk clerk = builder.build(); Ownership owner = Ownership.byName(clerk, "kv-0")) {
            route(clerk, address);
            own(owner);
            server.createContext("/kv", exchange -> answer(exchange, 200))
                    .getFilters().add(OwnershipFilter.of(owner, exchange -> KEY));
            RoutingClient client = new RoutingClient(clerk).withTimeout(PATIENCE).idempotent();
            HttpRequest request = HttpRequest.newBuilder(URI.create("http://kv/kv")).build();
            equal(client.send(KEY, request, BodyHandlers.ofString()).statusCode(), 200);
            equal(client.sendAt(HASH, request, BodyHandlers.discarding()).statusCode(), 200);
        } finally {
            server.stop(0);
        }
        System.out.println("ok      the program for 45b1b9f7");
    }

    private static void route(Clerk clerk, String address)
            throws IOException, InterruptedException {
        clerk.awaitReady(PATIENCE);
        Task task = clerk.route(KEY).orElseThrow();
        equal(List.of(task.name(), task.address(), task.session()), List.of("kv-0", address, 7L));
        equal(clerk.route(BYTES), Optional.of(new Task("kv-0", address, 7)));
        equal(clerk.routeAt(HASH), Optional.of(task));
        Generation generation = clerk.generation().orElseThrow();
        equal(List.of(generation.incarnation(), generation.number()), List.of(1L, 2L));
        equal(generation.compareTo(new Generation(1, 3)) < 0, true);
        equal(generation.toString(), "1.2");
    }

    private static void own(Ownership owner) throws IOException, InterruptedException {
        owner.awaitReady(PATIENCE);
        equal(owner.owns(KEY) && owner.ownsAt(HASH), true);
        equal(owner.check(KEY, false), Optional.empty());
        equal(owner.check(Ownership.keyOfHeader(KEY), false), Optional.empty());
        equal(owner.checkAt(HASH, false), Optional.empty());
        equal(Ownership.SPILL_HEADER, "mandoline-spill");
        equal(Ownership.REFUSAL_HEADERS.contains("mandoline-owner"), true);
    }

    /** Names the rest of the library. This only has to compile. */
    static void rest(Clerk clerk, SSLContext tls, HttpExchange exchange, Filter.Chain chain)
            throws IOException {
        Clerk.Builder builder = Clerk.builder("kv").sources("a:1", "b:1").tls(tls);
        boolean live = clerk.state().live();
        Optional<String> error = new Clerk.State(live, Optional.empty()).lastError();
        RoutingClient client = new RoutingClient(clerk, HttpClient.newHttpClient());
        Ownership owner = Ownership.byAddress(clerk, "a:1");
        Refusal refusal = owner.check(KEY, true).orElse(new Refusal(421, Map.of(), ""));
        int status = refusal.status();
        Map<String, String> headers = refusal.headers();
        String body = refusal.body();
        OwnershipFilter filter = OwnershipFilter.ofBytes(owner, request -> BYTES);
        filter.doFilter(exchange, chain);
        String description = filter.description();
    }

    private static void answer(HttpExchange exchange, int status) throws IOException {
        exchange.sendResponseHeaders(status, -1);
        exchange.close();
    }

    private static void equal(Object actual, Object expected) {
        if (!actual.equals(expected)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }
}
