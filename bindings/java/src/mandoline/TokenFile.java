// The token in a file that may change. docs/security.md, "A new token", has the rules.
package mandoline;

import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.function.LongSupplier;
import java.util.function.Supplier;

final class TokenFile implements Supplier<String> {
    /** A change has to count within ten seconds. */
    static final long READ_EVERY = SECONDS.toNanos(5);
    /** The limits of the program {@code mandoline}, which reads the same files. */
    private static final int TOKEN_MIN_CHARS = 16;
    private static final int TOKEN_MAX_CHARS = 1024;
    private static final int TOKENS_MAX = 2;
    private static final int FILE_MAX_BYTES = 64 << 10;

    private final Path path;
    private final LongSupplier clock;
    private String token;
    private long readAt;
    /** The content at the latest read, even if it was invalid. */
    private String content;

    /** Throws {@link IllegalArgumentException} if the file is missing or invalid. The clock counts nanoseconds. */
    TokenFile(Path path, LongSupplier clock) {
        this.path = path;
        this.clock = clock;
        readAt = clock.getAsLong();
        try {
            content = read();
        } catch (IOException failure) {
            throw new IllegalArgumentException("cannot read the token file " + path + ": " + failure, failure);
        }
        token = firstToken();
    }

    @Override
    public synchronized String get() {
        long now = clock.getAsLong();
        // A pipe gives its content once, and a second read would wait.
        if (now - readAt >= READ_EVERY && Files.isRegularFile(path)) {
            readAt = now;
            readAgain();
        }
        return token;
    }

    private void readAgain() {
        try {
            String latest = read();
            if (!latest.equals(content)) {
                content = latest;
                token = firstToken();
            }
        } catch (IOException unreadable) {
            // The file may be missing for a moment, so the old token stays in use.
        } catch (IllegalArgumentException invalid) {
            System.getLogger("mandoline").log(WARNING, "The old token stays in use, because " + invalid.getMessage());
        }
    }

    /** Drops the byte order mark of UTF-8. Of a wrong file it reads only the beginning. */
    private String read() throws IOException {
        try (var file = Files.newInputStream(path)) {
            byte[] bytes = file.readNBytes(FILE_MAX_BYTES + 1);
            if (bytes.length > FILE_MAX_BYTES) {
                throw new IOException("it has more than " + FILE_MAX_BYTES + " bytes, so it is no file with a token");
            }
            return new String(bytes, UTF_8).replaceFirst("^\uFEFF", "");
        }
    }

    /** Checks all lines. Its exceptions never contain a token. */
    private String firstToken() {
        if (content.contains("\0") || content.contains("\uFFFD")) {
            throw invalid("it is not text in UTF-8: save it as UTF-8, not as UTF-16");
        }
        List<String> tokens = content.lines().map(String::strip).filter(it -> !it.isEmpty()).toList();
        if (tokens.isEmpty() || tokens.size() > TOKENS_MAX) {
            throw invalid("there are " + tokens.size() + " tokens: write one or two, one a line");
        }
        for (String line : tokens) {
            if (line.length() > TOKEN_MAX_CHARS || !line.matches("[!-~]+")) {
                throw invalid("a token has more than " + TOKEN_MAX_CHARS
                        + " characters, or characters other than visible ASCII");
            }
            if (line.length() < TOKEN_MIN_CHARS) {
                throw invalid("a token has only " + line.length() + " characters: use at least " + TOKEN_MIN_CHARS);
            }
        }
        return tokens.get(0);
    }

    private IllegalArgumentException invalid(String reason) {
        return new IllegalArgumentException("the token file " + path + " is invalid: " + reason);
    }
}
