package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpHandler;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.List;
import java.util.function.BooleanSupplier;

/** Topologies, and servers that stand in for a controller or another worker. */
final class Fixtures implements AutoCloseable {

    private final List<HttpServer> servers = new ArrayList<>();

    /** The owner has the slots up to {@code last}, all under one number. The others are unassigned. */
    static String topology(int epoch, Node owner, int last, int number, String releasing) {
        String template = """
        {"kind": "full", "cluster_id": "c", "generation": 1, "epoch": %d, "slots": 16384,
         "key_hash": "crc16-xmodem", "hash_tag": "{}", "moving": [],
         "shards": [{"id": "a", "weight": 1, "state": "active", "replicas": [],
                     "primary": {"id": "a", "host": "%s", "port": %d}, "ranges": [[0, %d]]}],
         "unassigned": [%s], "ownership": [[0, 16383, %d]], "releasing": [%s]}""";
        String unassigned = last == 16383 ? "" : "[" + (last + 1) + ", 16383]";
        return template.formatted(epoch, owner.host(), owner.port(), last, unassigned, number, releasing);
    }

    static void reply(HttpExchange exchange, int status, String body) throws IOException {
        try (exchange) {
            exchange.sendResponseHeaders(status, body.isEmpty() ? -1 : 0);
            if (!body.isEmpty()) {
                exchange.getResponseBody().write(body.getBytes(UTF_8));
            }
        }
    }

    static void eventually(BooleanSupplier condition) throws InterruptedException {
        long deadline = System.nanoTime() + SECONDS.toNanos(30);
        while (!condition.getAsBoolean()) {
            assertTrue(System.nanoTime() < deadline, "the condition has not held within 30 s");
            Thread.sleep(10);
        }
    }

    Node serve(HttpHandler handler) throws IOException {
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        server.createContext("/", handler);
        server.setExecutor(Background.POOL);
        server.start();
        servers.add(server);
        return new Node("127.0.0.1", server.getAddress().getPort());
    }

    /** Returns the endpoint of a controller whose topology never changes. */
    String controller(String topology) throws IOException {
        return serve(exchange -> {
            String query = exchange.getRequestURI().getQuery();
            boolean hasNothingNew = query == null || query.contains("after=");
            reply(exchange, hasNothingNew ? 204 : 200, hasNothingNew ? "" : topology);
        }).toString();
    }

    @Override
    public void close() {
        servers.forEach(server -> server.stop(0));
    }
}
