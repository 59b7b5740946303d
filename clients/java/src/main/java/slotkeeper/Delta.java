package slotkeeper;

import static slotkeeper.Json.require;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.Stream;

/** Turns a delta into the full topology that it describes. {@link Topology} checks the result. */
final class Delta {

    private Delta() {}

    static boolean isDelta(Json response) {
        return response.get("kind").string().equals("delta");
    }

    static Json apply(Topology base, Json delta) {
        var from = new Version(delta.get("generation").integer(0), delta.get("from").integer(0));
        var to = new Version(from.generation(), delta.get("to").integer(0));
        boolean isSameCluster = delta.get("cluster_id").string().equals(base.clusterId());
        require(isSameCluster && from.equals(base.version()), "the delta does not apply to " + base);

        JsonObject result = copy(base.document());
        result.addProperty("epoch", to.epoch());
        result.addProperty("version", to.toString());
        result.add("moving", delta.get("moving").element());
        result.add("ownership", applyOwnership(base, delta));
        result.remove("releasing");
        if (delta.has("releasing")) {
            result.add("releasing", delta.get("releasing").element());
        }
        applyShards(base, delta, result);
        return new Json("the document", result);
    }

    private static void applyShards(Topology base, Json delta, JsonObject result) {
        Map<String, JsonObject> shards = new TreeMap<>();
        for (Json shard : Stream.of(base.document(), delta)
            .flatMap(each -> each.get("shards").list().stream())
            .toList()) {
            String id = shard.get("id").string();
            shards.put(id, copy(shard));
            shards.get(id).add("ranges", new JsonArray());
        }
        delta
            .get("removed")
            .list()
            .forEach(id -> shards.remove(id.string()));

        var owners = new String[Topology.SLOTS];
        Arrays.setAll(owners, base::shardId);
        int end = 0;
        for (Json change : delta.get("ranges").list()) {
            SlotRange range = SlotRange.parse(change.get("range"));
            require(range.first() >= end, "the ranges of the delta are not ascending and disjoint");
            end = range.end();
            Json shard = change.get("shard");
            Arrays.fill(owners, range.first(), end, shard.isNull() ? null : shard.string());
        }

        var unassigned = new JsonArray();
        for (SlotRange run : SlotRange.runs(slot -> owners[slot])) {
            String owner = owners[run.first()];
            require(owner == null || shards.containsKey(owner), "an unknown or removed shard has slots");
            JsonArray ranges = owner == null ? unassigned : shards.get(owner).getAsJsonArray("ranges");
            ranges.add(run.toJson());
        }
        var list = new JsonArray();
        shards.values().forEach(list::add);
        result.add("shards", list);
        result.add("unassigned", unassigned);
    }

    private static JsonArray applyOwnership(Topology base, Json delta) {
        var numbers = new long[Topology.SLOTS];
        Arrays.setAll(numbers, base::ownership);
        for (Json entry : delta.getOrEmpty("ownership").list()) {
            require(base.hasOwnership(), "the delta has ownership numbers, but the topology has none");
            List<Json> items = entry.tuple(3);
            SlotRange range = SlotRange.parse(items);
            Arrays.fill(numbers, range.first(), range.end(), items.get(2).integer(1));
        }
        var entries = new JsonArray();
        if (base.hasOwnership()) {
            for (SlotRange run : SlotRange.runs(slot -> numbers[slot])) {
                entries.add(Json.numbers(run.first(), run.last(), numbers[run.first()]));
            }
        }
        return entries;
    }

    /** A shallow copy is enough, because only whole fields are replaced. */
    private static JsonObject copy(Json object) {
        var copy = new JsonObject();
        copy.asMap().putAll(object.element().getAsJsonObject().asMap());
        return copy;
    }
}
