// Sends a request to one task, and judges whether the result allows a retry.
package mandoline;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.IOException;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandler;
import java.net.http.HttpResponse.BodySubscriber;
import java.net.http.HttpResponse.BodySubscribers;
import java.net.http.HttpResponse.ResponseInfo;
import java.net.http.HttpTimeoutException;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;

final class Attempt<T> {
    /** How often a waiting request checks that its task still exists. Nearly all responses come sooner. */
    private static final long CHECK_MILLIS = 100;
    /** The longest response that is buffered. The Rust library has the same limit for requests. */
    private static final long BUFFER_MAX_BYTES = 64 << 10;

    private final Task task;
    private final HttpRequest request;
    private final SendProbe probe;
    private final BodyHandler<T> handler;
    private final boolean isReplayable;
    private final boolean isRepeatable;
    /** Set by the first of two: the caller's handler gets the response, or this attempt is given up. */
    private final AtomicBoolean isDecided = new AtomicBoolean();
    private volatile Retry refusal;
    private volatile int refusalStatus;

    /** A response for the caller, or else the reason for a retry and the failure behind it. */
    record Result<T>(HttpResponse<T> response, Retry retry, IOException failure) {}

    Attempt(Task task, HttpRequest original, BodyHandler<T> handler, boolean isIdempotent) throws IOException {
        this.task = task;
        this.handler = handler;
        probe = new SendProbe(original);
        request = probe.attach(addressed(original, task)).build();
        // A publisher of unknown length reads a stream, and a second attempt might send only its
        // rest.
        isReplayable = original.bodyPublisher().map(body -> body.contentLength() >= 0).orElse(true);
        isRepeatable = isIdempotent && isReplayable;
    }

    /** Throws if the request failed and must not be sent again. Asks {@code grantRetry} after a break. */
    Result<T> run(HttpClient http, Clerk clerk, BooleanSupplier grantRetry) throws IOException, InterruptedException {
        BooleanSupplier isLost = () -> !clerk.latest.get().hasSession(task.session());
        Future<HttpResponse<T>> exchange = http.sendAsync(request, head -> receive(head, isLost));
        try {
            while (true) {
                try {
                    HttpResponse<T> response = exchange.get(CHECK_MILLIS, MILLISECONDS);
                    return refusal == null ? new Result<>(response, null, null) : refused();
                } catch (TimeoutException slow) {
                    boolean isRefused = refusal != null;
                    if ((isRefused || (isRepeatable && isLost.getAsBoolean())) && !isDecided.getAndSet(true)) {
                        exchange.cancel(true);
                        return isRefused ? refused() : retry(Retry.LOST, "it left the job before it answered", null);
                    }
                }
            }
        } catch (InterruptedException interrupted) {
            exchange.cancel(true);
            throw interrupted;
        } catch (ExecutionException failed) {
            return judge(failed.getCause(), grantRetry);
        }
    }

    private BodySubscriber<T> receive(ResponseInfo head, BooleanSupplier isLost) {
        if (isReplayable) {
            refusalStatus = head.statusCode();
            refusal = Retry.read(head.statusCode(), head.headers()).orElse(null);
        }
        if (refusal != null) {
            return BodySubscribers.replacing(null);
        }
        long length = head.headers().firstValueAsLong("content-length").orElse(0);
        boolean buffers = isRepeatable && length > 0 && length <= BUFFER_MAX_BYTES;
        return buffers ? new BufferedBody<>(() -> handOver(head)) : new WatchedBody<>(handOver(head), isLost);
    }

    private BodySubscriber<T> handOver(ResponseInfo head) {
        if (isDecided.getAndSet(true)) {
            throw new CancellationException("the attempt was given up");
        }
        return handler.apply(head);
    }

    private Result<T> judge(Throwable cause, BooleanSupplier grantRetry) throws IOException {
        if (refusal != null) {
            return refused();
        }
        if (!isDecided.getAndSet(true)) {
            boolean isUnreached = cause instanceof ConnectException || cause instanceof HttpConnectTimeoutException;
            boolean brokeOff = cause instanceof IOException && !(cause instanceof HttpTimeoutException);
            if (isUnreached || (brokeOff && isRepeatable && grantRetry.getAsBoolean())) {
                boolean isUntouched = isUnreached && !probe.wasSent();
                return retry(isUntouched ? Retry.UNAVAILABLE : Retry.BROKE_OFF, Sources.describe(cause), cause);
            }
        }
        if (cause instanceof HttpTimeoutException timeout) {
            throw timeout;
        }
        throw failure(Sources.describe(cause), cause);
    }

    private Result<T> refused() {
        return retry(refusal, "it refused the request with status " + refusalStatus, null);
    }

    private Result<T> retry(Retry retry, String why, Throwable cause) {
        return new Result<>(null, retry, failure(why, cause));
    }

    private IOException failure(String why, Throwable cause) {
        return new IOException("task " + task.name() + " at " + task.address() + ": " + why, cause);
    }

    private static HttpRequest.Builder addressed(HttpRequest request, Task task) throws IOException {
        URI uri = request.uri();
        String query = uri.getRawQuery() == null ? "" : "?" + uri.getRawQuery();
        try {
            URI target = URI.create(uri.getScheme() + "://" + task.address() + uri.getRawPath() + query);
            return HttpRequest.newBuilder(request, (name, value) -> true).uri(target);
        } catch (IllegalArgumentException invalid) {
            throw new IOException("Java cannot call task " + task.name() + " at " + task.address()
                    + ": give it an IP address, or a host name without underscores", invalid);
        }
    }
}
