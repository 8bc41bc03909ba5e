// A task of a sharded counter. POST /count/KEY adds one and returns the count. Arguments: PORT
// [SOURCES]

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import mandoline.Clerk;
import mandoline.Generation;
import mandoline.Ownership;
import mandoline.OwnershipFilter;

class CounterServer {
    /** A request can still run after its key has left. With since, its count is not found when the key comes back. */
    record Counter(String key, Generation since) {}

    public static void main(String[] args) throws Exception {
        int port = Integer.parseInt(args[0]);
        String address = "127.0.0.1:" + port;
        Clerk clerk = Clerk.builder("counter").sources(args.length > 1 ? args[1] : "127.0.0.1:7400").build();
        Ownership ownership = Ownership.byAddress(clerk, address);
        ownership.awaitReady(Duration.ofSeconds(60)); // A JVM on a busy machine starts slowly.

        System.setProperty("sun.net.httpserver.nodelay", "true"); // or each response waits 40 ms
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", port), 1024);
        var counts = new ConcurrentHashMap<Counter, Long>();
        ownership.onRemoved(removed -> counts.keySet().removeIf(counter -> removed.contains(counter.key())));
        server.createContext("/count/", exchange -> {
            Generation since = OwnershipFilter.since().orElseThrow(); // The job does not spill.
            long count = counts.merge(new Counter(key(exchange), since), 1L, Long::sum);
            respond(exchange, count + " at " + address);
        }).getFilters().add(OwnershipFilter.of(ownership, CounterServer::key));
        server.setExecutor(Executors.newCachedThreadPool());
        // On SIGTERM, requests under way get 5 s to finish. The agent sends SIGKILL after 10 s.
        Runtime.getRuntime().addShutdownHook(new Thread(() -> server.stop(5)));
        server.start();
    }

    static String key(HttpExchange exchange) {
        return exchange.getRequestURI().getPath().substring("/count/".length());
    }

    static void respond(HttpExchange exchange, String text) throws IOException {
        try (exchange) {
            byte[] body = text.getBytes(StandardCharsets.UTF_8);
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
        }
    }
}
