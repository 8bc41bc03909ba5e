// Which requests are sent again, and where to. The old task has every key at generation 1.5.
package mandoline;

import static mandoline.Checks.NEVER;
import static mandoline.Checks.background;
import static mandoline.Checks.check;
import static mandoline.Checks.contains;
import static mandoline.Checks.equal;
import static mandoline.Checks.fails;
import static mandoline.Events.sole;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.net.http.HttpTimeoutException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import mandoline.ScriptedServer.Call;

final class RoutingClientTest {
    private static final BodyPublisher BODY = BodyPublishers.ofString("body");

    private static final class Job implements AutoCloseable {
        final ScriptedServer source = new ScriptedServer();
        final ScriptedServer old = new ScriptedServer();
        final ScriptedServer next = old.sibling();
        final Clerk clerk = source.clerk().build();
        final Call watch = source.next().beginStream().event("full", sole("1.5", 1, old.address()));
        final AtomicInteger handled = new AtomicInteger();
        RoutingClient client = new RoutingClient(clerk).withTimeout(NEVER);

        Job() throws IOException, InterruptedException {
            clerk.awaitReady(NEVER);
        }

        Future<HttpResponse<String>> send(String method, BodyPublisher body) {
            return background(() -> client.send("key", request(method, body), head -> {
                handled.incrementAndGet();
                return BodyHandlers.ofString().apply(head);
            }));
        }

        void publish(String full) throws IOException, InterruptedException {
            watch.event("full", full);
            Generation generation = Assignment.generationOf(Json.parse(full));
            clerk.latest.await(assignment -> assignment.generation.equals(generation), NEVER.toNanos());
        }

        /** Checks that the next attempt goes to this task, whole, and that the caller sees only its response. */
        void checkServedBy(ScriptedServer task, Future<HttpResponse<String>> response) throws Exception {
            Call call = task.next();
            equal(task.address(), call.server());
            contains("/a%2Fb?c=%20", call.line());
            contains("x-trace: 7", call.head());
            equal("body", call.body());
            call.respond(200, "served");
            equal("served", response.get().body());
            equal(1, handled.get());
        }

        @Override
        public void close() throws IOException {
            clerk.close();
            source.close();
            old.close();
            next.close();
        }
    }

    static void followsAKeyThatMoved() throws Exception {
        try (var job = new Job()) {
            var response = job.send("POST", BODY);
            job.old.next().respond(421, "no", "mandoline-generation: 1.7");
            job.publish(sole("1.6", 1, job.old.address()));
            job.publish(sole("1.7", 2, job.next.address()));
            job.checkServedBy(job.next, response);
        }
    }

    static void waitsForTheEndOfAHandOff() throws Exception {
        try (var job = new Job()) {
            var response = job.send("POST", BODY);
            job.old.next().respond(503, "", "mandoline-transit: 1.5/0000000000000000");
            String releasing = "\"transit\":{\"step\":\"releasing\"}";
            job.publish(sole("1.6", 1, job.old.address()).replace("\"transit\":null", releasing));
            job.publish(sole("1.7", 2, job.next.address()));
            job.checkServedBy(job.next, response);
        }
    }

    static void asksAgainIfTheTaskLagsOrHasNoLease() throws Exception {
        try (var job = new Job()) {
            var response = job.send("POST", BODY);
            job.old.next().respond(421, "", "mandoline-generation: 1.4");
            job.old.next().respond(503, "", "mandoline-generation: 1.5");
            job.checkServedBy(job.old, response);
        }
    }

    static void passesOnTheErrorsOfTheApplication() throws Exception {
        try (var job = new Job()) {
            for (int status : List.of(421, 500, 503)) {
                var response = job.send("PUT", BODY);
                job.old.next().respond(status, "own", "mandoline-generation: invalid");
                equal(status + " own", response.get().statusCode() + " " + response.get().body());
            }
        }
    }

    static void sendsAStreamOnlyOnce() throws Exception {
        try (var job = new Job()) {
            var stream = new ByteArrayInputStream(new byte[] {'x'});
            var response = job.send("PUT", BodyPublishers.ofInputStream(() -> stream));
            job.old.next().respond(421, "", "mandoline-generation: 1.4");
            equal(421, response.get().statusCode());
        }
    }

    static void triesAnotherReplicaIfOneIsUnreachable() throws Exception {
        try (var job = new Job(); var dead = ScriptedServer.refusing()) {
            String unreachable = Events.task(1, "127.0.0.1:" + dead.getLocalPort());
            String tasks = unreachable + "," + Events.task(2, job.next.address());
            job.publish(Events.full("1.6", tasks, Events.slice(0, -1, 1, 2)));
            // The first choice is random, so one of these meets the dead task.
            for (int i = 0; i < 16; i++) {
                job.handled.set(0);
                job.checkServedBy(job.next, job.send("POST", BODY));
            }
        }
    }

    static void repeatsOnlyIdempotentRequestsThatBrokeOff() throws Exception {
        try (var job = new Job()) {
            var post = job.send("POST", BODY);
            job.old.next().socket().close();
            fails(IOException.class, "task kv-1 at " + job.old.address(), post::get);

            job.client = job.client.idempotent();
            var response = job.send("POST", BODY);
            job.old.next().socket().close();
            job.checkServedBy(job.old, response);

            job.handled.set(0);
            response = job.send("POST", BODY);
            job.old.next().write("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf").socket().close();
            job.checkServedBy(job.old, response);
        }
    }

    static void repeatsAWriteToAnExclusiveJobOnlyIfTheUserAllowsIt() throws Exception {
        try (var job = new Job()) {
            job.publish(sole("1.6", 1, job.old.address()).replace("\"exclusive\":false", "\"exclusive\":true"));
            for (String method : List.of("PUT", "DELETE")) {
                var write = job.send(method, BODY);
                job.old.next().socket().close();
                fails(IOException.class, "task kv-1 at " + job.old.address(), write::get);
            }

            job.client = job.client.idempotent();
            var response = job.send("PUT", BODY);
            job.old.next().socket().close();
            job.checkServedBy(job.old, response);
        }
    }

    static void countsEachLostTaskAsOneBreak() throws Exception {
        try (var job = new Job()) {
            var response = job.send("PUT", BODY);
            job.old.next().socket().close();
            job.old.next();
            job.publish(sole("1.6", 2, job.next.address()));
            equal(job.next.address(), job.next.next().server());
            job.publish(sole("1.7", 3, job.old.address()));
            fails(IOException.class, job.next.address() + ": it left the job", response::get);
        }
    }

    static void doesNotCountAClosedPortAsABreak() throws Exception {
        try (var job = new Job(); var dead = ScriptedServer.refusing()) {
            job.publish(sole("1.6", 1, "127.0.0.1:" + dead.getLocalPort()));
            Task task = job.clerk.latest.get().replicas(0).get(0);
            var attempt = new Attempt<>(task, request("GET", BodyPublishers.noBody()), BodyHandlers.ofString(), true);
            equal(Retry.UNAVAILABLE, attempt.run(Sources.directClient().build(), job.clerk, () -> true).retry());
        }
    }

    static void repeatsNothingThatTheHandlerHasSeen() throws Exception {
        try (var job = new Job()) {
            var response = background(() -> job.client.send("key", request("PUT", BODY), BodyHandlers.ofInputStream()));
            Call call = job.old.next().write("HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\nx");
            equal((int) 'x', response.get().body().read());
            call.socket().close();
            fails(IOException.class, "", response.get().body()::read);
        }
    }

    static void theBudgetAllowsTenRetriesAndThenOneInFive() {
        var budget = new RetryBudget();
        int retries = 0;
        for (int i = 0; i < 1000; i++) {
            budget.deposit();
            retries += budget.withdraw() ? 1 : 0;
        }
        equal(210, retries);
    }

    static void leavesALostTaskOnlyWithAnIdempotentRequest() throws Exception {
        try (var job = new Job()) {
            var post = job.send("POST", BODY);
            Call slow = job.old.next();
            var put = job.send("PUT", BODY);
            Call unanswered = job.old.next();
            job.publish(sole("1.6", 2, job.next.address()));
            job.checkServedBy(job.next, put);
            unanswered.awaitHangUp();
            slow.respond(200, "late");
            equal("late", post.get().body());
        }
    }

    static void failsABodyThatStallsAfterItsTaskIsLost() throws Exception {
        try (var job = new Job()) {
            var whole = job.send("POST", BODY);
            Call frozen = job.old.next().write("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n");
            var stream = background(() -> job.client.send("key", request("GET", BODY), BodyHandlers.ofInputStream()));
            job.old.next().write("HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\nx");
            equal((int) 'x', stream.get().body().read());
            // This body waits for its reader, and not for its task.
            var unread = background(() -> job.client.send("key", request("GET", BODY), BodyHandlers.ofInputStream()));
            Call slow = job.old.next().write("HTTP/1.1 200 OK\r\n\r\n");
            unread.get();
            var written = background(() -> {
                slow.write("x".repeat(1 << 20)).socket().close();
                return true;
            });

            job.publish(sole("1.6", 2, job.next.address()));
            fails(IOException.class, "in the middle of its response", whole::get);
            frozen.awaitHangUp();
            fails(IOException.class, "", stream.get().body()::read);
            equal(1 << 20, unread.get().body().readAllBytes().length);
            written.get();
        }
    }

    static void aTimeoutNamesTheLastFailure() throws Exception {
        try (var job = new Job(); var dead = ScriptedServer.refusing()) {
            job.client = job.client.withTimeout(Duration.ZERO);
            job.publish(sole("1.6", 2, "127.0.0.1:" + dead.getLocalPort()));
            fails(HttpTimeoutException.class, dead.getLocalPort() + ": unreachable", job.send("POST", BODY)::get);
            job.publish(Events.full("1.7", "", Events.slice(0, -1)));
            fails(HttpTimeoutException.class, "the key has no task", job.send("POST", BODY)::get);
        }
    }

    static void aTimeoutGivesAdviceOnlyIfTheOwnerRefusesByTheSameAssignment() throws Exception {
        try (var job = new Job()) {
            job.client = job.client.withTimeout(Duration.ZERO);
            var same = job.send("POST", BODY);
            job.old.next().respond(421, "", "mandoline-generation: 1.5");
            fails(HttpTimeoutException.class, "finds the same key", same::get);

            var lagging = job.send("POST", BODY);
            job.old.next().respond(421, "", "mandoline-generation: 1.4");
            fails(HttpTimeoutException.class, "status 421", lagging::get);
            try {
                lagging.get();
            } catch (ExecutionException failed) {
                check(failed.getMessage().endsWith("status 421"), "a task that lags needs no advice");
            }
        }
    }

    static void namesANullKey() throws Exception {
        try (var job = new Job()) {
            fails(NullPointerException.class, "the key is null",
                    () -> job.client.send(null, request("POST", BODY), BodyHandlers.ofString()));
        }
    }

    static void anInterruptCancelsTheRequest() throws Exception {
        try (var job = new Job()) {
            var response = job.send("POST", BODY);
            Call call = job.old.next();
            check(response.cancel(true), "the request has ended without a response");
            call.awaitHangUp();
        }
    }

    private static HttpRequest request(String method, BodyPublisher body) {
        return HttpRequest.newBuilder(URI.create("http://kv/a%2Fb?c=%20"))
                .header("x-trace", "7")
                .method(method, body)
                .build();
    }
}
