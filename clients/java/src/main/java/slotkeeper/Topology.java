package slotkeeper;

import static slotkeeper.Json.require;

import java.util.Arrays;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/** One immutable version of a cluster's slot table. */
public final class Topology {

    /** The number of slots. They are numbered from 0. */
    public static final int SLOTS = 16384;

    /** A worker that has lost these slots, and has not confirmed their release. */
    record PendingRelease(Node worker, List<SlotRange> ranges, long timeoutMillis) {}

    private final Json document;
    private final String clusterId;
    private final Version version;
    private final boolean hashTags;
    private final Node[] owners = new Node[SLOTS];
    private final Node[] previousOwners = new Node[SLOTS];
    private final String[] shardIds = new String[SLOTS];
    private final long[] ownership = new long[SLOTS];
    private final List<PendingRelease> releasing;

    /** Checks a full topology by the rules of the client protocol that need no cached one. */
    Topology(Json document) {
        this.document = document;
        require(document.get("kind").string().equals("full"), "kind is not full");
        document.get("slots").integer(SLOTS, SLOTS);
        require(document.get("key_hash").string().equals("crc16-xmodem"), "key_hash is not crc16-xmodem");
        String hashTag = document.get("hash_tag").string();
        hashTags = hashTag.equals("{}");
        require(hashTags || hashTag.isEmpty(), "hash_tag is neither {} nor empty");
        clusterId = document.get("cluster_id").string();
        version = new Version(document.get("generation").integer(0), document.get("epoch").integer(0));
        Map<String, Node> primaries = readShards();
        readOwnership();
        readMoves(primaries);
        releasing = document.getOrEmpty("releasing").list().stream().map(Topology::readRelease).toList();
    }

    /** Returns the ID of the cluster, which changes if the cluster is recreated. */
    public String clusterId() {
        return clusterId;
    }

    /** Returns the version. */
    public Version version() {
        return version;
    }

    /** Returns the slot of the key's UTF-8 bytes. */
    public int slotOf(String key) {
        return KeyHash.slotOf(key, hashTags);
    }

    /** Returns the slot of a key. */
    public int slotOf(byte[] key) {
        return KeyHash.slotOf(key, hashTags);
    }

    /** Returns the owner of a key, or throws {@link NoRouteException} if its slot is unassigned. */
    public Node route(String key) {
        return requireOwner(slotOf(key));
    }

    /** Returns the owner of a key, or throws {@link NoRouteException} if its slot is unassigned. */
    public Node route(byte[] key) {
        return requireOwner(slotOf(key));
    }

    /** Returns the owner of a slot, unless it is unassigned. */
    public Optional<Node> owner(int slot) {
        return Optional.ofNullable(owners[slot]);
    }

    /** Returns the previous owner of a slot during the overlap that follows its move. */
    public Optional<Node> previousOwner(int slot) {
        return Optional.ofNullable(previousOwners[slot]);
    }

    /** Returns the ownership number of a slot, or 0 if the cluster has no such numbers. */
    public long ownership(int slot) {
        return ownership[slot];
    }

    @Override
    public String toString() {
        return "version " + version + " of cluster " + clusterId;
    }

    /** Returns the successor that a response describes, which is a full topology or a delta. */
    Topology next(Json response) {
        var next = new Topology(Delta.isDelta(response) ? Delta.apply(this, response) : response);
        requireSameCluster(next);
        require(next.version.isAfter(version), "version " + next.version + " is not newer than " + version);
        return next;
    }

    void requireSameCluster(Topology other) {
        if (!other.clusterId.equals(clusterId)) {
            throw new SlotkeeperException(
                "the cluster ID has changed from " + clusterId + " to " + other.clusterId + "; restart to switch"
            );
        }
    }

    boolean supersedes(Topology other) {
        return clusterId.equals(other.clusterId) && version.isAfter(other.version);
    }

    boolean hasOwnership() {
        return ownership[0] != 0;
    }

    List<PendingRelease> releasing() {
        return releasing;
    }

    Json document() {
        return document;
    }

    /** Returns null for an unassigned slot. */
    String shardId(int slot) {
        return shardIds[slot];
    }

    private Node requireOwner(int slot) {
        Node owner = owners[slot];
        if (owner == null) {
            throw new NoRouteException(
                "slot " + slot + " is unassigned in version " + version + "; run a plan that assigns it"
            );
        }
        return owner;
    }

    private Map<String, Node> readShards() {
        var primaries = new HashMap<String, Node>();
        var listed = new BitSet(SLOTS);
        for (Json shard : document.get("shards").list()) {
            String id = shard.get("id").string();
            shard.get("weight").integer(0);
            shard.get("state").string();
            shard.get("replicas").list().forEach(Topology::readNode);
            Node primary = readNode(shard.get("primary"));
            require(primaries.put(id, primary) == null, "a shard is listed twice");
            assign(shard.get("ranges"), id, primary, listed);
        }
        assign(document.get("unassigned"), null, null, listed);
        require(listed.cardinality() == SLOTS, "slot " + listed.nextClearBit(0) + " is missing");
        return primaries;
    }

    private void assign(Json ranges, String shardId, Node owner, BitSet listed) {
        for (Json pair : ranges.list()) {
            SlotRange range = SlotRange.parse(pair);
            require(listed.get(range.first(), range.end()).isEmpty(), "a slot is listed twice");
            listed.set(range.first(), range.end());
            Arrays.fill(shardIds, range.first(), range.end(), shardId);
            Arrays.fill(owners, range.first(), range.end(), owner);
        }
    }

    private void readOwnership() {
        int end = 0;
        for (Json entry : document.getOrEmpty("ownership").list()) {
            List<Json> items = entry.tuple(3);
            SlotRange range = SlotRange.parse(items);
            require(range.first() == end, "the ownership ranges are not ascending, or have a gap");
            end = range.end();
            Arrays.fill(ownership, range.first(), end, items.get(2).integer(1));
        }
        require(end == 0 || end == SLOTS, "slot " + end + " has no ownership number");
    }

    private void readMoves(Map<String, Node> primaries) {
        int end = 0;
        for (Json move : document.get("moving").list()) {
            SlotRange range = SlotRange.parse(move.get("range"));
            require(range.first() >= end, "the moving ranges are not ascending and disjoint");
            end = range.end();
            String from = move.get("from").string();
            String to = move.get("to").string();
            require(
                !from.equals(to) && primaries.containsKey(from) && primaries.containsKey(to),
                "a move needs two known shards"
            );
            String serving = move.get("serving").string();
            require(serving.equals("from") || serving.equals("to"), "serving is neither from nor to");
            String owner = move.get(serving).string();
            require(
                Arrays.stream(shardIds, range.first(), end).allMatch(owner::equals),
                "the serving shard does not own its moving range"
            );
            if (serving.equals("to")) {
                if (hasOwnership()) {
                    move.get("ownership").integer(1);
                }
                Arrays.fill(previousOwners, range.first(), end, primaries.get(from));
            }
        }
    }

    private static PendingRelease readRelease(Json entry) {
        List<SlotRange> ranges = entry.get("ranges").list().stream().map(SlotRange::parse).toList();
        return new PendingRelease(readAddress(entry), ranges, entry.get("timeout_ms").integer(0));
    }

    private static Node readNode(Json node) {
        node.get("id").string();
        if (node.has("zone") && !node.get("zone").isNull()) {
            node.get("zone").string();
        }
        if (node.has("ownership")) {
            node.get("ownership").integer(0);
        }
        return readAddress(node);
    }

    private static Node readAddress(Json node) {
        try {
            return new Node(node.get("host").string(), (int) node.get("port").integer(1, 65535));
        } catch (IllegalArgumentException error) {
            throw Json.invalid(error.getMessage());
        }
    }
}
