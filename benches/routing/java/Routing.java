import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.common.hash.HashFunction;
import com.google.common.hash.Hashing;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.lang.reflect.Proxy;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import net.spy.memcached.DefaultHashAlgorithm;
import net.spy.memcached.KetamaNodeLocator;
import net.spy.memcached.MemcachedNode;
import slotkeeper.Topology;
import slotkeeper.TopologyCache;

/**
 * Times the route of a string key among 100 nodes, against consistent-hashing libraries. Run it with
 * {@code make -C clients/java bench}.
 *
 * <p>The contestants take turns, and the fastest round of each counts, because other processes only ever add time.
 */
final class Routing {

    private static final int NODES = 100;
    private static final int KEYS = 4096;
    private static final int[] KEY_LENGTHS = { 10, 36, 100, 250, 1000 };
    private static final Duration TIME_PER_LENGTH = Duration.ofSeconds(3);
    private static final String OURS = "slotkeeper";
    /** Keeps the compiler from dropping the lookups. */
    private static final Object[] RESULTS = new Object[KEYS];

    private Routing() {}

    public static void main(String[] args) throws IOException {
        TopologyCache cache = loadCache();
        Map<String, Function<String, Object>> contestants = new LinkedHashMap<>();
        contestants.put(OURS, cache::route);
        contestants.put("Guava murmur3_32", jump(Hashing.murmur3_32_fixed()));
        contestants.put("Guava murmur3_128", jump(Hashing.murmur3_128()));
        contestants.put("Guava FarmHash", jump(Hashing.farmHashFingerprint64()));
        contestants.put("spy ketama", ketama()::getPrimary);

        System.out.printf("Nanoseconds per route among %d nodes%nkey bytes", NODES);
        contestants.keySet().forEach(name -> System.out.printf("%19s", name));
        System.out.println("   best peer / slotkeeper");
        for (int length : KEY_LENGTHS) {
            Map<String, Double> times = race(contestants, randomKeys(length));
            System.out.printf("%9d", length);
            times.values().forEach(time -> System.out.printf("%19.1f", time));
            double ours = times.remove(OURS);
            double ratio = times.values().stream().min(Double::compare).orElseThrow() / ours;
            System.out.printf("%25.2f%s%n", ratio, ratio < 2 ? "  below the target of 2" : "");
        }
    }

    private static Map<String, Double> race(Map<String, Function<String, Object>> contestants, String[] keys) {
        Map<String, Double> fastest = new LinkedHashMap<>();
        long end = System.nanoTime() + TIME_PER_LENGTH.toNanos();
        while (System.nanoTime() < end) {
            contestants.forEach((name, route) -> fastest.merge(name, time(route, keys), Math::min));
        }
        return fastest;
    }

    private static double time(Function<String, Object> route, String[] keys) {
        long start = System.nanoTime();
        for (int index = 0; index < keys.length; index++) {
            RESULTS[index] = route.apply(keys[index]);
        }
        return (System.nanoTime() - start) / (double) keys.length;
    }

    private static String[] randomKeys(int length) {
        var random = new Random(length);
        var keys = new String[KEYS];
        Arrays.setAll(keys, index -> new String(random.ints(length, 'a', 'z' + 1).toArray(), 0, length));
        return keys;
    }

    /** Guava hashes an array faster than a string, even with the time for the encoding. */
    private static Function<String, Object> jump(HashFunction hash) {
        String[] nodes = IntStream.range(0, NODES)
            .mapToObj(Routing::host)
            .toArray(String[]::new);
        return key -> nodes[Hashing.consistentHash(hash.hashBytes(key.getBytes(UTF_8)), NODES)];
    }

    private static KetamaNodeLocator ketama() {
        List<MemcachedNode> nodes = new ArrayList<>();
        for (int index = 0; index < NODES; index++) {
            var address = InetSocketAddress.createUnresolved(host(index), 11211);
            // The locator asks a node only for its address, and only while it builds the ring.
            Class<?>[] types = { MemcachedNode.class };
            Object node = Proxy.newProxyInstance(Routing.class.getClassLoader(), types, (self, method, arguments) ->
                method.getName().equals("getSocketAddress") ? address : method.invoke(address, arguments)
            );
            nodes.add((MemcachedNode) node);
        }
        return new KetamaNodeLocator(nodes, DefaultHashAlgorithm.KETAMA_HASH);
    }

    /** Serves the topology once. A closed cache goes on routing. */
    private static TopologyCache loadCache() throws IOException {
        String shards = IntStream.range(0, NODES).mapToObj(Routing::shard).collect(Collectors.joining(","));
        String topology = """
        {"kind": "full", "cluster_id": "bench", "generation": 1, "epoch": 1, "slots": 16384,
         "key_hash": "crc16-xmodem", "hash_tag": "{}", "shards": [%s], "unassigned": [], "moving": []}""";
        byte[] body = topology.formatted(shards).getBytes(UTF_8);
        HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getByName("127.0.0.1"), 0), 0);
        server.createContext("/", exchange -> {
            try (exchange) {
                if (exchange.getRequestURI().getQuery().contains("after=")) {
                    exchange.sendResponseHeaders(204, -1);
                } else {
                    exchange.sendResponseHeaders(200, body.length);
                    exchange.getResponseBody().write(body);
                }
            }
        });
        server.start();
        try (var cache = TopologyCache.builder("127.0.0.1:" + server.getAddress().getPort()).start()) {
            cache.ready(Duration.ofSeconds(10)).join();
            return cache;
        } finally {
            server.stop(0);
        }
    }

    private static String shard(int index) {
        String shard = """
        {"id": "shard-%1$d", "weight": 1, "state": "active", "replicas": [], "ranges": [[%3$d, %4$d]],
         "primary": {"id": "node-%1$d", "host": "%2$s", "port": 11211}}""";
        return shard.formatted(
            index,
            host(index),
            (Topology.SLOTS * index) / NODES,
            (Topology.SLOTS * (index + 1)) / NODES - 1
        );
    }

    private static String host(int index) {
        return "node-" + index + ".example";
    }
}
