package slotkeeper;

import java.util.concurrent.atomic.AtomicBoolean;

/** One piece of work on a slot. The worker does not release that slot before the guard is closed, from any thread. */
public final class Guard implements AutoCloseable {

    private final int slot;
    private final long ownership;
    private final Runnable end;
    private final AtomicBoolean closed = new AtomicBoolean();

    Guard(int slot, long ownership, Runnable end) {
        this.slot = slot;
        this.ownership = ownership;
        this.end = end;
    }

    /** Returns the slot of the key. */
    public int slot() {
        return slot;
    }

    /** Returns the ownership number under which the slot was acquired. Use it to fence the former owner. */
    public long ownership() {
        return ownership;
    }

    /** Ends the work. Further calls do nothing. */
    @Override
    public void close() {
        if (closed.compareAndSet(false, true)) {
            end.run();
        }
    }
}
