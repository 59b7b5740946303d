import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import com.google.gson.reflect.TypeToken;
import com.sun.net.httpserver.Headers;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.stream.Collectors;
import slotkeeper.Forwarder;
import slotkeeper.Guard;
import slotkeeper.HttpServerAdapter;
import slotkeeper.NoRouteException;
import slotkeeper.Node;
import slotkeeper.Topology;
import slotkeeper.TopologyCache;
import slotkeeper.Worker;
import slotkeeper.WorkerServer;

/** The program that clients/conformance/README.md specifies. It is outside the package, so it has only the API. */
final class Conformance {

    private static final Gson GSON = new Gson();
    private static final TypeToken<Map<Integer, Map<String, List<String>>>> STATES = new TypeToken<>() {};

    private final String listen = System.getenv("LISTEN");
    private final Node address = Node.parse(listen);
    private final TopologyCache cache = startCache();
    private final HttpServer server = HttpServer.create(new InetSocketAddress(address.host(), address.port()), 1024);
    private final HttpClient store = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    private final Map<Integer, Map<String, List<String>>> states = new ConcurrentHashMap<>();

    private Conformance() throws IOException {}

    public static void main(String[] args) throws IOException {
        new Conformance().start();
    }

    private static Optional<String> env(String name) {
        return Optional.ofNullable(System.getenv(name));
    }

    private static TopologyCache startCache() {
        TopologyCache.Builder builder = TopologyCache.builder(System.getenv("SLOTKEEPER_ENDPOINT")).token(
            System.getenv("SLOTKEEPER_TOKEN")
        );
        env("SLOTKEEPER_CLUSTER").ifPresent(builder::cluster);
        env("CA_FILE").map(Path::of).ifPresent(builder::caFile);
        env("TOPOLOGY_FILE").map(Path::of).ifPresent(builder::topologyFile);
        return builder.start();
    }

    private void start() {
        server.setExecutor(Executors.newCachedThreadPool());
        server.createContext("/status", this::status);
        server.createContext("/routes", this::routes);
        if (env("STORE_URL").isPresent()) {
            Worker worker = Worker.builder(cache, address).onAcquire(this::acquire).onRelease(this::release).start();
            var forwarder = new Forwarder(worker);
            server.createContext("/", HttpServerAdapter.probe(worker));
            server.createContext(
                "/counters/",
                HttpServerAdapter.routed(forwarder, exchange -> segment(exchange, 2), this::count)
            );
            server.createContext(
                "/echo/",
                HttpServerAdapter.routed(forwarder, exchange -> segment(exchange, 2), this::echo)
            );
            var running = WorkerServer.start(server, worker);
            Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(worker, running)));
        } else {
            server.start();
        }
    }

    private void stop(Worker worker, WorkerServer running) {
        worker.stop(Duration.ofMillis(env("STOP_TIMEOUT_MS").map(Long::parseLong).orElse(20_000L)));
        int status = 0;
        try {
            running.close();
        } catch (RuntimeException error) {
            System.err.println(error.getMessage());
            status = 1;
        }
        cache.close();
        // After SIGTERM, the JVM would exit with 143.
        Runtime.getRuntime().halt(status);
    }

    private Optional<Topology> topology() {
        try {
            return Optional.of(cache.topology());
        } catch (NoRouteException noneYet) {
            return Optional.empty();
        }
    }

    private void status(HttpExchange exchange) throws IOException {
        Optional<Topology> topology = topology();
        var status = new JsonObject();
        status.addProperty("version", topology.map(found -> found.version().toString()).orElse(null));
        status.addProperty("cluster_id", topology.map(Topology::clusterId).orElse(null));
        status.addProperty("error", cache.lastError().orElse(null));
        reply(exchange, 200, status.toString().getBytes(UTF_8));
    }

    private void routes(HttpExchange exchange) throws IOException {
        String keys = new String(exchange.getRequestBody().readAllBytes(), UTF_8);
        reply(
            exchange,
            200,
            keys
                .lines()
                .map(key -> route(key) + "\n")
                .collect(Collectors.joining())
                .getBytes(UTF_8)
        );
    }

    private String route(String key) {
        try {
            return cache.route(key).toString();
        } catch (NoRouteException noOwner) {
            return "-";
        }
    }

    private void count(HttpExchange exchange, Guard guard) throws IOException {
        Map<String, List<String>> state = states.computeIfAbsent(guard.slot(), slot -> new HashMap<>());
        String id = segment(exchange, 3);
        int position;
        synchronized (state) {
            List<String> ids = state.computeIfAbsent(segment(exchange, 2), name -> new ArrayList<>());
            if (!ids.contains(id)) {
                ids.add(id);
            }
            position = ids.indexOf(id) + 1;
        }
        String query = exchange.getRequestURI().getQuery();
        if (query != null && query.startsWith("hold_ms=")) {
            try {
                Thread.sleep(Long.parseLong(query.substring("hold_ms=".length())));
            } catch (InterruptedException error) {
                throw new InterruptedIOException();
            }
        }
        reply(exchange, 200, Integer.toString(position).getBytes(UTF_8));
    }

    private void echo(HttpExchange exchange, Guard guard) throws IOException {
        Headers request = exchange.getRequestHeaders();
        Headers response = exchange.getResponseHeaders();
        response.set("Echo-Worker", listen);
        response.set("Echo-Request", exchange.getRequestMethod() + " " + exchange.getRequestURI());
        for (String name : List.of("Host", "Test")) {
            request.getOrDefault(name, List.of()).forEach(value -> response.add("Echo-" + name, value));
        }
        reply(exchange, 201, exchange.getRequestBody().readAllBytes());
    }

    private void acquire(Map<Integer, Long> slots) throws IOException, InterruptedException {
        JsonObject response = GSON.fromJson(post("/acquire", describe(slots)), JsonObject.class);
        states.keySet().removeIf(slots::containsKey);
        states.putAll(GSON.fromJson(response.get("states"), STATES));
    }

    private void release(Map<Integer, Long> slots) throws IOException, InterruptedException {
        var saved = new HashMap<>(states);
        saved.keySet().retainAll(slots.keySet());
        JsonObject request = describe(slots);
        request.add("states", GSON.toJsonTree(saved, STATES.getType()));
        post("/release", request);
        states.keySet().removeAll(saved.keySet());
    }

    private JsonObject describe(Map<Integer, Long> slots) {
        var ranges = new ArrayList<long[]>();
        slots.forEach((slot, number) -> {
            long[] last = ranges.isEmpty() ? null : ranges.get(ranges.size() - 1);
            if (last != null && last[1] == slot - 1 && last[2] == number) {
                last[1] = slot;
            } else {
                ranges.add(new long[] { slot, slot, number });
            }
        });
        var request = new JsonObject();
        request.addProperty("worker", listen);
        request.add("ranges", GSON.toJsonTree(ranges));
        return request;
    }

    private String post(String path, JsonObject body) throws IOException, InterruptedException {
        HttpRequest request = HttpRequest.newBuilder(URI.create(System.getenv("STORE_URL") + path))
            .header("Content-Type", "application/json")
            .POST(HttpRequest.BodyPublishers.ofString(body.toString()))
            .build();
        HttpResponse<String> response = store.send(request, HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() != 200) {
            throw new IOException("the store has replied to " + path + " with status " + response.statusCode());
        }
        return response.body();
    }

    private static String segment(HttpExchange exchange, int index) {
        return exchange.getRequestURI().getPath().split("/")[index];
    }

    private static void reply(HttpExchange exchange, int status, byte[] body) throws IOException {
        try (exchange) {
            boolean hasBody = body.length > 0 && !exchange.getRequestMethod().equals("HEAD");
            exchange.sendResponseHeaders(status, hasBody ? body.length : -1);
            if (hasBody) {
                exchange.getResponseBody().write(body);
            }
        }
    }
}
