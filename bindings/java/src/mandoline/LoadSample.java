// Counts requests by slice key in fixed memory. Beyond its size it keeps a uniform sample
// (reservoir sampling).
package mandoline;

import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;

final class LoadSample {
    /** The most entries that a report may have. */
    static final int SIZE = 4096;

    private final long[] keys = new long[SIZE];
    private long requests;

    synchronized void add(long key) {
        long slot = requests < SIZE ? requests : ThreadLocalRandom.current().nextLong(requests + 1);
        if (slot < SIZE) {
            keys[(int) slot] = key;
        }
        requests++;
    }

    /** Returns the load of each key since the last call, scaled so that the total is right. */
    Map<Long, Double> drain() {
        long[] sample;
        long total;
        synchronized (this) {
            total = requests;
            sample = Arrays.copyOf(keys, (int) Math.min(total, SIZE));
            requests = 0;
        }
        var loads = new HashMap<Long, Double>();
        for (long key : sample) {
            loads.merge(key, (double) total / sample.length, Double::sum);
        }
        return loads;
    }
}
