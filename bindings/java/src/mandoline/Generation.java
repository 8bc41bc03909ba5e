// The version of an assignment, and its text form.
package mandoline;

/**
 * The version of an assignment. Both numbers are unsigned.
 *
 * @param incarnation grows when the cluster is restored or made anew
 * @param number grows with each change
 */
public record Generation(long incarnation, long number) implements Comparable<Generation> {
    /** Older than every assignment. */
    static final Generation ZERO = new Generation(0, 0);

    /** Parses {@code INCARNATION.NUMBER}, or throws {@link IllegalArgumentException}. */
    static Generation parse(String text) {
        int dot = text.indexOf('.');
        if (dot < 0) {
            throw new IllegalArgumentException("a generation is not INCARNATION.NUMBER");
        }
        return new Generation(
                Long.parseUnsignedLong(text.substring(0, dot)), Long.parseUnsignedLong(text.substring(dot + 1)));
    }

    boolean isAfter(Generation other) {
        return compareTo(other) > 0;
    }

    @Override
    public int compareTo(Generation other) {
        int order = Long.compareUnsigned(incarnation, other.incarnation);
        return order != 0 ? order : Long.compareUnsigned(number, other.number);
    }

    /** Returns {@code INCARNATION.NUMBER}. */
    @Override
    public String toString() {
        return Long.toUnsignedString(incarnation) + "." + Long.toUnsignedString(number);
    }
}
