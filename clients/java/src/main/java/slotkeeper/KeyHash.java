package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.nio.ByteOrder;

/** Maps a key to its slot with CRC16/XMODEM. */
final class KeyHash {

    private static final VarHandle WORD = MethodHandles.byteArrayViewVarHandle(long[].class, ByteOrder.BIG_ENDIAN);
    private static final int FOLD_MIN_BYTES = 48;
    /** Entry {@code 256 * n + b} is the checksum of the byte b followed by n zero bytes. */
    private static final char[] TABLE = new char[256 * Long.BYTES];

    static {
        for (int entry = 0; entry < TABLE.length; entry++) {
            int crc = entry < 256 ? entry << 8 : TABLE[entry - 256];
            for (int bit = 0; bit < 8; bit++) {
                crc = (crc << 1) ^ ((crc & 0x8000) == 0 ? 0 : 0x1021);
            }
            TABLE[entry] = (char) crc;
        }
    }

    private KeyHash() {}

    static int slotOf(String key, boolean hashTags) {
        // The JVM searches a string much faster than an array.
        return slotOf(key.getBytes(UTF_8), hashTags && key.indexOf('{') >= 0);
    }

    static int slotOf(byte[] key, boolean hashTags) {
        if (hashTags) {
            int start = indexOf(key, '{', 0) + 1;
            int end = indexOf(key, '}', start);
            if (start < end && end < key.length) {
                return checksum(key, start, end) % Topology.SLOTS;
            }
        }
        return checksum(key, 0, key.length) % Topology.SLOTS;
    }

    /** Returns at least the length of the key if the byte is missing. */
    private static int indexOf(byte[] key, char wanted, int from) {
        int at = from;
        while (at < key.length && key[at] != wanted) {
            at++;
        }
        return at;
    }

    private static int checksum(byte[] key, int start, int end) {
        int crc = 0;
        int at = start;
        if (end - start >= FOLD_MIN_BYTES) {
            at = end - ((end - start) % Long.BYTES);
            crc = fold(key, start, at);
        }
        for (; at <= end - Long.BYTES; at += Long.BYTES) {
            crc = append(crc, word(key, at));
        }
        for (; at < end; at++) {
            crc = (char) (crc << 8) ^ lookUp(0, (crc >>> 8) ^ key[at]);
        }
        return crc;
    }

    /**
     * Returns the checksum of four or more whole words.
     *
     * <p>The 16th power of the polynomial is x^256 + x^192 + x^80 + 1. The remainder by that has the same checksum as
     * the key, fits in four words, and takes only shifts, which are much faster than table lookups.
     */
    private static int fold(byte[] key, int start, int end) {
        long a = word(key, start);
        long b = word(key, start + 8);
        long c = word(key, start + 16);
        long d = word(key, start + 24);
        for (int at = start + 32; at < end; at += Long.BYTES) {
            long carry = a;
            a = b ^ carry;
            b = c ^ (carry >>> 48);
            c = d ^ (carry << 16);
            d = word(key, at) ^ carry;
        }
        return append(append(append(append(0, a), b), c), d);
    }

    private static long word(byte[] key, int at) {
        return (long) WORD.get(key, at);
    }

    /** Only the last two lookups wait for the checksum so far. */
    private static int append(int crc, long word) {
        int low = lookUp(0, word) ^ lookUp(1, word >>> 8) ^ lookUp(2, word >>> 16);
        int middle = lookUp(3, word >>> 24) ^ lookUp(4, word >>> 32) ^ lookUp(5, word >>> 40);
        return low ^ middle ^ lookUp(6, (word >>> 48) ^ crc) ^ lookUp(7, (word >>> 56) ^ (crc >>> 8));
    }

    private static int lookUp(int zeros, long lowByte) {
        return TABLE[256 * zeros + ((int) lowByte & 0xff)];
    }
}
