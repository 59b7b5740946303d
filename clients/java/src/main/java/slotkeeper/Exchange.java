package slotkeeper;

import java.io.IOException;
import java.io.InputStream;
import java.util.List;
import java.util.Map;

/** A request and the way to reply to it. Implement this to use a {@link Forwarder} with a web framework. */
public interface Exchange {
    /** Returns the method, such as {@code GET}. */
    String method();

    /** Returns the path and the query as they were sent, without decoding them. */
    String target();

    /** Returns the headers, whose names may be in any case. */
    Map<String, List<String>> headers();

    /** Returns the body, which is empty if there is none. */
    InputStream body() throws IOException;

    /**
     * Sends a response. If reading its body fails, abort the connection, so that a part does not pass as the whole.
     *
     * @param headers has {@code Content-Length} if that is known, and ignores the case of names
     */
    void reply(int status, Map<String, List<String>> headers, InputStream body) throws IOException;
}
