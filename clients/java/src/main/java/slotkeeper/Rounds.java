package slotkeeper;

import java.util.ArrayList;
import java.util.List;
import java.util.SortedSet;

/**
 * One call of the application and its repetitions as smaller calls. The first round is that call alone. See "Failed
 * callbacks" in the worker protocol.
 */
final class Rounds {

    private static final int CALLS_MAX = 16;

    private int running = 1;
    private int failures;
    private long endedAt;
    private int successes;
    private int size = Topology.SLOTS;
    private int firstSlot;

    boolean isRunning() {
        return running > 0;
    }

    /** Returns the number of rounds in a row in which no call has succeeded. */
    int failures() {
        return failures;
    }

    /** Returns when the pause before the next round has begun. */
    long endedAt() {
        return endedAt;
    }

    /** Records the end of one call. */
    void finish(boolean hasSucceeded, long time) {
        running--;
        endedAt = time;
        if (hasSucceeded) {
            successes++;
            failures = 0;
        } else if (running == 0 && successes == 0) {
            failures++;
        }
    }

    /** Takes over the slots of another. None of them gets fewer tries or a longer pause for that. */
    void absorb(Rounds other) {
        failures = Math.min(failures, other.failures);
        endedAt = Math.min(endedAt, other.endedAt);
    }

    /** Begins a round, and returns the slots of each of its calls. */
    List<List<Integer>> cut(SortedSet<Integer> slots) {
        size = successes >= CALLS_MAX / 2 ? size * 2 : Math.max(size / 2, 1);
        size = Math.min(size, (slots.size() + CALLS_MAX - 1) / CALLS_MAX);
        var queue = new ArrayList<>(slots.tailSet(firstSlot));
        queue.addAll(slots.headSet(firstSlot));
        var parts = new ArrayList<List<Integer>>();
        int start = 0;
        while (start + size < queue.size() && parts.size() < CALLS_MAX - 1) {
            parts.add(queue.subList(start, start + size));
            start += size;
        }
        // The last call takes the rest, so that one round is enough after an outage. The next round begins there.
        firstSlot = queue.get(start);
        parts.add(queue.subList(start, queue.size()));
        running = parts.size();
        successes = 0;
        return parts;
    }
}
