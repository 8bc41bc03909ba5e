// The HTTP client that follows keys: its settings, and the loop over attempts.
package mandoline;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.io.IOException;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandler;
import java.time.Duration;
import java.util.Objects;
import java.util.Set;

/**
 * Sends each request to the owner of its key, and follows the key when it moves.
 *
 * <pre>{@code
 * var client = new RoutingClient(clerk);
 * var request = HttpRequest.newBuilder(URI.create("http://kv/values/apple")).build();
 * HttpResponse<String> response = client.send("apple", request, BodyHandlers.ofString());
 * }</pre>
 *
 * <p>The task's address replaces the host and port of the URI. The request's own timeout holds for each attempt.
 *
 * <p>A request is sent again if a task refused it or was unreachable. If it broke off, or its task was lost, it may
 * have had an effect. Then it is sent again only if it is idempotent: by its method, or by
 * {@link #idempotent()}. After the second such failure the client gives up, because the request may
 * be what crashes its tasks. A body of unknown length is sent only once, so its caller can get a
 * refusal as the response. The body handler sees one response at most.
 *
 * <p>GET, HEAD and OPTIONS are idempotent in any job. PUT, DELETE and TRACE are idempotent only in an affinity job. In
 * an exclusive job, a second attempt could undo a write that another client has made after the first.
 */
public final class RoutingClient {
    /** The slices of a crashed task get a new owner within this time. */
    private static final Duration TIMEOUT = Duration.ofSeconds(10);
    /** Allows for one lost packet, and leaves most of the timeout for another task. */
    private static final Duration CONNECT_TIMEOUT = Duration.ofSeconds(2);
    private static final Set<String> READS = Set.of("GET", "HEAD", "OPTIONS");
    /** The other idempotent methods of RFC 9110, 9.2.2. */
    private static final Set<String> IDEMPOTENT_UNLESS_EXCLUSIVE = Set.of("PUT", "DELETE", "TRACE");

    private final Clerk clerk;
    private final HttpClient http;
    private final RetryBudget budget;
    private final long timeoutNanos;
    private final boolean isIdempotent;

    /**
     * Makes a client that speaks HTTP/1.1. Keep it: it holds the connections.
     *
     * @param clerk the clerk of the job
     */
    public RoutingClient(Clerk clerk) {
        this(clerk, Sources.directClient().connectTimeout(CONNECT_TIMEOUT).build());
    }

    /**
     * Makes a client around your own, such as one with certificates for the tasks.
     *
     * @param clerk the clerk of the job
     * @param http sends each attempt; it should have a connect timeout, and must not follow redirects
     */
    public RoutingClient(Clerk clerk, HttpClient http) {
        this(Objects.requireNonNull(clerk), http, new RetryBudget(), TIMEOUT.toNanos(), false);
        // A failed connection after a redirect would look as if no task had acted on the request.
        if (http.followRedirects() != HttpClient.Redirect.NEVER) {
            throw new IllegalArgumentException("redirects make retries unsafe: use followRedirects(Redirect.NEVER)");
        }
    }

    private RoutingClient(Clerk clerk, HttpClient http, RetryBudget budget, long timeoutNanos, boolean isIdempotent) {
        this.clerk = clerk;
        this.http = http;
        this.budget = budget;
        this.timeoutNanos = timeoutNanos;
        this.isIdempotent = isIdempotent;
    }

    /**
     * Sets how long a request looks for a task that accepts it. The default is 10 s.
     *
     * @param timeout the time; it does not limit the wait for a task's response
     * @return a client with this timeout, which shares the connections of this one
     */
    public RoutingClient withTimeout(Duration timeout) {
        return new RoutingClient(clerk, http, budget, Math.max(0, NANOSECONDS.convert(timeout)), isIdempotent);
    }

    /**
     * Declares that requests may take effect twice, whatever their method, and even after other clients' writes.
     *
     * @return a client for such requests, which shares the connections of this one
     */
    public RoutingClient idempotent() {
        return new RoutingClient(clerk, http, budget, timeoutNanos, true);
    }

    /**
     * Sends a request to the owner of a key, and waits for the response.
     *
     * @param <T> the type of the response body
     * @param key the key, which counts as its UTF-8; the task must find the same key in the request
     * @param request the request, with any host
     * @param handler reads the response body
     * @return the response, with any status
     * @throws IOException if the request failed; a {@link java.net.http.HttpTimeoutException} after a timeout
     * @throws InterruptedException if the thread is interrupted, which cancels the request
     */
    public <T> HttpResponse<T> send(String key, HttpRequest request, BodyHandler<T> handler)
            throws IOException, InterruptedException {
        return sendAt(SliceKey.of(key), request, handler);
    }

    /**
     * Sends a request to the owner of a slice key, such as that of a grouped key or a key of bytes.
     *
     * @param <T> the type of the response body
     * @param sliceKey a result of {@link SliceKey}
     * @param request the request, with any host
     * @param handler reads the response body
     * @return the response, with any status
     * @throws IOException as for {@link #send}
     * @throws InterruptedException as for {@link #send}
     */
    public <T> HttpResponse<T> sendAt(long sliceKey, HttpRequest request, BodyHandler<T> handler)
            throws IOException, InterruptedException {
        var search = new OwnerSearch(clerk, sliceKey, timeoutNanos);
        budget.deposit();
        Task brokenAt = null;
        while (true) {
            Task task = search.next();
            var attempt = new Attempt<>(task, request, handler, mayRepeat(request.method(), search.isExclusive()));
            var result = attempt.run(http, clerk, brokenAt == null ? budget::withdraw : () -> false);
            if (result.retry() == null) {
                return result.response();
            }
            // One crash often shows as a break and then as a loss.
            boolean isCounted = result.retry().equals(Retry.LOST) && task.equals(brokenAt);
            if (result.retry().mayHaveActed() && !isCounted) {
                if (brokenAt != null) {
                    throw result.failure();
                }
                brokenAt = task;
            }
            if (!search.await(result.retry())) {
                IOException timeout = search.timeout(result.failure().getMessage() + search.advice(result.retry()));
                timeout.initCause(result.failure());
                throw timeout;
            }
        }
    }

    private boolean mayRepeat(String method, boolean isExclusive) {
        return isIdempotent || READS.contains(method) || (!isExclusive && IDEMPOTENT_UNLESS_EXCLUSIVE.contains(method));
    }
}
