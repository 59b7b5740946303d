package slotkeeper;

/** The base of this library's exceptions. */
public class SlotkeeperException extends RuntimeException {

    private static final long serialVersionUID = 1L;

    SlotkeeperException(String message) {
        super(message);
    }

    /** Words a failure. The exceptions of {@code java.net.http} often have no message. */
    static String describe(Throwable error) {
        return error instanceof SlotkeeperException ? error.getMessage() : error.toString();
    }
}
