// Hands an endless response to one thread, piece by piece. The JDK's own streams cannot time out a
// read.
package mandoline;

import java.io.EOFException;
import java.io.IOException;
import java.net.http.HttpClient;
import java.net.http.HttpHeaders;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodySubscribers;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;

final class ResponseStream implements AutoCloseable {
    /** Holds one piece at most: the next is requested when the reader takes it. */
    private final Queue<List<ByteBuffer>> pieces = new ConcurrentLinkedQueue<>();
    private final CompletableFuture<Flow.Subscription> subscription = new CompletableFuture<>();
    private final Runnable onProgress;
    private final Future<?> exchange;
    private volatile HttpHeaders headers;
    private volatile int status;
    private volatile IOException end;

    /** Sends the request. {@code onProgress} runs whenever the status, a piece or the end has come. */
    ResponseStream(HttpClient http, HttpRequest request, Runnable onProgress) {
        this.onProgress = onProgress;
        var response = http.sendAsync(request, head -> {
            headers = head.headers();
            status = head.statusCode();
            onProgress.run();
            return BodySubscribers.fromSubscriber(new Receiver());
        });
        response.whenComplete((whole, failure) -> finish(failure));
        exchange = response;
    }

    /** Returns the status, or 0 before the response begins. Throws if the request failed before that. */
    int status() throws IOException {
        if (end != null && status == 0) {
            throw end;
        }
        return status;
    }

    /** Returns a header, or an empty text if it is missing. Call it once the status has come. */
    String header(String name) {
        return headers.firstValue(name).orElse("");
    }

    /** Returns the next bytes, or null if none have come. Throws at the end of the response. */
    byte[] poll() throws IOException {
        IOException ended = end; // read first: the last piece comes before the end
        List<ByteBuffer> piece = pieces.poll();
        if (piece == null) {
            if (ended != null) {
                throw ended;
            }
            return null;
        }
        var bytes = ByteBuffer.allocate(piece.stream().mapToInt(ByteBuffer::remaining).sum());
        piece.forEach(bytes::put);
        subscription.join().request(1);
        return bytes.array();
    }

    @Override
    public void close() {
        exchange.cancel(true);
        subscription.thenAccept(Flow.Subscription::cancel);
    }

    private void finish(Throwable failure) {
        Throwable cause = failure instanceof CompletionException ? failure.getCause() : failure;
        end = cause == null ? new EOFException("the stream ended") : new IOException(Sources.describe(cause), cause);
        onProgress.run();
    }

    private final class Receiver implements Flow.Subscriber<List<ByteBuffer>> {
        @Override
        public void onSubscribe(Flow.Subscription body) {
            subscription.complete(body);
            body.request(1);
        }

        @Override
        public void onNext(List<ByteBuffer> piece) {
            pieces.add(piece);
            onProgress.run();
        }

        @Override
        public void onError(Throwable failure) {
            finish(failure);
        }

        @Override
        public void onComplete() {
            finish(null);
        }
    }
}
