// Keys land where they do in every other language.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;
import static mandoline.Checks.check;
import static mandoline.Checks.equal;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.List;

final class SliceKeyTest {
    static void matchesTheVectors() throws Exception {
        equal("78af5f94892f3950", SliceKey.toHex(SliceKey.of("abc")));
        equal("74338c897d94013a", SliceKey.toHex(SliceKey.grouped("tenant-7", "user-17")));
        Path file = Path.of("../../docs/key-vectors.json");
        if (!Files.exists(file)) {
            System.out.println("skipped the other vectors: " + file + " is absent");
            return;
        }
        Json vectors = Json.parse(Files.readString(file));
        check(!vectors.field("keys").items().isEmpty(), "the file has no keys");
        for (Json vector : vectors.field("keys").items()) {
            equal(vector.field("slice_key").text(), SliceKey.toHex(SliceKey.of(bytes(vector, "key"))));
        }
        for (Json vector : vectors.field("grouped").items()) {
            long key = SliceKey.grouped(bytes(vector, "group"), bytes(vector, "member"));
            equal(vector.field("slice_key").text(), SliceKey.toHex(key));
        }
    }

    static void textCountsAsItsUtf8() {
        for (String insert : List.of("", "é", "π", "😀")) {
            for (int length = 140; length >= 0; length--) {
                String ascii = "The quick brown fox".repeat(8).substring(0, length);
                for (int at = 0; at <= length; at++) {
                    String key = ascii.substring(0, at) + insert + ascii.substring(at);
                    equal(SliceKey.of(key.getBytes(UTF_8)), SliceKey.of(key));
                }
            }
        }
    }

    private static byte[] bytes(Json vector, String field) {
        return HexFormat.of().parseHex(vector.field(field).text());
    }
}
