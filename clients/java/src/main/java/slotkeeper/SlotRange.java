package slotkeeper;

import com.google.gson.JsonArray;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.function.IntFunction;

/** The slots from {@code first} to {@code last}, both included. */
record SlotRange(int first, int last) {
    static SlotRange parse(Json pair) {
        return parse(pair.tuple(2));
    }

    /** Reads the first two items. */
    static SlotRange parse(List<Json> items) {
        int first = (int) items.get(0).integer(0, Topology.SLOTS - 1);
        return new SlotRange(first, (int) items.get(1).integer(first, Topology.SLOTS - 1));
    }

    /** Divides all slots into the longest ranges in which the value does not change. */
    static List<SlotRange> runs(IntFunction<?> valueOfSlot) {
        var runs = new ArrayList<SlotRange>();
        int first = 0;
        for (int slot = 1; slot <= Topology.SLOTS; slot++) {
            if (slot == Topology.SLOTS || !Objects.equals(valueOfSlot.apply(slot), valueOfSlot.apply(first))) {
                runs.add(new SlotRange(first, slot - 1));
                first = slot;
            }
        }
        return runs;
    }

    int end() {
        return last + 1;
    }

    JsonArray toJson() {
        return Json.numbers(first, last);
    }
}
