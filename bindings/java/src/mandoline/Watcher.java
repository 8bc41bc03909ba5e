// Follows a job's assignment on a thread of its own, by sections 6 and 7 of
// docs/internals/protocol.md.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Optional;

final class Watcher {
    /** Callers do not notice the first pause. At the longest, a node can handle the attempts of all its watchers. */
    private static final long BACKOFF_FIRST = MILLISECONDS.toNanos(100);
    private static final long BACKOFF_MAX = SECONDS.toNanos(5);
    /** The size of the largest assignment, and of an error's body that is worth reading. */
    private static final int EVENT_MAX_BYTES = 256 << 20;
    private static final int ERROR_MAX_BYTES = 4096;

    private enum Phase {
        /**
         * No assignment has arrived yet, or an event did not fit. The watcher asks for a full
         * assignment, refuses deltas, and does not leave a source for lagging behind a task.
         */
        NEEDS_FULL,
        /** Deltas can apply to the latest assignment, so the watcher asks only for changes. It is not live yet. */
        RESUMING,
        /** A source is connected and sends the changes. No errors are recorded. */
        LIVE,
    }

    private final Sources sources;
    private final LatestAssignment latest;
    private final long silenceNanos;
    private final LagDetector lag;
    private final Thread thread;
    private final WakeUp wakeUp = new WakeUp();
    /** What other threads see of the phase and the errors. */
    private volatile Clerk.State state = new Clerk.State(false, Optional.empty());

    // Only the thread uses the rest.
    private final SourceErrors errors;
    private final Backoff backoff;
    private Phase phase = Phase.NEEDS_FULL;

    Watcher(Sources sources, LatestAssignment latest, Duration silence) {
        this.sources = sources;
        this.latest = latest;
        silenceNanos = silence.toNanos();
        lag = new LagDetector(sources.addresses.size(), System.nanoTime());
        errors = new SourceErrors(sources.addresses.size());
        backoff = new Backoff(BACKOFF_FIRST, BACKOFF_MAX, sources.addresses.size());
        thread = new Thread(this::run, "mandoline-watch-" + sources.job);
        thread.setDaemon(true);
    }

    void start() {
        thread.start();
    }

    void stop() {
        thread.interrupt();
    }

    Clerk.State state() {
        return state;
    }

    /** Looks for a source with this generation, unless the current one sends it soon. */
    void catchUp(Generation named) {
        if (lag.want(named, latest.get().generation, System.nanoTime())) {
            wakeUp.signalNews();
        }
    }

    private void run() {
        try {
            for (int turn = 0; !latest.isClosed(); turn = (turn + 1) % sources.addresses.size()) {
                String source = sources.addresses.get(turn);
                try {
                    follow(source);
                } catch (IOException | RuntimeException failure) {
                    failed(source, failure);
                }
                backOff();
            }
        } catch (InterruptedException closed) {
            // The clerk was closed.
        } finally {
            state = new Clerk.State(false, Optional.of("the watch has ended"));
        }
    }

    /** Follows one source until it fails. */
    private void follow(String source) throws IOException, InterruptedException {
        sources.checkPlainText(source);
        String call = phase == Phase.NEEDS_FULL ? "watch" : "watch?known=" + latest.get().generation;
        var request = sources.request(source, call).header("accept", "text/event-stream").build();
        try (var stream = new ResponseStream(sources.http, request, wakeUp::signal)) {
            awaitSuccess(stream);
            long opened = System.nanoTime();
            lag.grantGrace(opened);
            long timeoutNanos = silenceNanosOf(stream);
            var parser = new EventParser(EVENT_MAX_BYTES);
            while (true) {
                if (phase == Phase.RESUMING) {
                    becomeLive();
                }
                for (EventParser.Event event : parser.feed(read(stream, timeoutNanos))) {
                    handle(event);
                }
                long age = System.nanoTime() - opened;
                // Comments alone must not keep a clerk without an assignment. Three timeouts
                // suffice for a large one.
                if (phase == Phase.NEEDS_FULL && age > 3 * silenceNanos) {
                    throw new IOException("the source sends no assignment");
                }
                if (age > BACKOFF_MAX) {
                    backoff.reset();
                }
            }
        }
    }

    private void awaitSuccess(ResponseStream stream) throws IOException, InterruptedException {
        // A node sends the status at once, so it gets half of the timeout.
        long deadline = System.nanoTime() + silenceNanos / 2;
        while (stream.status() == 0) {
            if (!wakeUp.sleep(deadline - System.nanoTime())) {
                throw new IOException("unreachable: no response");
            }
        }
        if (stream.status() != 200) {
            throw new IOException(Sources.describe(stream.status(), readError(stream)));
        }
    }

    /** Returns how long a watch may be silent. Only its source knows how often it sends a comment. */
    private long silenceNanosOf(ResponseStream stream) {
        String millis = stream.header("mandoline-silence-timeout-ms");
        boolean isValid = millis.matches("[1-9][0-9]{0,8}");
        return isValid ? Math.min(MILLISECONDS.toNanos(Long.parseLong(millis)), silenceNanos) : silenceNanos;
    }

    private String readError(ResponseStream stream) throws IOException, InterruptedException {
        var body = new ByteArrayOutputStream();
        try {
            while (body.size() < ERROR_MAX_BYTES) {
                body.write(read(stream, silenceNanos));
            }
        } catch (EOFException complete) {
            // The body is whole.
        }
        return body.toString(UTF_8);
    }

    /** Waits for the next bytes. Throws if the source is silent or lags. */
    private byte[] read(ResponseStream stream, long timeoutNanos) throws IOException, InterruptedException {
        long deadline = System.nanoTime() + timeoutNanos;
        while (!Thread.interrupted()) {
            byte[] bytes = stream.poll();
            if (bytes != null) {
                return bytes;
            }
            long now = System.nanoTime();
            long untilLag = phase == Phase.NEEDS_FULL ? Long.MAX_VALUE : lag.remaining(latest.get().generation, now);
            if (untilLag <= 0) {
                lag.left(now);
                throw new IOException("the source lags behind a task");
            }
            if (!wakeUp.sleep(Math.min(deadline - now, untilLag))) {
                throw new IOException("the source fell silent");
            }
        }
        throw new InterruptedException();
    }

    private void handle(EventParser.Event event) throws IOException {
        try {
            switch (event.name()) {
                case "full" -> takeFull(parse(event));
                case "delta" -> takeDelta(parse(event));
                case "gone" -> throw new IOException("no such job: it was deleted");
                default -> { } // an event of a later version
            }
        } catch (IllegalArgumentException invalid) {
            phase = Phase.NEEDS_FULL;
            throw new IOException("cannot use a " + event.name() + " event: " + invalid.getMessage(), invalid);
        }
    }

    private Json parse(EventParser.Event event) {
        Json json = Json.parse(event.data());
        if (!json.field("job").text().equals(sources.job)) {
            throw new IllegalArgumentException("it is for another job");
        }
        return json;
    }

    private void takeFull(Json full) throws IOException {
        Generation known = latest.get().generation;
        Generation sent = Assignment.generationOf(full);
        if (known.isAfter(sent)) {
            throw new IOException("the source lags behind: it has generation " + sent + ", not " + known);
        }
        if (sent.isAfter(known)) {
            install(Assignment.of(full));
        } else if (phase == Phase.NEEDS_FULL) {
            latest.set(Assignment.of(full));
        }
        if (phase == Phase.NEEDS_FULL) {
            phase = Phase.RESUMING;
        }
    }

    private void takeDelta(Json delta) {
        if (phase == Phase.NEEDS_FULL) {
            throw new IllegalArgumentException("it came before the full assignment");
        }
        if (Assignment.generationOf(delta).isAfter(latest.get().generation)) {
            install(latest.get().apply(delta));
        }
    }

    private void install(Assignment newer) {
        latest.set(newer);
        backoff.reset();
        wakeUp.takeNews(); // this source has updates, too, so the news must not shorten a later pause
    }

    private void becomeLive() {
        phase = Phase.LIVE;
        errors.clear();
        state = new Clerk.State(true, Optional.empty());
    }

    private void failed(String source, Exception failure) {
        if (phase == Phase.LIVE) {
            phase = Phase.RESUMING;
        }
        Level level = errors.add(source, failure instanceof IOException ? failure.getMessage() : failure.toString());
        String all = errors.describe();
        state = new Clerk.State(false, Optional.of(all));
        System.getLogger("mandoline").log(level, "No updates of job " + sources.job + ", retrying: " + all);
    }

    private void backOff() throws InterruptedException {
        long began = System.nanoTime();
        long pause = backoff.nextWithJitter();
        do {
            if (wakeUp.takeNews()) {
                // A task gets updates, so the sources may be back.
                backoff.reset();
                pause = Math.min(pause, BACKOFF_FIRST);
            }
        } while (wakeUp.sleep(began + pause - System.nanoTime()));
    }
}
