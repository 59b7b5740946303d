package slotkeeper;

/** A key has no owner, because there is no topology yet or its slot is unassigned. */
public final class NoRouteException extends SlotkeeperException {

    private static final long serialVersionUID = 1L;

    NoRouteException(String message) {
        super(message);
    }
}
