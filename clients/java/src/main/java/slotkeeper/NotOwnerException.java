package slotkeeper;

import java.util.Optional;

/** A worker must not work on a key. */
public final class NotOwnerException extends SlotkeeperException {

    private static final long serialVersionUID = 1L;

    private final Node owner;
    private final Version version;

    NotOwnerException(int slot, Node owner, Version version) {
        super("slot " + slot + (owner == null ? " has no owner" : " belongs to " + owner) + " in version " + version);
        this.owner = owner;
        this.version = version;
    }

    /** Returns the owner. It is empty if the slot is unassigned, or the worker has given it up in its stop. */
    public Optional<Node> owner() {
        return Optional.ofNullable(owner);
    }

    /** Returns the version of the topology that the worker has applied. */
    public Version version() {
        return version;
    }
}
