// The last error of each source since one has worked. Only one thread may use it.
package mandoline;

import static java.lang.System.Logger.Level.DEBUG;
import static java.lang.System.Logger.Level.WARNING;

import java.lang.System.Logger.Level;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.Collectors;

final class SourceErrors {
    private final int sources;
    private final Map<String, String> bySource = new TreeMap<>();

    SourceErrors(int sources) {
        this.sources = sources;
    }

    /** Records an error, and returns its level in the log. One failed source is routine while another may work. */
    Level add(String source, String error) {
        boolean isNew = !error.equals(bySource.put(source, error));
        boolean isCutOff = bySource.size() == sources;
        return isNew && isCutOff ? WARNING : DEBUG;
    }

    void clear() {
        bySource.clear();
    }

    String describe() {
        return bySource.entrySet().stream()
                .map(entry -> entry.getKey() + ": " + entry.getValue())
                .collect(Collectors.joining("; "));
    }
}
