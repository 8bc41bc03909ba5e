// Sends a server's load to a source, by the load call of docs/client-protocols.md. Only one thread may
// use it.
package mandoline;

import static java.lang.System.Logger.Level.WARNING;

import java.io.IOException;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.Collectors;

final class LoadReporter {
    private final Sources sources;
    private final LoadSample sample;
    private final Duration timeout;
    private final String caller = "java-" + UUID.randomUUID();
    private long since = System.nanoTime();
    private boolean wasIdle = true;
    private boolean hasWarned;
    private int turn;

    LoadReporter(Sources sources, LoadSample sample, Duration timeout) {
        this.sources = sources;
        this.sample = sample;
        this.timeout = timeout;
    }

    /** Reports the load since the last call. If no source takes the report, it is dropped. */
    void report() throws InterruptedException {
        long now = System.nanoTime();
        double seconds = Math.min(Math.max((now - since) / 1e9, 0.01), 3600); // the range that the call accepts
        since = now;
        Map<Long, Double> loads = sample.drain();
        // One empty report says that the load has ended. More of them say nothing.
        if (!loads.isEmpty() || !wasIdle) {
            deliver(encode(seconds, loads));
        }
        wasIdle = loads.isEmpty();
    }

    private String encode(double seconds, Map<Long, Double> loads) {
        String entries = loads.entrySet().stream()
                .map(load -> "\"" + SliceKey.toHex(load.getKey()) + "\":" + load.getValue())
                .collect(Collectors.joining(","));
        return "{\"caller\":\"" + caller + "\",\"seconds\":" + seconds + ",\"slice_keys\":{" + entries + "}}";
    }

    private void deliver(String report) throws InterruptedException {
        var errors = new StringBuilder();
        for (int i = 0; i < sources.addresses.size(); i++) {
            String source = sources.addresses.get(turn);
            try {
                post(source, report);
                hasWarned = false;
                return;
            } catch (IOException failure) {
                errors.append("; ").append(source).append(": ").append(failure.getMessage());
                turn = (turn + 1) % sources.addresses.size();
            }
        }
        if (!hasWarned) {
            hasWarned = true;
            System.getLogger("mandoline")
                    .log(WARNING, "The balancer of job " + sources.job + " does not get this server's load" + errors);
        }
    }

    private void post(String source, String report) throws IOException, InterruptedException {
        sources.checkPlainText(source);
        var request = sources.request(source, "load")
                .header("content-type", "application/json")
                .POST(BodyPublishers.ofString(report))
                .build();
        // The request's own timeout would not cover the body of the response.
        var exchange = sources.http.sendAsync(request, BodyHandlers.ofString());
        try {
            var response = exchange.get(timeout.toMillis(), TimeUnit.MILLISECONDS);
            if (response.statusCode() / 100 != 2) {
                throw new IOException(Sources.describe(response.statusCode(), response.body()));
            }
        } catch (ExecutionException failed) {
            throw new IOException(Sources.describe(failed.getCause()), failed.getCause());
        } catch (TimeoutException silent) {
            throw new IOException("no response", silent);
        } finally {
            exchange.cancel(true);
        }
    }
}
