// Follows a job's assignment on a thread of its own, by sections 6 and 7 of docs/internals/protocol.md.
package mandoline;

import static java.lang.System.Logger.Level.DEBUG;
import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.Collectors;

final class Watcher {
    /** Callers do not notice the first pause. At the longest, a node can handle the attempts of all its watchers. */
    private static final long BACKOFF_FIRST = MILLISECONDS.toNanos(100);
    private static final long BACKOFF_MAX = SECONDS.toNanos(5);
    /** The size of the largest assignment, and of an error's body that is worth reading. */
    private static final int EVENT_MAX_BYTES = 256 << 20;
    private static final int ERROR_MAX_BYTES = 4096;

    private final Sources sources;
    private final LatestAssignment latest;
    private final long silenceNanos;
    private final LagDetector lag;
    private final Thread thread;
    /** Ends the thread's wait: the stream has progressed, or a task named a newer generation. */
    private final Semaphore wakeUp = new Semaphore(0);
    private volatile Clerk.State state = new Clerk.State(false, Optional.empty());
    private volatile boolean hasNews;

    // Only the thread uses the rest.
    /** The last error of each source since one worked. */
    private final Map<String, String> errors = new TreeMap<>();
    private int failures;
    private boolean needsFull = true;

    Watcher(Sources sources, LatestAssignment latest, Duration silence) {
        this.sources = sources;
        this.latest = latest;
        silenceNanos = silence.toNanos();
        lag = new LagDetector(sources.addresses.size(), System.nanoTime());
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
            hasNews = true;
            wakeUp.release();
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
        String call = needsFull ? "watch" : "watch?known=" + latest.get().generation;
        var request = sources.request(source, call).header("accept", "text/event-stream").build();
        try (var stream = new ResponseStream(sources.http, request, wakeUp::release)) {
            awaitSuccess(stream);
            long opened = System.nanoTime();
            lag.grantGrace(opened);
            var parser = new EventParser(EVENT_MAX_BYTES);
            while (true) {
                if (!needsFull && !state.live()) {
                    errors.clear();
                    state = new Clerk.State(true, Optional.empty());
                }
                for (EventParser.Event event : parser.feed(read(stream))) {
                    handle(event);
                }
                long age = System.nanoTime() - opened;
                // Comments alone must not keep a clerk without an assignment. Three timeouts suffice for a large one.
                if (needsFull && age > 3 * silenceNanos) {
                    throw new IOException("the source sends no assignment");
                }
                if (age > BACKOFF_MAX) {
                    failures = 0;
                }
            }
        }
    }

    private void awaitSuccess(ResponseStream stream) throws IOException, InterruptedException {
        // A node sends the status at once, so it gets half of the timeout.
        long deadline = System.nanoTime() + silenceNanos / 2;
        while (stream.status() == 0) {
            if (!sleep(deadline - System.nanoTime())) {
                throw new IOException("unreachable: no response");
            }
        }
        if (stream.status() != 200) {
            throw new IOException(Sources.describe(stream.status(), readError(stream)));
        }
    }

    private String readError(ResponseStream stream) throws IOException, InterruptedException {
        var body = new ByteArrayOutputStream();
        try {
            while (body.size() < ERROR_MAX_BYTES) {
                body.write(read(stream));
            }
        } catch (EOFException complete) {
            // The body is whole.
        }
        return body.toString(UTF_8);
    }

    /** Waits for the next bytes. Throws if the source is silent or lags. */
    private byte[] read(ResponseStream stream) throws IOException, InterruptedException {
        long deadline = System.nanoTime() + silenceNanos;
        while (!Thread.interrupted()) {
            byte[] bytes = stream.poll();
            if (bytes != null) {
                return bytes;
            }
            long now = System.nanoTime();
            long untilLag = needsFull ? Long.MAX_VALUE : lag.remaining(latest.get().generation, now);
            if (untilLag <= 0) {
                lag.left(now);
                throw new IOException("the source lags behind a task");
            }
            if (!sleep(Math.min(deadline - now, untilLag))) {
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
            needsFull = true;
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
        } else if (needsFull) {
            latest.set(Assignment.of(full));
        }
        needsFull = false;
    }

    private void takeDelta(Json delta) {
        if (needsFull) {
            throw new IllegalArgumentException("it came before the full assignment");
        }
        if (Assignment.generationOf(delta).isAfter(latest.get().generation)) {
            install(latest.get().apply(delta));
        }
    }

    private void install(Assignment newer) {
        latest.set(newer);
        failures = 0;
        hasNews = false;
    }

    private void failed(String source, Exception failure) {
        String error = failure instanceof IOException ? failure.getMessage() : failure.toString();
        boolean isNew = !error.equals(errors.put(source, error));
        String all = errors.entrySet().stream()
                .map(entry -> entry.getKey() + ": " + entry.getValue())
                .collect(Collectors.joining("; "));
        state = new Clerk.State(false, Optional.of(all));
        // One failed source is routine while another may work.
        boolean isCutOff = errors.size() == sources.addresses.size();
        System.getLogger("mandoline")
                .log(isNew && isCutOff ? WARNING : DEBUG, "No updates of job " + sources.job + ", retrying: " + all);
    }

    private void backOff() throws InterruptedException {
        int round = Math.min(failures++ / sources.addresses.size(), 16);
        long pause = Math.min(BACKOFF_FIRST << round, BACKOFF_MAX);
        long began = System.nanoTime();
        long jittered = ThreadLocalRandom.current().nextLong(pause / 2, pause);
        do {
            if (hasNews) {
                // A task gets updates, so the sources may be back.
                hasNews = false;
                failures = 0;
                jittered = Math.min(jittered, BACKOFF_FIRST);
            }
        } while (sleep(began + jittered - System.nanoTime()));
    }

    /** Sleeps until the time is over or there may be work. Returns false if no time was left. */
    private boolean sleep(long nanos) throws InterruptedException {
        if (nanos <= 0) {
            return false;
        }
        wakeUp.tryAcquire(nanos, NANOSECONDS);
        wakeUp.drainPermits();
        return true;
    }
}
