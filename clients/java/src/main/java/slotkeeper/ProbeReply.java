package slotkeeper;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import java.util.List;
import java.util.Optional;

/** The HTTP response to the controller's probe. Send the body in UTF-8. */
public record ProbeReply(int status, String contentType, String body) {
    /** With this limit, a report stays below 256 KiB even if every other slot is working. */
    private static final int ERROR_MAX_CHARACTERS = 1000;

    static ProbeReply refusal(String reason) {
        return new ProbeReply(503, "text/plain; charset=utf-8", reason);
    }

    static ProbeReply report(Topology applied, List<SlotRange> working, boolean isStopping, Optional<String> error) {
        var ranges = new JsonArray();
        working.forEach(range -> ranges.add(range.toJson()));
        var report = new JsonObject();
        report.addProperty("version", applied == null ? null : applied.version().toString());
        report.add("working", ranges);
        report.addProperty("stopping", isStopping);
        error.ifPresent(text ->
            report.addProperty("error", text.substring(0, Math.min(text.length(), ERROR_MAX_CHARACTERS)))
        );
        return new ProbeReply(error.isEmpty() ? 200 : 503, "application/vnd.slotkeeper.worker+json", report.toString());
    }
}
