// Connects Ownership to the JDK's HTTP server.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.Filter;
import com.sun.net.httpserver.HttpExchange;
import java.io.IOException;
import java.io.OutputStream;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Function;

/**
 * Passes on the requests for this task's keys, and refuses the others.
 *
 * <p>The filter does not remove {@link Ownership#REFUSAL_HEADERS} from a handler's response. It would have to wrap the
 * exchange, and the JDK's {@code Authenticator} fails on a wrapped exchange.
 *
 * <p>Set the system property {@code sun.net.httpserver.nodelay} to {@code true} before the first server is created.
 * Otherwise Nagle's algorithm delays each response with a body by about 40 ms.
 */
public final class OwnershipFilter extends Filter {
    /** Not an attribute of the exchange, because the JDK shares those among all exchanges of a context. */
    private static final ThreadLocal<Generation> SINCE = new ThreadLocal<>();

    private final Ownership ownership;
    private final Function<HttpExchange, byte[]> key;

    private OwnershipFilter(Ownership ownership, Function<HttpExchange, byte[]> key) {
        this.ownership = Objects.requireNonNull(ownership);
        this.key = Objects.requireNonNull(key);
    }

    /**
     * Makes a filter for keys of text, which count as their UTF-8.
     *
     * @param ownership the ownership of this task
     * @param key returns the key of a request, or null if it has none
     * @return the filter
     */
    public static OwnershipFilter of(Ownership ownership, Function<HttpExchange, String> key) {
        return ofBytes(ownership, key.andThen(text -> text == null ? null : text.getBytes(UTF_8)));
    }

    /**
     * Makes a filter for keys of bytes. {@code URI.getPath} changes escapes that are no UTF-8, so
     * for such a key, decode the raw path yourself.
     *
     * @param ownership the ownership of this task
     * @param key returns the key of a request, or null if it has none
     * @return the filter
     */
    public static OwnershipFilter ofBytes(Ownership ownership, Function<HttpExchange, byte[]> key) {
        return new OwnershipFilter(ownership, key);
    }

    /**
     * Returns {@link Ownership#since} for the key of the current request, as of the moment when the
     * filter accepted the request. Call it in the handler, before you pass work to another thread.
     *
     * @return the generation; empty for a spilled request, whose key belongs to another task, and outside of a handler
     */
    public static Optional<Generation> since() {
        return Optional.ofNullable(SINCE.get());
    }

    @Override
    public void doFilter(HttpExchange exchange, Chain chain) throws IOException {
        boolean isSpilled = exchange.getRequestHeaders().containsKey(Ownership.SPILL_HEADER);
        Ownership.Admission admission = ownership.admit(key.apply(exchange), isSpilled);
        if (admission.refusal().isPresent()) {
            refuse(exchange, admission.refusal().get());
            return;
        }
        SINCE.set(admission.since().orElse(null));
        try {
            chain.doFilter(exchange);
        } finally {
            SINCE.remove();
        }
    }

    @Override
    public String description() {
        return "Refuses requests for the keys of other tasks";
    }

    private static void refuse(HttpExchange exchange, Refusal refusal) throws IOException {
        try (exchange) {
            // The server resets a connection with over 64 KiB unread, and the caller would miss the
            // refusal.
            exchange.getRequestBody().transferTo(OutputStream.nullOutputStream());
            refusal.headers().forEach(exchange.getResponseHeaders()::set);
            if (exchange.getRequestMethod().equals("HEAD")) {
                exchange.sendResponseHeaders(refusal.status(), -1);
                return;
            }
            byte[] body = refusal.body().getBytes(UTF_8);
            exchange.sendResponseHeaders(refusal.status(), body.length);
            exchange.getResponseBody().write(body);
        }
    }
}
