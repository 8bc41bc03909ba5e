// The driver as a task: answers requests for its own keys with its address, until SIGTERM.
package driver;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.HexFormat;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import mandoline.Clerk;
import mandoline.Ownership;
import mandoline.OwnershipFilter;

final class Server {
    /** All requests that waited for a new owner connect at once. The JDK's default is 50. */
    private static final int BACKLOG = 1024;
    private static final Duration FOREVER = ChronoUnit.FOREVER.getDuration();

    private Server() {}

    static void run(Clerk clerk, String address) throws IOException, InterruptedException {
        System.setProperty("sun.net.httpserver.nodelay", "true");
        Ownership ownership = Ownership.byAddress(clerk, address);
        URI uri = URI.create("http://" + address);
        HttpServer server = HttpServer.create(new InetSocketAddress(uri.getHost(), uri.getPort()), BACKLOG);
        server.createContext("/livez", exchange -> respond(exchange, clerk.generation().isPresent() ? 200 : 503, "\n"));
        server.createContext("/", exchange -> respond(exchange, 200, address))
                .getFilters()
                .add(OwnershipFilter.ofBytes(ownership, Server::key));
        ExecutorService workers = Executors.newFixedThreadPool(4);
        server.setExecutor(workers);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> finish(workers)));
        server.start();
        try {
            ownership.awaitReady(FOREVER);
        } catch (IllegalStateException exclusive) {
            System.err.println(exclusive.getMessage());
            Runtime.getRuntime().halt(1);
        }
    }

    /** Finishes the requests in flight. On Java 17, {@code HttpServer.stop} waits its whole delay if there are none. */
    private static void finish(ExecutorService workers) {
        workers.shutdown();
        try {
            Runtime.getRuntime().halt(workers.awaitTermination(10, TimeUnit.SECONDS) ? 0 : 1);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
        }
    }

    private static byte[] key(HttpExchange exchange) {
        try {
            return HexFormat.of().parseHex(exchange.getRequestURI().getPath().substring(1));
        } catch (IllegalArgumentException notHex) {
            return null;
        }
    }

    private static void respond(HttpExchange exchange, int status, String text) throws IOException {
        try (exchange) {
            if (exchange.getRequestMethod().equals("HEAD")) {
                exchange.sendResponseHeaders(status, -1);
                return;
            }
            byte[] body = text.getBytes(UTF_8);
            exchange.sendResponseHeaders(status, body.length);
            exchange.getResponseBody().write(body);
        }
    }
}
