// The watch against scripted sources: reconnects, errors and closing.
package mandoline;

import static mandoline.Checks.NEVER;
import static mandoline.Checks.background;
import static mandoline.Checks.check;
import static mandoline.Checks.contains;
import static mandoline.Checks.equal;
import static mandoline.Checks.fails;
import static mandoline.Events.delta;
import static mandoline.Events.sole;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import mandoline.ScriptedServer.Call;

final class ClerkTest {
    private static final String WATCH = "GET /api/v1/jobs/kv/watch";

    static void resumesWithTheKnownGenerationAndNeverGoesBack() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().token("secret\n").build()) {
            Call first = source.next();
            equal(WATCH, first.line());
            contains("Bearer secret\n", first.head());
            first.beginStream().event("full", sole("1.5", 1, "a:1")).event("novel", "?")
                    .event("delta", delta("1.3", "1.4", "", "1")).event("delta", delta("1.5", "1.6", "", ""))
                    .event("gone", "{}");
            Call second = source.next();
            equal(WATCH + "?known=1.6", second.line());
            second.beginStream().event("full", sole("1.2", 2, "b:1"));
            source.next();
            equal("a:1", clerk.route("key").orElseThrow().address());
            check(!clerk.state().live(), "no source is connected");
            contains("lags behind", clerk.state().lastError().orElseThrow());
        }
    }

    static void asksForEverythingAfterAnEventThatDoesNotFit() throws Exception {
        for (String delta : List.of(delta("1.2", "1.3", "", ""), delta("1.1", "1.2", "", "1"), "{")) {
            try (var source = new ScriptedServer(); var clerk = source.clerk().build()) {
                source.next().beginStream().event("full", sole("1.1", 1, "a:1")).event("delta", delta);
                equal(WATCH, source.next().line());
                equal(Optional.of(new Generation(1, 1)), clerk.generation());
            }
        }
    }

    static void leavesASilentSource() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().silence(Duration.ofMillis(200)).build()) {
            // On a stalled machine the clerk may give up before the stream begins. Then it calls
            // again.
            while (!clerk.state().lastError().orElse("").contains("fell silent")) {
                Call call = source.next();
                background(call::beginStream);
            }
        }
    }

    static void leavesASilentSourceAfterTheTimeThatItNames() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build()) {
            source.next().write("HTTP/1.1 200 OK\r\nmandoline-silence-timeout-ms: 1\r\n\r\n");
            source.next();
            equal(true, clerk.state().lastError().orElse("").contains("fell silent"));
        }
    }

    static void leavesASourceThatLagsBehindATask() throws Exception {
        try (var a = new ScriptedServer(); var b = a.sibling();
                var clerk = a.clerk().sources(a.address() + "," + b.address()).build()) {
            Call first = a.next().beginStream().event("full", sole("1.1", 1, "a:1"));
            clerk.awaitReady(NEVER);
            clerk.watcher.catchUp(new Generation(1, 2));
            Call second = a.next();
            check(!second.server().equals(first.server()), "the clerk asked the same source");
            equal(WATCH + "?known=1.1", second.line());
            first.awaitHangUp();
        }
    }

    static void aGenerationThatNoSourceHasCostsOneRound() {
        long second = 1_000_000_000;
        var known = new Generation(1, 1);
        var lag = new LagDetector(2, 0);
        check(!lag.want(known, known, 0), "a known generation is no news");
        lag.want(new Generation(9, 9), known, 0);
        equal(second / 2, lag.remaining(known, 0));
        lag.left(second);
        equal(second, lag.remaining(known, second));
        lag.left(2 * second);
        equal(Long.MAX_VALUE, lag.remaining(known, 2 * second));
        lag.want(new Generation(9, 9), known, 3 * second);
        equal(29 * second, lag.remaining(known, 3 * second));
    }

    static void saysWhyItIsNotReady() throws Exception {
        try (var source = new ScriptedServer(); var clerk = source.clerk().build()) {
            source.next().respond(401, "{\"error\":\"wrong\"}");
            Call second = source.next();
            fails(IOException.class, "token (status 401: wrong)", () -> clerk.awaitReady(Duration.ZERO));
            second.respond(404, "<html>");
            source.next();
            fails(IOException.class, "no such job", () -> clerk.awaitReady(Duration.ZERO));
            equal(Optional.empty(), clerk.route("key"));
        }
        try (var source = new ScriptedServer(); var dead = ScriptedServer.refusing();
                var clerk = source.clerk().sources(source.address(), "127.0.0.1:" + dead.getLocalPort()).build()) {
            source.next().respond(503, "");
            source.next();
            fails(IOException.class, dead.getLocalPort() + ": unreachable", () -> clerk.awaitReady(Duration.ZERO));
        }
    }

    static void closingEndsTheStreamAndAllWaits() throws Exception {
        try (var source = new ScriptedServer()) {
            Clerk clerk = source.clerk().build();
            Call watch = source.next().beginStream().event("full", sole("1.1", 1, "a:1"));
            clerk.awaitReady(NEVER);
            var waiting = background(() -> clerk.latest.await(assignment -> false, NEVER.toNanos()));
            clerk.close();
            clerk.close();
            fails(IOException.class, "closed", waiting::get);
            watch.awaitHangUp();
            equal("a:1", clerk.route("key").orElseThrow().address());
        }
    }

    static void invalidSettingsAreRejected() {
        var invalid = IllegalArgumentException.class;
        fails(invalid, "no job name", () -> Clerk.builder("a/b"));
        fails(invalid, "needs a source", () -> Clerk.builder("kv").build());
        fails(invalid, "one line of ASCII", () -> Clerk.builder("kv").token("a\nb"));
        for (String source : List.of("", "host", "http://host:1", "host:1/path", "host:99999")) {
            fails(invalid, "give HOST:PORT", () -> Clerk.builder("kv").sources(source));
        }
        equal(true, Sources.isAddress("[::1]:7400"));
    }
}
