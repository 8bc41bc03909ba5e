// The sample of a server's load, and its reports.
package mandoline;

import static mandoline.Checks.NEVER;
import static mandoline.Checks.background;
import static mandoline.Checks.check;
import static mandoline.Checks.contains;
import static mandoline.Checks.equal;

import java.util.List;
import java.util.Map;
import mandoline.ScriptedServer.Call;

final class LoadTest {
    static void aSampleKeepsTheTotalAndTheShareOfAHotKey() {
        var sample = new LoadSample();
        // The hot key comes last, so a sample of only the first requests would miss it.
        for (long i = 0; i < 1_000_000; i++) {
            sample.add(i < 750_000 ? i : -1);
        }
        Map<Long, Double> loads = sample.drain();
        check(loads.size() <= LoadSample.SIZE, loads.size() + " entries");
        equal(1_000_000L, Math.round(loads.values().stream().mapToDouble(Double::doubleValue).sum()));
        check(Math.abs(loads.get(-1L) - 250_000) < 50_000, "hot key: " + loads.get(-1L)); // seven standard deviations
        equal(Map.of(), sample.drain());
    }

    static void aReportGoesToTheNextSourceIfOneFails() throws Exception {
        try (var a = new ScriptedServer(); var b = a.sibling()) {
            var sample = new LoadSample();
            var sources = new Sources("kv", List.of(a.address(), b.address()), () -> "secret", null);
            var reporter = new LoadReporter(sources, sample, NEVER);
            sample.add(SliceKey.of("abc"));
            sample.add(SliceKey.of("abc"));
            var reports = background(() -> {
                for (int i = 0; i < 3; i++) {
                    reporter.report();
                }
                return null;
            });
            Call failed = a.next();
            failed.respond(503, "");
            Call taken = a.next();
            check(!taken.server().equals(failed.server()), "the reporter asked the same source");
            equal("POST /api/v1/jobs/kv/load", taken.line());
            contains("Bearer secret", taken.head());
            contains("\"slice_keys\":{\"78af5f94892f3950\":2.0}", taken.body());
            taken.respond(202, "");

            Call idle = a.next();
            equal(taken.server(), idle.server());
            contains("\"slice_keys\":{}", idle.body());
            equal(Json.parse(taken.body()).field("caller").text(), Json.parse(idle.body()).field("caller").text());
            idle.respond(202, "");
            reports.get(); // the third report sends nothing
        }
    }
}
