// Finds the slice of a key. A table of the key's top bits leaves one or two slices to search,
// unless slices crowd.
package mandoline;

final class SliceIndex {
    private final long[] firsts;
    /** The slice with the first key of each bucket. One more entry ends the last bucket. */
    private final int[] starts;
    private final int shift;

    /** Takes the first key of each slice, in unsigned order from 0. */
    SliceIndex(long[] firsts) {
        this.firsts = firsts;
        // With two to four buckets a slice, the table of 10,000 slices fits the second-level cache.
        int buckets = Integer.highestOneBit(firsts.length) * 4;
        shift = Long.SIZE - Integer.numberOfTrailingZeros(buckets);
        starts = new int[buckets + 1];
        int slice = 0;
        for (int bucket = 0; bucket < buckets; bucket++) {
            while (slice + 1 < firsts.length && beginsBy(slice + 1, (long) bucket << shift)) {
                slice++;
            }
            starts[bucket] = slice;
        }
        starts[buckets] = firsts.length - 1;
    }

    int find(long key) {
        int bucket = (int) (key >>> shift);
        int low = starts[bucket];
        int high = starts[bucket + 1];
        while (low < high) {
            int middle = (low + high + 1) >>> 1;
            if (beginsBy(middle, key)) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        return low;
    }

    private boolean beginsBy(int slice, long key) {
        return Long.compareUnsigned(firsts[slice], key) <= 0;
    }
}
