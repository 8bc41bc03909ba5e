// Receives a whole body before the caller's subscriber sees any of it. If the body breaks off, a
// retry is still safe.
package mandoline;

import java.net.http.HttpResponse.BodySubscriber;
import java.net.http.HttpResponse.BodySubscribers;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;

final class BufferedBody<T> implements BodySubscriber<T> {
    private final BodySubscriber<byte[]> buffer = BodySubscribers.ofByteArray();
    private final CompletionStage<T> body;

    BufferedBody(Supplier<BodySubscriber<T>> subscriber) {
        body = buffer.getBody().thenCompose(bytes -> deliver(bytes, subscriber.get()));
    }

    @Override
    public CompletionStage<T> getBody() {
        return body;
    }

    @Override
    public void onSubscribe(Flow.Subscription subscription) {
        buffer.onSubscribe(subscription);
    }

    @Override
    public void onNext(List<ByteBuffer> piece) {
        buffer.onNext(piece);
    }

    @Override
    public void onError(Throwable failure) {
        buffer.onError(failure);
    }

    @Override
    public void onComplete() {
        buffer.onComplete();
    }

    private static <T> CompletionStage<T> deliver(byte[] bytes, BodySubscriber<T> subscriber) {
        var isDone = new AtomicBoolean();
        subscriber.onSubscribe(new Flow.Subscription() {
            @Override
            public void request(long pieces) {
                if (!isDone.getAndSet(true)) {
                    subscriber.onNext(List.of(ByteBuffer.wrap(bytes)));
                    subscriber.onComplete();
                }
            }

            @Override
            public void cancel() {
                isDone.set(true);
            }
        });
        return subscriber.getBody();
    }
}
