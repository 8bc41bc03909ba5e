// Reads JSON, since the JDK has no reader. Invalid text and unexpected types throw
// IllegalArgumentException.
package mandoline;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

final class Json {
    private static final Json NULL = new Json(null);

    /** Null, a Boolean, a String, a Numeral, an array of values, or Fields. */
    private final Object value;

    /** A number stays text, because a double cannot hold a session. */
    private record Numeral(String text) {}

    private record Fields(Map<String, Json> byName) {}

    private Json(Object value) {
        this.value = value;
    }

    static Json parse(String text) {
        return new Parser(text).document();
    }

    /** Returns a field of an object. A missing field is a JSON null. */
    Json field(String name) {
        return as(Fields.class, "an object").byName.getOrDefault(name, NULL);
    }

    List<Json> items() {
        return List.of(as(Json[].class, "an array"));
    }

    String text() {
        return as(String.class, "a string");
    }

    long unsigned() {
        return Long.parseUnsignedLong(as(Numeral.class, "a number").text);
    }

    boolean isTrue() {
        return Boolean.TRUE.equals(value);
    }

    boolean isNull() {
        return value == null;
    }

    private <T> T as(Class<T> type, String name) {
        if (!type.isInstance(value)) {
            throw new IllegalArgumentException("a JSON value is missing, or is not " + name);
        }
        return type.cast(value);
    }

    private static final class Parser {
        /** An assignment has five levels. The limit protects the stack. */
        private static final int DEPTH_MAX = 64;
        private static final Pattern NUMBER = Pattern.compile("-?[0-9]+(?:\\.[0-9]+)?(?:[eE][-+]?[0-9]+)?");

        private final String text;
        private final Matcher number;
        private int at;

        Parser(String text) {
            this.text = text;
            this.number = NUMBER.matcher(text);
        }

        Json document() {
            Json document = value(0);
            skipSpace();
            if (at < text.length()) {
                throw invalid();
            }
            return document;
        }

        private Json value(int depth) {
            if (depth > DEPTH_MAX) {
                throw new IllegalArgumentException("the JSON has more than " + DEPTH_MAX + " levels");
            }
            if (take("\"")) {
                return new Json(string());
            } else if (take("{")) {
                return new Json(object(depth + 1));
            } else if (take("[")) {
                return new Json(array(depth + 1));
            } else if (take("null")) {
                return NULL;
            } else if (take("true")) {
                return new Json(true);
            } else if (take("false")) {
                return new Json(false);
            } else if (number.region(at, text.length()).lookingAt()) {
                at = number.end();
                return new Json(new Numeral(number.group()));
            }
            throw invalid();
        }

        private Fields object(int depth) {
            var fields = new HashMap<String, Json>();
            if (!take("}")) {
                do {
                    expect("\"");
                    String name = string();
                    expect(":");
                    fields.put(name, value(depth));
                } while (take(","));
                expect("}");
            }
            return new Fields(fields);
        }

        private Json[] array(int depth) {
            var items = new ArrayList<Json>();
            if (!take("]")) {
                do {
                    items.add(value(depth));
                } while (take(","));
                expect("]");
            }
            return items.toArray(Json[]::new);
        }

        private String string() {
            var string = new StringBuilder();
            for (char c = next(); c != '"'; c = next()) {
                string.append(c == '\\' ? escape() : c);
            }
            return string.toString();
        }

        private char escape() {
            char c = next();
            return switch (c) {
                case '"', '\\', '/' -> c;
                case 'b' -> '\b';
                case 'f' -> '\f';
                case 'n' -> '\n';
                case 'r' -> '\r';
                case 't' -> '\t';
                case 'u' -> (char) HexFormat.fromHexDigits(new String(new char[] {next(), next(), next(), next()}));
                default -> throw invalid();
            };
        }

        private char next() {
            if (at == text.length()) {
                throw invalid();
            }
            return text.charAt(at++);
        }

        private void expect(String token) {
            if (!take(token)) {
                throw invalid();
            }
        }

        private boolean take(String token) {
            skipSpace();
            boolean isNext = text.startsWith(token, at);
            if (isNext) {
                at += token.length();
            }
            return isNext;
        }

        private void skipSpace() {
            while (at < text.length() && " \t\r\n".indexOf(text.charAt(at)) >= 0) {
                at++;
            }
        }

        private IllegalArgumentException invalid() {
            return new IllegalArgumentException("invalid JSON at character " + at);
        }
    }
}
