package slotkeeper;

import java.net.ConnectException;
import java.nio.channels.UnresolvedAddressException;
import java.util.Objects;
import java.util.stream.Stream;

/** The base of this library's exceptions. */
public class SlotkeeperException extends RuntimeException {

    private static final long serialVersionUID = 1L;

    SlotkeeperException(String message) {
        super(message);
    }

    /** Words a failure. The exceptions of {@code java.net.http} often have no message. */
    static String describe(Throwable error) {
        if (causes(error).anyMatch(UnresolvedAddressException.class::isInstance)) {
            return "cannot connect: the host name is unknown";
        }
        if (error instanceof ConnectException) {
            return (
                "cannot connect: " +
                Objects.requireNonNullElse(error.getMessage(), "connection refused or host unreachable") +
                "; check the host and the port"
            );
        }
        return error instanceof SlotkeeperException ? error.getMessage() : error.toString();
    }

    /** Returns the error and its causes. */
    static Stream<Throwable> causes(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause);
    }
}
