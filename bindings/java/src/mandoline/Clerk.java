// The caller's view of a job: configuration, look-ups and state.
package mandoline;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/**
 * Follows the assignment of a job, and finds the task for a key. A process needs one clerk for each
 * job.
 *
 * <pre>{@code
 * try (Clerk clerk = Clerk.builder("kv").sources("127.0.0.1:7400").build()) {
 *     clerk.awaitReady(Duration.ofSeconds(10));
 *     Optional<Task> owner = clerk.route("user-17");
 * }
 * }</pre>
 *
 * <p>A look-up takes no lock. It allocates only for text that is not ASCII or has over 128 characters. While no source
 * answers, the clerk routes by its last assignment.
 */
public final class Clerk implements AutoCloseable {
    final Sources sources;
    final LatestAssignment latest = new LatestAssignment();
    final Watcher watcher;

    /**
     * Says whether a clerk gets updates.
     *
     * @param live true while the clerk has an assignment and its source is connected
     * @param lastError the last error of each source that has failed since the clerk was live
     */
    public record State(boolean live, Optional<String> lastError) {}

    private Clerk(Builder builder) {
        sources = new Sources(builder.job, builder.sources, builder.token, builder.tls);
        watcher = new Watcher(sources, latest, builder.silence);
        watcher.start();
    }

    /**
     * Starts the configuration of a clerk.
     *
     * @param job the name of the job
     * @return a builder
     */
    public static Builder builder(String job) {
        return new Builder(job);
    }

    /**
     * Waits for the first assignment.
     *
     * @param timeout how long to wait
     * @throws IOException if none came in time; the message says why, and the clerk keeps asking
     * @throws InterruptedException if the thread is interrupted
     */
    public void awaitReady(Duration timeout) throws IOException, InterruptedException {
        if (!latest.await(assignment -> assignment != Assignment.NONE, NANOSECONDS.convert(timeout))) {
            throw new IOException(describeNotReady());
        }
    }

    /**
     * Finds a task for a key. Among replicas it chooses at random.
     *
     * @param key the key, which counts as its UTF-8
     * @return the task; empty before the first assignment, or if no task has the key
     */
    public Optional<Task> route(String key) {
        return routeAt(SliceKey.of(key));
    }

    /**
     * Finds a task for a key of bytes.
     *
     * @param key the key
     * @return as for {@link #route(String)}
     */
    public Optional<Task> route(byte[] key) {
        return routeAt(SliceKey.of(key));
    }

    /**
     * Finds a task for a slice key, such as that of a grouped key.
     *
     * @param sliceKey a result of {@link SliceKey}
     * @return as for {@link #route(String)}
     */
    public Optional<Task> routeAt(long sliceKey) {
        return latest.get().route(sliceKey);
    }

    /**
     * Returns the generation of the assignment.
     *
     * @return the generation; empty before the first assignment
     */
    public Optional<Generation> generation() {
        Assignment assignment = latest.get();
        return assignment == Assignment.NONE ? Optional.empty() : Optional.of(assignment.generation);
    }

    /**
     * Returns whether the clerk gets updates, and why not.
     *
     * @return the current state
     */
    public State state() {
        return watcher.state();
    }

    /** Ends the watch, and fails calls that wait for an assignment. Look-ups still use the last one. */
    @Override
    public void close() {
        latest.close();
        watcher.stop();
    }

    String describeNotReady() {
        String why = state().lastError().orElse("no source has answered yet");
        return "no assignment of job " + sources.job + " is known: " + why;
    }

    /** The configuration of a clerk, for one thread. Invalid values throw {@link IllegalArgumentException}. */
    public static final class Builder {
        private final String job;
        private List<String> sources = List.of();
        private Supplier<String> token;
        private SSLContext tls;
        /** A source sends a comment at least every 4 s, so two are missing by then. */
        private Duration silence = Duration.ofSeconds(10);

        private Builder(String job) {
            if (!job.matches("[A-Za-z0-9][A-Za-z0-9._-]*")) {
                throw new IllegalArgumentException(
                        "\"" + job + "\" is no job name: use letters and digits, and after the first also - _ .");
            }
            this.job = job;
        }

        /**
         * Sets the assigners, distributors or proxies to ask. This is required.
         *
         * @param addresses each is {@code HOST:PORT}, or several of those with commas between
         * @return this builder
         */
        public Builder sources(String... addresses) {
            sources = Stream.of(addresses)
                    .flatMap(list -> Stream.of(list.split(",")))
                    .map(String::strip)
                    .distinct()
                    .toList();
            for (String source : sources) {
                if (!Sources.isAddress(source)) {
                    throw new IllegalArgumentException("\"" + source + "\" is no source: give HOST:PORT");
                }
            }
            return this;
        }

        /**
         * Sets a fixed token for the sources. Tasks never get it. For a token that changes, use
         * {@link #tokenFile}.
         *
         * @param token the token; white space around it is ignored, such as the last line feed of a file
         * @return this builder
         */
        public Builder token(String token) {
            // The JDK would put an invalid token into its exception, and so into logs.
            if (!token.strip().matches("[ -~]+")) {
                throw new IllegalArgumentException(
                        "the token is invalid: give one line of ASCII, or use tokenFile for a file");
            }
            this.token = token::strip;
            return this;
        }

        /**
         * Takes the token from a file, which must be valid at this call. Later changes count within
         * ten seconds. While the file is missing or invalid, the old token stays in use. Of this
         * call and {@link #token}, the last counts.
         *
         * @param file has one or two tokens, one a line; the clerk shows the first
         * @return this builder
         */
        public Builder tokenFile(Path file) {
            token = new TokenFile(file, System::nanoTime);
            return this;
        }

        /**
         * Turns on TLS for the sources.
         *
         * @param context trusts the cluster's certificate authority, and may hold a client certificate
         * @return this builder
         */
        public Builder tls(SSLContext context) {
            tls = Objects.requireNonNull(context);
            return this;
        }

        Builder silence(Duration timeout) {
            silence = timeout;
            return this;
        }

        /**
         * Starts the clerk on a daemon thread, and returns without waiting for a source.
         *
         * @return the clerk
         */
        public Clerk build() {
            if (sources.isEmpty()) {
                throw new IllegalArgumentException("a clerk needs a source: call sources(\"HOST:PORT\")");
            }
            return new Clerk(this);
        }
    }
}
