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
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * Tells a server which keys it owns, and reports its load every second. {@code mandoline agent}
 * registers the server.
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
    private final List<Consumer<RemovedKeys>> callbacks = new CopyOnWriteArrayList<>();
    private volatile Holdings holdings = Holdings.NONE;

    /** The decision about a request. {@code since} is empty if the request is refused or spilled. */
    record Admission(Optional<Refusal> refusal, Optional<Generation> since) {
        static Admission refused(Refusal refusal) {
            return new Admission(Optional.of(refusal), Optional.empty());
        }
    }

    private Ownership(Clerk clerk, String kind, Function<Task, String> idOf, String id) {
        this.clerk = clerk;
        this.kind = kind;
        this.idOf = idOf;
        this.id = Objects.requireNonNull(id);
        clerk.latest.attach(this);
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
        return sinceAt(sliceKey).isPresent();
    }

    /**
     * Returns the generation since which this task has had a key. It grows whenever the key has
     * left in between, as {@link #onRemoved} describes. So state that was made under another value
     * is stale. Behind the filter, use {@link OwnershipFilter#since}.
     *
     * @param key the key, which counts as its UTF-8
     * @return the generation; empty if this task does not have the key
     */
    public Optional<Generation> since(String key) {
        return sinceAt(SliceKey.of(key));
    }

    /**
     * Returns the generation since which this task has had a slice key.
     *
     * @param sliceKey a result of {@link SliceKey}
     * @return as for {@link #since}
     */
    public Optional<Generation> sinceAt(long sliceKey) {
        return holdings.since(sliceKey);
    }

    /**
     * Adds a callback for the keys that leave this task. Add it before the server accepts requests.
     * Keys also count as removed if they may have left and come back unseen: while the watch was
     * broken, when the agent registers anew, or when the cluster is restored. A split or merge of
     * slices removes no key.
     *
     * <p>The task refuses the removed keys from before the call until the callback returns, even if they are back.
     * Requests that it accepted earlier may still run.
     *
     * <p>Callbacks run one at a time, on the thread of the clerk's watch. The clerk gets no updates meanwhile, so
     * return soon. An exception is logged, and the watch goes on.
     *
     * @param callback drops the state of the removed keys
     */
    public void onRemoved(Consumer<RemovedKeys> callback) {
        callbacks.add(Objects.requireNonNull(callback));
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
     * Returns the bytes of a header. Servers read a header as Latin-1, so its text would hash to
     * another slice.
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
        return admit(key, isSpilled).refusal;
    }

    /**
     * Decides about a request by its slice key, such as that of a grouped key.
     *
     * @param sliceKey a result of {@link SliceKey}
     * @param isSpilled whether the request has the header {@link #SPILL_HEADER}
     * @return as for {@link #check(String, boolean)}
     */
    public Optional<Refusal> checkAt(long sliceKey, boolean isSpilled) {
        return admitAt(sliceKey, isSpilled).refusal;
    }

    /** Stops the load reports. The clerk stays open. Look-ups and callbacks follow the clerk until it closes. */
    @Override
    public void close() {
        thread.interrupt();
    }

    Admission admit(byte[] key, boolean isSpilled) {
        if (key == null || key.length == 0) {
            return Admission.refused(Refusal.of(400, key == null ? "the request has no key" : "the key is empty"));
        }
        if (key.length > KEY_MAX_BYTES) {
            String text = "the key is " + key.length + " bytes long: at most " + KEY_MAX_BYTES + " are allowed";
            return Admission.refused(Refusal.of(431, text));
        }
        return admitAt(SliceKey.of(key), isSpilled);
    }

    /** Takes the next assignment. The task refuses the removed keys until {@link #announceRemoved} returns. */
    void advance(Assignment newer) {
        holdings = holdings.next(newer, this::isSelf);
    }

    /** Runs the callbacks, and then admits the keys that are back. */
    void announceRemoved() {
        if (!holdings.isRemoving) {
            return;
        }
        for (Consumer<RemovedKeys> callback : callbacks) {
            try {
                callback.accept(new RemovedKeys(holdings));
            } catch (Throwable failure) {
                System.getLogger("mandoline")
                        .log(ERROR, "An onRemoved callback failed, so this server may keep stale state", failure);
            }
        }
        holdings = holdings.finishRemoving();
    }

    private Admission admitAt(long sliceKey, boolean isSpilled) {
        Holdings current = holdings;
        Assignment assignment = current.assignment;
        if (assignment.isExclusive) {
            return Admission.refused(Refusal.of(500, describeExclusive()));
        }
        if (assignment == Assignment.NONE) {
            return askForRetry(assignment, "this task has no assignment yet");
        }
        Optional<Generation> since = current.since(sliceKey);
        List<Task> owners = assignment.replicas(sliceKey);
        if (since.isEmpty() && isAmong(owners)) {
            return askForRetry(assignment, "this task is dropping its old state of the key");
        }
        if (since.isPresent() || (isSpilled && assignment.spills && isAmong(assignment.tasks()))) {
            load.add(sliceKey);
            return new Admission(Optional.empty(), since);
        }
        String text = "this task does not own the key";
        Refusal refusal = Refusal.of(421, text);
        if (!owners.isEmpty()) {
            String owner = owners.get(0).address();
            refusal = Refusal.of(421, text + "; as far as it knows, " + owner + " does").with(Refusal.OWNER, owner);
        }
        return Admission.refused(refusal.with(Refusal.GENERATION, assignment.generation.toString()));
    }

    private static Admission askForRetry(Assignment assignment, String cause) {
        return Admission.refused(Refusal.of(503, cause + ": retry in a moment")
                .with(Refusal.GENERATION, assignment.generation.toString())
                .with("retry-after", "1"));
    }

    private boolean isSelf(Task task) {
        return id.equals(idOf.apply(task));
    }

    private boolean isAmong(Iterable<Task> tasks) {
        for (Task task : tasks) {
            if (isSelf(task)) {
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
