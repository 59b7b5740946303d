package slotkeeper;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.SortedMap;
import java.util.TreeMap;

/**
 * Decides which slots a worker acquires, serves and releases, by the worker protocol.
 *
 * <p>It does no I/O, reads no clock and has no lock. Times are milliseconds that start at 0 or later. The caller runs
 * each batch that a method returns, and passes it to {@link #finish}. Running batches never share a slot.
 */
final class HandOver {

    static final long NEVER = Long.MAX_VALUE;
    /** A release is tried this often even if no other worker waits for it, because giving up loses the state. */
    private static final int RELEASE_ATTEMPTS_MIN = 10;
    private static final long RELEASE_RETRY_DELAY = 1000;
    private static final long[] ACQUIRE_RETRY_DELAYS = { 100, 200, 500, 1000, 2000 };

    enum Action {
        ACQUIRE,
        RELEASE,
    }

    /** A worker wants its slots only while it serves. */
    enum Intent {
        START,
        SERVE,
        QUIT,
    }

    /** One call of the application, with the ownership number of each slot. */
    record Batch(Action action, int failures, SortedMap<Integer, Long> slots) {}

    /** Retries get batches of their own, so that slots which fail do not hold new ones back. */
    private record Attempt(Action action, int failures) {}

    private enum Phase {
        IDLE,
        ACQUIRING,
        ACQUIRE_FAILED,
        SERVED,
        RELEASING,
        RELEASE_FAILED,
    }

    private static final class Slot {

        // What the topology says. The number is 0 unless this worker owns the slot.
        private long ownedNumber;
        private long ownedSince;
        private long wantedFrom = NEVER;
        private boolean isAwaited;
        // What the worker does.
        private Phase phase = Phase.IDLE;
        private long number;
        private int jobs;
        private int failures;
        private long retryAt;
    }

    private final Node address;
    private final Slot[] slots = new Slot[Topology.SLOTS];
    private Topology topology;
    private Intent intent = Intent.START;
    private long now;
    private long dueAt = NEVER;
    private int runningReleases;
    private long abandonedReleases;

    HandOver(Node address) {
        this.address = address;
        Arrays.setAll(slots, index -> new Slot());
    }

    /** Applies the newest topology, which is null before the first one, and the passing of time. */
    List<Batch> update(Topology newest, Intent newIntent, long time) {
        if (newest != topology) {
            adopt(newest, time);
        }
        intent = newIntent;
        return advance(time);
    }

    List<Batch> finish(Batch batch, boolean hasSucceeded, long time) {
        boolean isAcquisition = batch.action() == Action.ACQUIRE;
        if (!isAcquisition) {
            runningReleases--;
        }
        for (int index : batch.slots().keySet()) {
            Slot slot = slots[index];
            slot.failures = hasSucceeded ? 0 : batch.failures() + 1;
            if (hasSucceeded) {
                slot.phase = isAcquisition ? Phase.SERVED : Phase.IDLE;
            } else if (isAcquisition) {
                slot.phase = Phase.ACQUIRE_FAILED;
                slot.retryAt = time + ACQUIRE_RETRY_DELAYS[Math.min(batch.failures(), ACQUIRE_RETRY_DELAYS.length - 1)];
            } else {
                slot.phase = Phase.RELEASE_FAILED;
                slot.retryAt = time + RELEASE_RETRY_DELAY;
            }
        }
        return advance(time);
    }

    /** Begins work on a slot and returns its ownership number, unless no work may start on it. */
    OptionalLong beginJob(int index) {
        Slot slot = slots[index];
        if (slot.phase != Phase.SERVED || !isStillWanted(slot)) {
            return OptionalLong.empty();
        }
        slot.jobs++;
        return OptionalLong.of(slot.number);
    }

    /** Returns whether the slot has waited for this, so that {@link #update} has something to do. */
    boolean endJob(int index) {
        Slot slot = slots[index];
        slot.jobs--;
        return slot.jobs == 0 && !isStillWanted(slot);
    }

    /** Returns null before the first topology. */
    Topology topology() {
        return topology;
    }

    /** Returns when {@link #update} has something to do although only the time has changed. */
    long dueAt() {
        return dueAt;
    }

    boolean lacks(Version version) {
        return topology == null || version.isAfter(topology.version());
    }

    boolean isReleasing() {
        return runningReleases > 0;
    }

    /** Returns how often a slot has become idle without a successful release. */
    long abandonedReleases() {
        return abandonedReleases;
    }

    List<SlotRange> working() {
        return SlotRange.runs(this::isWorking)
            .stream()
            .filter(run -> isWorking(run.first()))
            .toList();
    }

    /** Returns whether the worker can exit without anybody waiting for it. */
    boolean isRelieved() {
        return Arrays.stream(slots).allMatch(
            slot -> slot.phase == Phase.IDLE && slot.ownedNumber == 0 && !slot.isAwaited
        );
    }

    private boolean isWorking(int index) {
        return slots[index].phase != Phase.IDLE;
    }

    private boolean isWanted(Slot slot) {
        return intent == Intent.SERVE && slot.wantedFrom <= now;
    }

    private boolean isStillWanted(Slot slot) {
        return isWanted(slot) && slot.ownedNumber == slot.number;
    }

    private void adopt(Topology newest, long time) {
        topology = newest;
        for (int index = 0; index < slots.length; index++) {
            Slot slot = slots[index];
            long number = address.equals(newest.owner(index).orElse(null)) ? newest.ownership(index) : 0;
            if (number != slot.ownedNumber) {
                slot.ownedNumber = number;
                slot.ownedSince = time;
            }
            slot.wantedFrom = number == 0 ? NEVER : slot.ownedSince;
            slot.isAwaited = false;
        }
        for (Topology.PendingRelease entry : newest.releasing()) {
            boolean namesThisWorker = entry.worker().equals(address);
            for (SlotRange range : entry.ranges()) {
                for (Slot slot : Arrays.asList(slots).subList(range.first(), range.end())) {
                    long expiry = slot.ownedSince + Math.min(entry.timeoutMillis(), NEVER - slot.ownedSince);
                    slot.wantedFrom = Math.max(slot.wantedFrom, expiry);
                    slot.isAwaited |= namesThisWorker;
                }
            }
        }
    }

    private List<Batch> advance(long time) {
        now = time;
        dueAt = NEVER;
        Map<Attempt, SortedMap<Integer, Long>> started = new LinkedHashMap<>();
        for (int index = 0; index < slots.length; index++) {
            Slot slot = slots[index];
            dropNeedlessRetry(slot);
            Phase next = nextPhase(slot);
            if (next != slot.phase) {
                slot.phase = next;
                Action action = next == Phase.ACQUIRING ? Action.ACQUIRE : Action.RELEASE;
                if (action == Action.ACQUIRE) {
                    slot.number = slot.ownedNumber;
                }
                started
                    .computeIfAbsent(new Attempt(action, slot.failures), key -> new TreeMap<>())
                    .put(index, slot.number);
            } else if (next == Phase.ACQUIRE_FAILED || next == Phase.RELEASE_FAILED) {
                dueAt = Math.min(dueAt, slot.retryAt);
            }
            if (slot.wantedFrom > now) {
                dueAt = Math.min(dueAt, slot.wantedFrom);
            }
        }
        var batches = new ArrayList<Batch>();
        started.forEach((attempt, numbers) -> {
            runningReleases += attempt.action() == Action.RELEASE ? 1 : 0;
            batches.add(new Batch(attempt.action(), attempt.failures(), Collections.unmodifiableSortedMap(numbers)));
        });
        return batches;
    }

    private void dropNeedlessRetry(Slot slot) {
        boolean isNeedless = switch (slot.phase) {
            case ACQUIRE_FAILED -> !isStillWanted(slot);
            case RELEASE_FAILED -> slot.failures >= RELEASE_ATTEMPTS_MIN && (!slot.isAwaited || intent == Intent.QUIT);
            default -> false;
        };
        if (isNeedless) {
            abandonedReleases += slot.phase == Phase.RELEASE_FAILED ? 1 : 0;
            slot.phase = Phase.IDLE;
            slot.failures = 0;
        }
    }

    /** The phase changes only to one in which a callback runs. */
    private Phase nextPhase(Slot slot) {
        return switch (slot.phase) {
            case IDLE -> isWanted(slot) ? Phase.ACQUIRING : slot.phase;
            case ACQUIRE_FAILED -> now >= slot.retryAt ? Phase.ACQUIRING : slot.phase;
            case SERVED -> slot.jobs == 0 && !isStillWanted(slot) ? Phase.RELEASING : slot.phase;
            case RELEASE_FAILED -> now >= slot.retryAt ? Phase.RELEASING : slot.phase;
            case ACQUIRING, RELEASING -> slot.phase;
        };
    }
}
