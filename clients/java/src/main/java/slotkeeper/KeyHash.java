package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.nio.ByteOrder;

/** Maps a key to its slot with CRC16/XMODEM. */
final class KeyHash {

    private static final VarHandle WORD = MethodHandles.byteArrayViewVarHandle(int[].class, ByteOrder.BIG_ENDIAN);
    private static final int STRIDE = 16;
    /** Entry {@code 256 * n + b} is the checksum of the byte b followed by n zero bytes. */
    private static final char[] TABLE = new char[256 * STRIDE];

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

    /** Takes several bytes in each step, so that their table lookups do not wait for each other. */
    private static int checksum(byte[] key, int start, int end) {
        int crc = 0;
        int at = start;
        for (; end - at >= STRIDE; at += STRIDE) {
            int rest = lookUp(word(key, at + 4), 8) ^ lookUp(word(key, at + 8), 4) ^ lookUp(word(key, at + 12), 0);
            crc = rest ^ lookUp(word(key, at) ^ (crc << 16), 12);
        }
        for (; end - at >= 4; at += 4) {
            crc = lookUp(word(key, at) ^ (crc << 16), 0);
        }
        for (; at < end; at++) {
            crc = (char) (crc << 8) ^ TABLE[((crc >>> 8) ^ key[at]) & 0xff];
        }
        return crc;
    }

    private static int word(byte[] key, int at) {
        return (int) WORD.get(key, at);
    }

    /** Returns the checksum of four bytes followed by some zero bytes. */
    private static int lookUp(int word, int zeros) {
        int low = TABLE[256 * zeros + (word & 0xff)] ^ TABLE[256 * (zeros + 1) + ((word >>> 8) & 0xff)];
        return low ^ TABLE[256 * (zeros + 2) + ((word >>> 16) & 0xff)] ^ TABLE[256 * (zeros + 3) + (word >>> 24)];
    }
}
