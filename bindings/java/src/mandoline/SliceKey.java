// Turns keys into slice keys, by the rule of docs/client-protocols.md.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.HexFormat;
import java.util.Objects;

/**
 * Computes where a key lands. A slice key is an unsigned {@code long}: compare two with
 * {@link Long#compareUnsigned}.
 */
public final class SliceKey {
    /** Room for the bytes of an ASCII key, so that its hash allocates nothing. */
    private static final ThreadLocal<byte[]> SCRATCH = ThreadLocal.withInitial(() -> new byte[128]);

    private SliceKey() {}

    /**
     * Hashes a key with XXH3-64.
     *
     * @param key the key
     * @return its slice key
     */
    public static long of(byte[] key) {
        return Xxh3.hash(key, key.length);
    }

    /**
     * Hashes the UTF-8 of a key; a lone surrogate counts as {@code ?}. Up to 128 ASCII characters
     * need no allocation.
     *
     * @param key the key
     * @return its slice key
     */
    public static long of(String key) {
        // The words of a short key come straight from the text, without a copy.
        int n = Objects.requireNonNull(key, "the key is null").length();
        if (n >= 4 && n <= 8) {
            long first = ascii32(key, 0);
            long last = ascii32(key, n - 4);
            if ((first | last) >= 0) {
                return Xxh3.upTo8(first, last, n);
            }
        } else if (n > 8 && n <= 16) {
            long first = ascii32(key, 0) | ascii32(key, 4) << 32;
            long last = ascii32(key, n - 8) | ascii32(key, n - 4) << 32;
            if ((first | last) >= 0) {
                return Xxh3.upTo16(first, last, n);
            }
        }
        return ofCopy(key);
    }

    /**
     * Hashes a grouped key. The members of a group lie together.
     *
     * @param group the group, such as a tenant
     * @param member the member, such as a user
     * @return the slice key
     */
    public static long grouped(byte[] group, byte[] member) {
        return combine(of(group), of(member));
    }

    /**
     * Hashes the UTF-8 of a grouped key.
     *
     * @param group the group, such as a tenant
     * @param member the member, such as a user
     * @return the slice key
     */
    public static long grouped(String group, String member) {
        return combine(of(group), of(member));
    }

    /**
     * Formats a slice key as Mandoline's programs do.
     *
     * @param sliceKey the slice key
     * @return sixteen hex digits in lower case
     */
    public static String toHex(long sliceKey) {
        return HexFormat.of().toHexDigits(sliceKey);
    }

    /** Returns four characters as little-endian bytes, or -1 unless all are ASCII. */
    private static long ascii32(String text, int at) {
        char a = text.charAt(at);
        char b = text.charAt(at + 1);
        char c = text.charAt(at + 2);
        char d = text.charAt(at + 3);
        return (a | b | c | d) > 0x7F ? -1 : a | b << 8 | c << 16 | d << 24;
    }

    private static long ofCopy(String key) {
        byte[] scratch = SCRATCH.get();
        for (int i = 0; i < key.length(); i++) {
            char c = key.charAt(i);
            if (c > 0x7F || i == scratch.length) {
                return of(key.getBytes(UTF_8));
            }
            scratch[i] = (byte) c;
        }
        return Xxh3.hash(scratch, key.length());
    }

    private static long combine(long group, long member) {
        return (group & 0xFFFFFFFF00000000L) | member >>> 32;
    }
}
