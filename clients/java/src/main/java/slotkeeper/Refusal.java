package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;

/** A reply that this worker gives instead of the owner. */
final class Refusal extends Exception {

    private static final long serialVersionUID = 1L;

    private final int status;
    private final Version version;

    Refusal(int status, String reason) {
        this(status, reason, null);
    }

    Refusal(int status, String reason, Version version) {
        super(reason, null, false, false);
        this.status = status;
        this.version = version;
    }

    void send(Exchange exchange) throws IOException {
        byte[] text = (getMessage() + "\n").getBytes(UTF_8);
        Map<String, List<String>> headers = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        headers.put("Content-Type", List.of("text/plain; charset=utf-8"));
        headers.put("Content-Length", List.of(Integer.toString(text.length)));
        if (version != null) {
            headers.put(Forwarder.VERSION, List.of(version.toString()));
        }
        exchange.reply(status, headers, new ByteArrayInputStream(text));
    }
}
