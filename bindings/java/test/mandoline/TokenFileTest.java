// Token files: their changes, and those that cannot work.
package mandoline;

import static mandoline.Checks.contains;
import static mandoline.Checks.equal;
import static mandoline.Checks.fails;

import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicLong;

final class TokenFileTest {
    private static final String OLD = "0123456789abcdef";
    private static final String NEW = "fedcba9876543210";

    static void theTokenChangesWithItsFile() throws Exception {
        Path path = Files.writeString(temporaryFile(), OLD);
        var clock = new AtomicLong();
        var sources = new Sources("kv", List.of("a:1"), new TokenFile(path, clock::get), null);
        // The content, or null for no file, and the token that is shown.
        for (String[] step : new String[][] {
            {OLD + "\n" + NEW + "\n", OLD},
            {"\uFEFF\r\n " + NEW + " \r\n\r\n" + OLD + "\r\n", NEW},
            {null, NEW},
            {"0123", NEW},
            {"", NEW},
            {OLD + "\r" + NEW + "\r", OLD},
        }) {
            if (step[0] == null) {
                Files.delete(path);
            } else {
                Files.writeString(path, step[0]);
            }
            clock.addAndGet(TokenFile.READ_EVERY);
            var headers = sources.request("a:1", "watch").build().headers();
            equal(Optional.of("Bearer " + step[1]), headers.firstValue("authorization"));
        }
    }

    static void aTokenInUtf16IsRefusedWithTheCause() throws Exception {
        for (var charset : List.of(StandardCharsets.UTF_16LE, StandardCharsets.UTF_16BE)) {
            Path path = Files.writeString(temporaryFile(), "\uFEFF" + OLD + "\r\n", charset);
            fails(IllegalArgumentException.class, "save it as UTF-8", () -> new TokenFile(path, () -> 0));
        }
    }

    static void theWatchShowsTheFirstTokenOfTheFile() throws Exception {
        Path path = Files.writeString(temporaryFile(), NEW + "\n" + OLD + "\n");
        try (var source = new ScriptedServer(); var clerk = source.clerk().tokenFile(path).build()) {
            contains("Bearer " + NEW + "\n", source.next().head());
            equal(Optional.empty(), clerk.generation());
        }
    }

    static void anotherHostGetsTheTokenWithoutTlsOnlyIfItSpeaksPlainText() throws Exception {
        try (var source = new ScriptedServer()) {
            // This address leads to loopback, but a clerk takes it for another host.
            String elsewhere = source.address().replace("127.0.0.1", "0.0.0.0");
            try (var clerk = source.clerk().sources(elsewhere).token(OLD).build()) {
                var call = source.next();
                for (int status : new int[] {400, 200}) {
                    equal("HEAD /livez", call.line());
                    equal(false, call.head().contains(OLD));
                    call.respond(status, "");
                    call = source.next();
                }
                // On a busy machine, a probe may have timed out and come again.
                while (call.line().equals("HEAD /livez")) {
                    call.respond(200, "");
                    call = source.next();
                }
                contains("Bearer " + OLD + "\n", call.head());
                equal(Optional.empty(), clerk.generation());
            }
        }
    }

    static void aFileThatCannotWorkIsRefusedAtTheStart() throws Exception {
        Path path = temporaryFile();
        for (var invalid : Map.of(
                "\n", "0 tokens",
                (OLD + "\n").repeat(3), "3 tokens",
                OLD + "\nshort", "only 5 characters",
                OLD + " é", "visible ASCII",
                OLD.repeat(65), "more than 1024 characters",
                OLD.repeat(5000), "more than 65536 bytes").entrySet()) {
            Files.writeString(path, invalid.getKey());
            fails(IllegalArgumentException.class, invalid.getValue(), () -> Clerk.builder("kv").tokenFile(path));
        }
        Files.delete(path);
        fails(IllegalArgumentException.class, "cannot read the token file", () -> Clerk.builder("kv").tokenFile(path));
    }

    private static Path temporaryFile() throws Exception {
        Path path = Files.createTempFile("mandoline", ".token");
        path.toFile().deleteOnExit();
        return path;
    }
}
