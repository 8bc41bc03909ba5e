// Why a request may be sent again. A task that refuses a request has not acted on it.
package mandoline;

import java.net.http.HttpHeaders;
import java.util.Optional;

/** {@code named} is the generation of the task's assignment, if the reason has one. */
record Retry(Reason reason, Generation named) {
    static final Retry UNAVAILABLE = new Retry(Reason.UNAVAILABLE, Generation.ZERO);
    static final Retry BROKE_OFF = new Retry(Reason.BROKE_OFF, Generation.ZERO);
    static final Retry LOST = new Retry(Reason.LOST, Generation.ZERO);

    enum Reason {
        NOT_OWNER,
        /** The task is releasing the key's slice. */
        IN_TRANSIT,
        /** The task is unreachable, or has no lease or assignment. */
        UNAVAILABLE,
        /** The connection broke after the task may have got the request. */
        BROKE_OFF,
        /** The task left the job before it answered. */
        LOST,
    }

    /** Returns true if the task may have worked on the request. */
    boolean mayHaveActed() {
        return reason == Reason.BROKE_OFF || reason == Reason.LOST;
    }

    /** Reads a refusal from a response. A 421 or 503 without Mandoline's headers is the application's own. */
    static Optional<Retry> read(int status, HttpHeaders headers) {
        if (status != 421 && status != 503) {
            return Optional.empty();
        }
        Optional<Generation> named = headers.firstValue(Refusal.GENERATION).flatMap(Retry::generation);
        if (status == 421) {
            return named.map(generation -> new Retry(Reason.NOT_OWNER, generation));
        }
        // The id of a hand-off is GENERATION/FIRST-KEY.
        return headers.firstValue(Refusal.TRANSIT)
                .flatMap(id -> generation(id.split("/", 2)[0]))
                .map(began -> new Retry(Reason.IN_TRANSIT, named.orElse(began)))
                .or(() -> named.map(generation -> UNAVAILABLE));
    }

    private static Optional<Generation> generation(String text) {
        try {
            return Optional.of(Generation.parse(text));
        } catch (IllegalArgumentException invalid) {
            return Optional.empty();
        }
    }
}
