// Splits bytes into server-sent events. Lines end with LF or CR LF, and may have any length.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;

final class EventParser {
    private final int eventMaxBytes;
    private ByteArrayOutputStream line = new ByteArrayOutputStream();
    private List<String> data = new ArrayList<>();
    private long dataBytes;
    private String name = "";

    record Event(String name, String data) {}

    EventParser(int eventMaxBytes) {
        this.eventMaxBytes = eventMaxBytes;
    }

    /** Returns the events that these bytes complete. */
    List<Event> feed(byte[] bytes) throws IOException {
        var events = new ArrayList<Event>();
        int start = 0;
        for (int i = 0; i < bytes.length; i++) {
            if (bytes[i] == '\n') {
                append(bytes, start, i);
                endLine(events);
                start = i + 1;
            }
        }
        append(bytes, start, bytes.length);
        return events;
    }

    private void append(byte[] bytes, int from, int to) throws IOException {
        if (dataBytes + line.size() + (to - from) > eventMaxBytes) {
            throw new IOException("the source sent an event of more than " + eventMaxBytes + " bytes");
        }
        line.write(bytes, from, to - from);
    }

    private void endLine(List<Event> events) {
        int bytes = line.size();
        String text = line.toString(UTF_8);
        line = new ByteArrayOutputStream();
        if (text.isEmpty() || text.equals("\r")) {
            if (!data.isEmpty()) {
                events.add(new Event(name, String.join("\n", data)));
            }
            data = new ArrayList<>();
            dataBytes = 0;
            name = "";
        } else if (text.startsWith("event:")) {
            name = valueOf(text);
        } else if (text.startsWith("data:")) {
            data.add(valueOf(text));
            dataBytes += bytes;
        }
    }

    private static String valueOf(String line) {
        int from = line.indexOf(':') + 1;
        int to = line.endsWith("\r") ? line.length() - 1 : line.length();
        return line.substring(line.startsWith(" ", from) ? from + 1 : from, to);
    }
}
