// XXH3-64 with seed 0 and the default secret. The names follow xxHash's specification.
package mandoline;

import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.nio.ByteOrder;
import java.util.HexFormat;

final class Xxh3 {
    private static final long PRIME32_1 = 0x9E3779B1L;
    private static final long PRIME32_2 = 0x85EBCA77L;
    private static final long PRIME32_3 = 0xC2B2AE3DL;
    private static final long PRIME64_1 = 0x9E3779B185EBCA87L;
    private static final long PRIME64_2 = 0xC2B2AE3D27D4EB4FL;
    private static final long PRIME64_3 = 0x165667B19E3779F9L;
    private static final long PRIME64_4 = 0x85EBCA77C2B2AE63L;
    private static final long PRIME64_5 = 0x27D4EB2F165667C5L;
    private static final long PRIME_MX1 = 0x165667919E3779F9L;
    private static final long PRIME_MX2 = 0x9FB21C651E98DF25L;
    private static final int STRIPE = 64;
    private static final int BLOCK = 1024;
    private static final byte[] SECRET = HexFormat.of().parseHex(
            "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f"
            + "cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c"
            + "3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
            + "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364"
            + "eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e"
            + "2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e");
    private static final VarHandle LONGS = MethodHandles.byteArrayViewVarHandle(long[].class, ByteOrder.LITTLE_ENDIAN);
    private static final VarHandle INTS = MethodHandles.byteArrayViewVarHandle(int[].class, ByteOrder.LITTLE_ENDIAN);

    private Xxh3() {}

    /** Hashes the first {@code n} bytes. */
    static long hash(byte[] in, int n) {
        if (n > 16) {
            return n <= 128 ? upTo128(in, n) : n <= 240 ? upTo240(in, n) : large(in, n);
        }
        if (n > 3) {
            return n <= 8 ? upTo8(read32(in, 0), read32(in, n - 4), n) : upTo16(read64(in, 0), read64(in, n - 8), n);
        }
        return n > 0 ? upTo3(in, n) : avalanche64(secret(56) ^ secret(64));
    }

    private static long upTo3(byte[] in, int n) {
        long combined = read8(in, n - 1) | (long) n << 8 | read8(in, 0) << 16 | read8(in, n / 2) << 24;
        return avalanche64(combined ^ read32(SECRET, 0) ^ read32(SECRET, 4));
    }

    /** Hashes 4 to 8 bytes, given as the first and the last four. */
    static long upTo8(long first, long last, int n) {
        long x = secret(8) ^ secret(16) ^ (last + (first << 32));
        x ^= Long.rotateLeft(x, 49) ^ Long.rotateLeft(x, 24);
        x *= PRIME_MX2;
        x ^= (x >>> 35) + n;
        x *= PRIME_MX2;
        return x ^ x >>> 28;
    }

    /** Hashes 9 to 16 bytes, given as the first and the last eight. */
    static long upTo16(long first, long last, int n) {
        long low = secret(24) ^ secret(32) ^ first;
        long high = secret(40) ^ secret(48) ^ last;
        return avalanche(n + Long.reverseBytes(low) + high + fold(low, high));
    }

    private static long upTo128(byte[] in, int n) {
        long sum = n * PRIME64_1;
        for (int i = 0; i <= (n - 1) / 32; i++) {
            sum += mix(in, 16 * i, 32 * i) + mix(in, n - 16 * i - 16, 32 * i + 16);
        }
        return avalanche(sum);
    }

    private static long upTo240(byte[] in, int n) {
        long sum = n * PRIME64_1;
        for (int i = 0; i < 8; i++) {
            sum += mix(in, 16 * i, 16 * i);
        }
        sum = avalanche(sum);
        for (int i = 8; i < n / 16; i++) {
            sum += mix(in, 16 * i, 16 * (i - 8) + 3);
        }
        return avalanche(sum + mix(in, n - 16, 119));
    }

    private static long large(byte[] in, int n) {
        long[] sums = {PRIME32_3, PRIME64_1, PRIME64_2, PRIME64_3, PRIME64_4, PRIME32_2, PRIME64_5, PRIME32_1};
        int at = 0;
        for (; n - at > BLOCK; at += BLOCK) {
            for (int stripe = 0; stripe < BLOCK / STRIPE; stripe++) {
                accumulate(sums, in, at + STRIPE * stripe, 8 * stripe);
            }
            for (int i = 0; i < 8; i++) {
                sums[i] = (sums[i] ^ sums[i] >>> 47 ^ secret(128 + 8 * i)) * PRIME32_1;
            }
        }
        for (int stripe = 0; stripe < (n - at - 1) / STRIPE; stripe++) {
            accumulate(sums, in, at + STRIPE * stripe, 8 * stripe);
        }
        accumulate(sums, in, n - STRIPE, 121);
        long sum = n * PRIME64_1;
        for (int i = 0; i < 4; i++) {
            sum += fold(sums[2 * i] ^ secret(11 + 16 * i), sums[2 * i + 1] ^ secret(19 + 16 * i));
        }
        return avalanche(sum);
    }

    private static void accumulate(long[] sums, byte[] in, int at, int secretAt) {
        for (int i = 0; i < 8; i++) {
            long word = read64(in, at + 8 * i);
            long keyed = word ^ secret(secretAt + 8 * i);
            sums[i ^ 1] += word;
            sums[i] += (keyed & 0xFFFFFFFFL) * (keyed >>> 32);
        }
    }

    private static long mix(byte[] in, int at, int secretAt) {
        return fold(read64(in, at) ^ secret(secretAt), read64(in, at + 8) ^ secret(secretAt + 8));
    }

    /** Xors the halves of the unsigned product. Java 17 has only the signed one. */
    private static long fold(long a, long b) {
        return a * b ^ (Math.multiplyHigh(a, b) + (a >> 63 & b) + (b >> 63 & a));
    }

    private static long avalanche(long x) {
        x = (x ^ x >>> 37) * PRIME_MX1;
        return x ^ x >>> 32;
    }

    private static long avalanche64(long x) {
        x = (x ^ x >>> 33) * PRIME64_2;
        x = (x ^ x >>> 29) * PRIME64_3;
        return x ^ x >>> 32;
    }

    private static long secret(int at) {
        return read64(SECRET, at);
    }

    private static long read64(byte[] bytes, int at) {
        return (long) LONGS.get(bytes, at);
    }

    private static long read32(byte[] bytes, int at) {
        return Integer.toUnsignedLong((int) INTS.get(bytes, at));
    }

    private static long read8(byte[] bytes, int at) {
        return Byte.toUnsignedLong(bytes[at]);
    }
}
