// JSON, server-sent events and generations.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;
import static mandoline.Checks.check;
import static mandoline.Checks.equal;
import static mandoline.Checks.fails;

import java.io.IOException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import mandoline.EventParser.Event;

final class ParserTest {
    static void jsonKeepsEscapesAndLargeNumbers() {
        Json json = Json.parse("""
                { "text": "a\\"\\\\\\n\\u00e9\\ud83d\\ude00", "session": 18446744073709551615,
                  "other": [1.5e-7, -0, true, false, null, {}, []] }""");
        equal("a\"\\\né😀", json.field("text").text());
        equal(-1L, json.field("session").unsigned());
        equal(7, json.field("other").items().size());
        check(json.field("absent").isNull(), "a missing field is null");
    }

    static void invalidJsonIsRejected() {
        for (String text : List.of("", "{", "[1,]", "{\"a\" 1}", "\"a", "\"\\x\"", "\"\\u12\"", "1 2", "nul", "-")) {
            fails(IllegalArgumentException.class, "invalid JSON", () -> Json.parse(text));
        }
        fails(IllegalArgumentException.class, "levels", () -> Json.parse("[".repeat(100_000)));
        fails(IllegalArgumentException.class, "not a string", () -> Json.parse("1").text());
    }

    static void eventsSurviveEverySplit() throws IOException {
        byte[] stream = "retry: 1\n\n:\n\nevent: full\r\nid: 1\r\ndata: é\r\ndata:b\r\n\r\ndata: c\n\ndata: half\n"
                .getBytes(UTF_8);
        for (int split = 0; split <= stream.length; split++) {
            var parser = new EventParser(100);
            var events = new ArrayList<>(parser.feed(Arrays.copyOf(stream, split)));
            events.addAll(parser.feed(Arrays.copyOfRange(stream, split, stream.length)));
            equal(List.of(new Event("full", "é\nb"), new Event("", "c")), events);
        }
    }

    static void onlyTheSizeOfAnEventIsLimited() throws IOException {
        String data = "x".repeat(200_000);
        byte[] line = ("data: " + data + "\n").getBytes(UTF_8);
        var parser = new EventParser(300_000);
        parser.feed(line);
        equal(List.of(new Event("", data)), parser.feed(new byte[] {'\n'}));
        parser.feed(line);
        fails(IOException.class, "more than 300000 bytes", () -> parser.feed(line));
    }

    static void generationsAreUnsigned() {
        var ascending = List.of("1.9", "1.10", "1.18446744073709551615", "2.0", "9223372036854775808.1");
        for (int i = 1; i < ascending.size(); i++) {
            Generation generation = Generation.parse(ascending.get(i));
            equal(ascending.get(i), generation.toString());
            check(generation.isAfter(Generation.parse(ascending.get(i - 1))), generation + " is out of order");
        }
        for (String text : List.of("", "1", "1.", "1.2.3", "-1.2", "1.18446744073709551616")) {
            fails(IllegalArgumentException.class, "", () -> Generation.parse(text));
        }
    }
}
