package slotkeeper;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.SortedMap;
import java.util.SortedSet;
import java.util.TreeMap;
import java.util.TreeSet;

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
    /** The pause after a round in which a call has succeeded, which rules out an outage. */
    private static final long PROGRESS_DELAY = 50;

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
    record Batch(Action action, int failures, SortedMap<Integer, Long> slots, Rounds rounds) {}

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
        // Those of the callback that has last failed.
        private Rounds rounds;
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
        batch.rounds().finish(hasSucceeded, time);
        for (int index : batch.slots().keySet()) {
            Slot slot = slots[index];
            if (hasSucceeded) {
                slot.phase = isAcquisition ? Phase.SERVED : Phase.IDLE;
            } else {
                slot.phase = isAcquisition ? Phase.ACQUIRE_FAILED : Phase.RELEASE_FAILED;
                slot.rounds = batch.rounds();
            }
        }
        mergePaused(isAcquisition ? Phase.ACQUIRE_FAILED : Phase.RELEASE_FAILED, batch.rounds());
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

    /** Slots that pause at the same time share their next round, so that many batches do not multiply the calls. */
    private void mergePaused(Phase phase, Rounds rounds) {
        List<Slot> paused = Arrays.stream(slots)
            .filter(slot -> slot.phase == phase && !slot.rounds.isRunning())
            .toList();
        if (paused.stream().anyMatch(slot -> slot.rounds == rounds)) {
            for (Slot slot : paused) {
                rounds.absorb(slot.rounds);
                slot.rounds = rounds;
            }
        }
    }

    private List<Batch> advance(long time) {
        now = time;
        dueAt = NEVER;
        Map<Phase, List<Integer>> started = new LinkedHashMap<>();
        Map<Rounds, SortedSet<Integer>> repeated = new LinkedHashMap<>();
        for (int index = 0; index < slots.length; index++) {
            Slot slot = slots[index];
            dropNeedlessRetry(slot);
            boolean hasFailed = slot.phase == Phase.ACQUIRE_FAILED || slot.phase == Phase.RELEASE_FAILED;
            Phase next = nextPhase(slot);
            if (next != slot.phase) {
                slot.phase = next;
                if (next == Phase.ACQUIRING) {
                    slot.number = slot.ownedNumber;
                }
                if (hasFailed) {
                    repeated.computeIfAbsent(slot.rounds, key -> new TreeSet<>()).add(index);
                } else {
                    started.computeIfAbsent(next, key -> new ArrayList<>()).add(index);
                }
            } else if (hasFailed) {
                dueAt = Math.min(dueAt, retryAt(slot));
            }
            if (slot.wantedFrom > now) {
                dueAt = Math.min(dueAt, slot.wantedFrom);
            }
        }
        var batches = new ArrayList<Batch>();
        started.values().forEach(part -> batches.add(start(part, new Rounds())));
        repeated.forEach((rounds, failed) -> rounds.cut(failed).forEach(part -> batches.add(start(part, rounds))));
        return batches;
    }

    private Batch start(List<Integer> part, Rounds rounds) {
        Action action = slots[part.get(0)].phase == Phase.ACQUIRING ? Action.ACQUIRE : Action.RELEASE;
        runningReleases += action == Action.RELEASE ? 1 : 0;
        var numbers = new TreeMap<Integer, Long>();
        part.forEach(index -> numbers.put(index, slots[index].number));
        return new Batch(action, rounds.failures(), Collections.unmodifiableSortedMap(numbers), rounds);
    }

    private static long retryAt(Slot slot) {
        Rounds rounds = slot.rounds;
        if (rounds.isRunning()) {
            return NEVER;
        }
        if (rounds.failures() == 0) {
            return rounds.endedAt() + PROGRESS_DELAY;
        }
        int step = Math.min(rounds.failures(), ACQUIRE_RETRY_DELAYS.length) - 1;
        return (
            rounds.endedAt() + (slot.phase == Phase.ACQUIRE_FAILED ? ACQUIRE_RETRY_DELAYS[step] : RELEASE_RETRY_DELAY)
        );
    }

    private void dropNeedlessRetry(Slot slot) {
        boolean isNeedless = switch (slot.phase) {
            case ACQUIRE_FAILED -> !isStillWanted(slot);
            case RELEASE_FAILED -> slot.rounds.failures() >= RELEASE_ATTEMPTS_MIN &&
                (!slot.isAwaited || intent == Intent.QUIT);
            default -> false;
        };
        if (isNeedless) {
            abandonedReleases += slot.phase == Phase.RELEASE_FAILED ? 1 : 0;
            slot.phase = Phase.IDLE;
        }
    }

    /** The phase changes only to one in which a callback runs. */
    private Phase nextPhase(Slot slot) {
        return switch (slot.phase) {
            case IDLE -> isWanted(slot) ? Phase.ACQUIRING : slot.phase;
            case ACQUIRE_FAILED -> now >= retryAt(slot) ? Phase.ACQUIRING : slot.phase;
            case SERVED -> slot.jobs == 0 && !isStillWanted(slot) ? Phase.RELEASING : slot.phase;
            case RELEASE_FAILED -> now >= retryAt(slot) ? Phase.RELEASING : slot.phase;
            case ACQUIRING, RELEASING -> slot.phase;
        };
    }
}
