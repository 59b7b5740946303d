package slotkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.function.Predicate;
import org.junit.jupiter.api.Test;
import slotkeeper.HandOver.Action;
import slotkeeper.HandOver.Batch;
import slotkeeper.HandOver.Intent;

class HandOverTest {

    private static final Node SELF = new Node("self", 1);
    private static final Node OTHER = new Node("other", 1);

    private final HandOver slots = new HandOver(SELF);

    /** The owner has the slots 0 and 1. */
    private static Topology topology(Node owner, int number, String releasing) {
        return new Topology(Json.parse(Fixtures.topology(1, owner, 1, number, releasing)));
    }

    private static String releasing(Node worker, int slot, long timeout) {
        String template = "{\"host\": \"%s\", \"port\": 1, \"ranges\": [[%d, %2$d]], \"timeout_ms\": %d}";
        return template.formatted(worker.host(), slot, timeout);
    }

    private static Batch only(List<Batch> batches, Action action, Map<Integer, Long> expected) {
        assertEquals(1, batches.size(), batches::toString);
        assertEquals(action, batches.get(0).action());
        assertEquals(expected, batches.get(0).slots());
        return batches.get(0);
    }

    private List<Batch> apply(Topology topology, long now) {
        return slots.update(topology, Intent.SERVE, now);
    }

    private List<Batch> tick(long now) {
        return apply(slots.topology(), now);
    }

    /** Expects a call for each of the two slots. */
    private void failEach(List<Batch> batches, Action action, long now) {
        assertEquals(2, batches.size(), batches::toString);
        for (int slot : List.of(0, 1)) {
            List<Batch> own = batches
                .stream()
                .filter(batch -> batch.slots().containsKey(slot))
                .toList();
            slots.finish(only(own, action, Map.of(slot, 7L)), false, now);
        }
    }

    private void serveBoth() {
        slots.finish(only(apply(topology(SELF, 7, ""), 0), Action.ACQUIRE, Map.of(0, 7L, 1, 7L)), true, 0);
    }

    @Test
    void nothingIsAcquiredBeforeTheCatchUp() {
        assertEquals(List.of(), slots.update(topology(SELF, 7, ""), Intent.START, 0));
        assertFalse(slots.isRelieved());
    }

    @Test
    void workStartsOnlyAfterTheAcquisition() {
        Batch batch = only(apply(topology(SELF, 7, ""), 0), Action.ACQUIRE, Map.of(0, 7L, 1, 7L));
        assertEquals(OptionalLong.empty(), slots.beginJob(0));
        assertEquals(List.of(new SlotRange(0, 1)), slots.working());
        assertEquals(List.of(), slots.finish(batch, true, 0));
        assertEquals(OptionalLong.of(7), slots.beginJob(0));
        assertEquals(OptionalLong.empty(), slots.beginJob(2));
    }

    @Test
    void aJobDelaysTheReleaseOfOnlyItsSlot() {
        serveBoth();
        slots.beginJob(0);
        slots.beginJob(0);
        slots.finish(only(apply(topology(OTHER, 8, ""), 0), Action.RELEASE, Map.of(1, 7L)), true, 0);
        assertEquals(OptionalLong.empty(), slots.beginJob(0));
        assertEquals(List.of(new SlotRange(0, 0)), slots.working());
        assertFalse(slots.endJob(0));
        assertTrue(slots.endJob(0));
        Batch last = only(tick(0), Action.RELEASE, Map.of(0, 7L));
        assertTrue(slots.isReleasing());
        slots.finish(last, true, 0);
        assertFalse(slots.isReleasing());
        assertTrue(slots.isRelieved());
    }

    @Test
    void aNewNumberNeedsAReleaseAndAnAcquisition() {
        Batch first = apply(topology(SELF, 7, ""), 0).get(0);
        assertEquals(List.of(), apply(topology(SELF, 9, ""), 0));
        Batch release = only(slots.finish(first, true, 0), Action.RELEASE, Map.of(0, 7L, 1, 7L));
        assertEquals(OptionalLong.empty(), slots.beginJob(0));
        only(slots.finish(release, true, 0), Action.ACQUIRE, Map.of(0, 9L, 1, 9L));
    }

    @Test
    void releasingBlocksASlotForItsTimeoutFromTheFirstSight() {
        only(apply(topology(SELF, 7, releasing(OTHER, 0, 500)), 100), Action.ACQUIRE, Map.of(1, 7L));
        assertEquals(List.of(), apply(topology(SELF, 7, releasing(OTHER, 0, 500)), 599));
        assertEquals(600, slots.dueAt());
        only(tick(600), Action.ACQUIRE, Map.of(0, 7L));
        assertEquals(HandOver.NEVER, slots.dueAt());
    }

    @Test
    void theLongestEntryOfASlotCounts() {
        String entries = releasing(OTHER, 0, Long.MAX_VALUE) + "," + releasing(SELF, 0, 1);
        only(apply(topology(SELF, 7, entries), 100), Action.ACQUIRE, Map.of(1, 7L));
        assertEquals(List.of(), tick(1_000_000));
        only(apply(topology(SELF, 7, ""), 1_000_000), Action.ACQUIRE, Map.of(0, 7L));
    }

    @Test
    void anAcquisitionIsRetriedOnlyWhileItsSlotsAreWanted() {
        assertEquals(List.of(), slots.finish(apply(topology(SELF, 7, ""), 0).get(0), false, 0));
        long due = slots.dueAt();
        assertEquals(List.of(), tick(due - 1));
        failEach(tick(due), Action.ACQUIRE, due);
        assertEquals(List.of(), apply(topology(OTHER, 8, ""), due));
        assertTrue(slots.isRelieved());
    }

    @Test
    void aReleaseIsTriedTenTimesAndThenWhileItIsAwaited() {
        serveBoth();
        List<Batch> batches = apply(topology(OTHER, 8, releasing(SELF, 1, 30_000)), 0);
        slots.finish(only(batches, Action.RELEASE, Map.of(0, 7L, 1, 7L)), false, 0);
        for (int second = 1; second < 10; second++) {
            failEach(tick(second * 1000), Action.RELEASE, second * 1000);
        }
        slots.finish(only(tick(10_000), Action.RELEASE, Map.of(1, 7L)), false, 10_000);
        assertEquals(1, slots.abandonedReleases());
        assertEquals(List.of(), slots.update(slots.topology(), Intent.QUIT, 11_000));
        assertEquals(List.of(), slots.working());
        assertEquals(2, slots.abandonedReleases());
        assertFalse(slots.isRelieved());
    }

    @Test
    void onlySlotsThatFailAreHeldUpAfterAnOutage() {
        var all = new Topology(Json.parse(Fixtures.topology(1, SELF, 16383, 7, "")));
        long outage = 20_000;
        // These are more than the calls of a round.
        Predicate<Integer> fails = slot -> slot % 500 == 0;
        for (long now = 0; now < outage + 10_000; now = slots.dueAt()) {
            List<Batch> batches = apply(all, now);
            assertTrue(batches.size() <= 16);
            for (Batch batch : batches) {
                slots.finish(batch, now >= outage && batch.slots().keySet().stream().noneMatch(fails), now);
            }
        }
        for (int slot = 0; slot < Topology.SLOTS; slot++) {
            assertEquals(fails.test(slot), slots.beginJob(slot).isEmpty());
        }
    }

    @Test
    void quittingReleasesOwnedSlots() {
        serveBoth();
        Batch batch = only(slots.update(slots.topology(), Intent.QUIT, 0), Action.RELEASE, Map.of(0, 7L, 1, 7L));
        assertEquals(List.of(), slots.finish(batch, true, 0));
        assertEquals(List.of(), slots.working());
    }
}
