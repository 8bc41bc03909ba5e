// The server's view of a job: which requests to accept, for any HTTP framework.
package mandoline;

import static java.lang.System.Logger.Level.ERROR;
import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Function;

/**
 * Tells a server which keys it owns, and reports its load every second. {@code mandoline agent} registers the server.
 *
 * <p>While a key moves, two servers may both own it for a moment. So exclusive jobs are refused: there this server owns
 * nothing.
 *
 * <p>A refusal promises that the server did nothing. So a handler must never copy {@link #REFUSAL_HEADERS} from another
 * job's response to its own: the caller would send the request again.
 */
public final class Ownership implements AutoCloseable {
    /** The request header by which a proxy marks a request that it spilled to a task other than the owner. */
    public static final String SPILL_HEADER = "mandoline-spill";
    /** The response headers that mark a refusal. A handler must remove them from a response that it passes on. */
    public static final List<String> REFUSAL_HEADERS = List.of(Refusal.GENERATION, Refusal.OWNER, Refusal.TRANSIT);

    /** The limit of the proxy and of the Rust library. */
    private static final int KEY_MAX_BYTES = 8192;
    /** An agent registers a healthy server within a few seconds. */
    private static final int ABSENT_SECONDS_MAX = 10;
    /** A report holds for three seconds, so the next source still has time. */
    private static final Duration REPORT_TIMEOUT = Duration.ofSeconds(2);

    final LoadSample load = new LoadSample();
    final Thread thread;
    private final Clerk clerk;
    private final String kind;
    private final Function<Task, String> idOf;
    private final String id;

    private Ownership(Clerk clerk, String kind, Function<Task, String> idOf, String id) {
        this.clerk = clerk;
        this.kind = kind;
        this.idOf = idOf;
        this.id = Objects.requireNonNull(id);
        thread = new Thread(this::run, "mandoline-load-" + clerk.sources.job);
        thread.setDaemon(true);
        thread.start();
    }

    /**
     * Follows the task with an address.
     *
     * @param clerk the clerk of the job
     * @param address {@code HOST:PORT}, spelled as in the agent's {@code --advertise}, or else in its {@code --for}
     * @return the ownership of that task
     */
    public static Ownership byAddress(Clerk clerk, String address) {
        if (!address.matches("[^/\\s]+:[0-9]+")) {
            throw new IllegalArgumentException("\"" + address + "\" is no address: give HOST:PORT");
        }
        return new Ownership(clerk, "address", Task::address, address);
    }

    /**
     * Follows the task with a name.
     *
     * @param clerk the clerk of the job
     * @param name the agent's {@code --name}, or the name of the pod
     * @return the ownership of that task
     */
    public static Ownership byName(Clerk clerk, String name) {
        return new Ownership(clerk, "name", Task::name, name);
    }

    /**
     * Waits for the first assignment, and checks the job. The task need not be registered yet.
     *
     * @param timeout how long to wait
     * @throws IOException if no assignment came in time; the message says why
     * @throws IllegalStateException if the job is exclusive
     * @throws InterruptedException if the thread is interrupted
     */
    public void awaitReady(Duration timeout) throws IOException, InterruptedException {
        clerk.awaitReady(timeout);
        if (clerk.latest.get().isExclusive) {
            throw new IllegalStateException(describeExclusive());
        }
    }

    /**
     * Checks a key, without counting load.
     *
     * @param key the key, which counts as its UTF-8
     * @return true if this task has the key
     */
    public boolean owns(String key) {
        return ownsAt(SliceKey.of(key));
    }

    /**
     * Checks a slice key, without counting load.
     *
     * @param sliceKey a result of {@link SliceKey}
     * @return true if this task has the key
     */
    public boolean ownsAt(long sliceKey) {
        Assignment assignment = clerk.latest.get();
        return !assignment.isExclusive && isAmong(assignment.replicas(sliceKey));
    }

    /**
     * Decides about a request, and counts an accepted one as load.
     *
     * @param key the request's key, which counts as its UTF-8; null if it has none
     * @param isSpilled whether the request has the header {@link #SPILL_HEADER}
     * @return the response to send in place of the handler's; empty if the request is accepted
     */
    public Optional<Refusal> check(String key, boolean isSpilled) {
        return check(key == null ? null : key.getBytes(UTF_8), isSpilled);
    }

    /**
     * Returns the bytes of a header. Servers read a header as Latin-1, so its text would hash to another slice.
     *
     * @param value the header's value, as the server gives it; null if the request has none
     * @return the key for {@link #check(byte[], boolean)}, or null
     */
    public static byte[] keyOfHeader(String value) {
        return value == null ? null : value.getBytes(ISO_8859_1);
    }

    /**
     * Decides about a request with a key of bytes.
     *
     * @param key the request's key; null if it has none
     * @param isSpilled whether the request has the header {@link #SPILL_HEADER}
     * @return as for {@link #check(String, boolean)}
     */
    public Optional<Refusal> check(byte[] key, boolean isSpilled) {
        if (key == null || key.length == 0) {
            return Optional.of(Refusal.of(400, key == null ? "the request has no key" : "the key is empty"));
        }
        if (key.length > KEY_MAX_BYTES) {
            String text = "the key is " + key.length + " bytes long: at most " + KEY_MAX_BYTES + " are allowed";
            return Optional.of(Refusal.of(431, text));
        }
        return checkAt(SliceKey.of(key), isSpilled);
    }

    /**
     * Decides about a request by its slice key, such as that of a grouped key.
     *
     * @param sliceKey a result of {@link SliceKey}
     * @param isSpilled whether the request has the header {@link #SPILL_HEADER}
     * @return as for {@link #check(String, boolean)}
     */
    public Optional<Refusal> checkAt(long sliceKey, boolean isSpilled) {
        Assignment assignment = clerk.latest.get();
        if (assignment.isExclusive) {
            return Optional.of(Refusal.of(500, describeExclusive()));
        }
        if (assignment == Assignment.NONE) {
            return Optional.of(Refusal.of(503, "this task has no assignment yet: retry in a moment")
                    .with(Refusal.GENERATION, assignment.generation.toString())
                    .with("retry-after", "1"));
        }
        List<Task> owners = assignment.replicas(sliceKey);
        if (isAmong(owners) || (isSpilled && assignment.spills && isAmong(assignment.tasks()))) {
            load.add(sliceKey);
            return Optional.empty();
        }
        String text = "this task does not own the key";
        Refusal refusal = Refusal.of(421, text);
        if (!owners.isEmpty()) {
            String owner = owners.get(0).address();
            refusal = Refusal.of(421, text + "; as far as it knows, " + owner + " does").with(Refusal.OWNER, owner);
        }
        return Optional.of(refusal.with(Refusal.GENERATION, assignment.generation.toString()));
    }

    /** Stops the load reports. The clerk stays open. */
    @Override
    public void close() {
        thread.interrupt();
    }

    private boolean isAmong(Iterable<Task> tasks) {
        for (Task task : tasks) {
            if (id.equals(idOf.apply(task))) {
                return true;
            }
        }
        return false;
    }

    /** Reports load, and logs each mistake in the setup once. */
    private void run() {
        var reporter = new LoadReporter(clerk.sources, load, REPORT_TIMEOUT);
        boolean wasExclusive = false;
        boolean wasRegistered = false;
        long absentSeconds = 0;
        try {
            while (!clerk.latest.isClosed()) {
                Thread.sleep(1000);
                Assignment assignment = clerk.latest.get();
                if (assignment.isExclusive && !wasExclusive) {
                    System.getLogger("mandoline").log(ERROR, "Refusing all requests: " + describeExclusive());
                }
                wasExclusive = assignment.isExclusive;
                wasRegistered = wasRegistered || isAmong(assignment.tasks());
                if (!wasRegistered && assignment != Assignment.NONE && ++absentSeconds == ABSENT_SECONDS_MAX) {
                    System.getLogger("mandoline").log(WARNING, describeAbsence(assignment));
                }
                reporter.report();
            }
        } catch (InterruptedException closed) {
            // Closing ends the reports.
        }
    }

    private String describeAbsence(Assignment assignment) {
        List<String> examples = assignment.tasks().stream().map(idOf).sorted().limit(5).toList();
        return "No task of job " + clerk.sources.job + " has the " + kind + " " + id + ", so this server refuses every"
                + " key. Start `mandoline agent` for it, and use the " + kind + " that the agent registers."
                + (examples.isEmpty() ? "" : " Other tasks have " + String.join(", ", examples));
    }

    private String describeExclusive() {
        return "job " + clerk.sources.job + " is exclusive, and the Java library holds no leases: write the server"
                + " with the Rust or Python library, or use `consistency: affinity`";
    }
}
