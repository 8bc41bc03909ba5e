// Reveals a break that the JDK's client hides. That client repeats a GET or HEAD by itself, and
// reports only the last error. After a crash, that error says that the task is unreachable.
package mandoline;

import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.nio.ByteBuffer;
import java.util.concurrent.Flow.Subscriber;

/** Wraps the body of a request. The client asks for its length when it has a connection and writes the head. */
final class SendProbe implements BodyPublisher {
    private final String method;
    private final BodyPublisher body;
    private volatile boolean wasSent;

    SendProbe(HttpRequest original) {
        method = original.method();
        body = original.bodyPublisher().orElseGet(BodyPublishers::noBody);
    }

    HttpRequest.Builder attach(HttpRequest.Builder request) {
        return method.equals("GET") || method.equals("HEAD") ? request.method(method, this) : request;
    }

    boolean wasSent() {
        return wasSent;
    }

    @Override
    public long contentLength() {
        wasSent = true;
        return body.contentLength();
    }

    @Override
    public void subscribe(Subscriber<? super ByteBuffer> subscriber) {
        body.subscribe(subscriber);
    }
}
