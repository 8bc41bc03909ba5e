// The argument of a callback for keys that left.
package mandoline;

/** The keys that left a task with one assignment. The set never changes, so you may keep it. */
public final class RemovedKeys {
    private final Holdings holdings;

    RemovedKeys(Holdings holdings) {
        this.holdings = holdings;
    }

    /**
     * Checks a key.
     *
     * @param key the key, which counts as its UTF-8
     * @return true if the key left the task
     */
    public boolean contains(String key) {
        return containsAt(SliceKey.of(key));
    }

    /**
     * Checks a slice key, such as that of a grouped key or a key of bytes.
     *
     * @param sliceKey a result of {@link SliceKey}
     * @return true if the key left the task
     */
    public boolean containsAt(long sliceKey) {
        return holdings.isRemoved(sliceKey);
    }
}
