// The response by which a task refuses a request, and the names of its headers.
package mandoline;

import java.util.HashMap;
import java.util.Map;

/**
 * The response for a request that a server must not handle. Send it unchanged: callers read it.
 *
 * @param status the HTTP status
 * @param headers the response headers
 * @param body a line of text, to send as UTF-8
 */
public record Refusal(int status, Map<String, String> headers, String body) {
    static final String GENERATION = "mandoline-generation";
    static final String OWNER = "mandoline-owner";
    static final String TRANSIT = "mandoline-transit";

    static Refusal of(int status, String text) {
        return new Refusal(status, Map.of("content-type", "text/plain; charset=utf-8"), text + "\n");
    }

    Refusal with(String header, String value) {
        var more = new HashMap<>(headers);
        more.put(header, value);
        return new Refusal(status, Map.copyOf(more), body);
    }
}
