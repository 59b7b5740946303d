package slotkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpHandler;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** What a real controller never does. The conformance test covers the rest. */
@Timeout(60)
class TopologyCacheTest {

    private static final String TOKEN = "s3cret";
    private static final String TOPOLOGY = Fixtures.topology(1, new Node("owner", 1), 16383, 7, "");

    private final Fixtures fixtures = new Fixtures();

    @AfterEach
    void stopServers() {
        fixtures.close();
    }

    private String firstError(HttpHandler controller) throws Exception {
        return firstError(fixtures.serve(controller).toString());
    }

    private static String firstError(String endpoint) throws Exception {
        try (
            var cache = TopologyCache.builder(endpoint)
                .token(TOKEN + "\n")
                .start()
        ) {
            Fixtures.eventually(() -> cache.lastError().isPresent());
            return cache.lastError().orElseThrow();
        }
    }

    @Test
    void anErrorThatQuotesTheTokenIsRedacted() throws Exception {
        String error = firstError(exchange ->
            Fixtures.reply(
                exchange,
                401,
                "{\"detail\": \"" + exchange.getRequestHeaders().getFirst("Authorization") + "\"}"
            )
        );
        assertTrue(error.endsWith("status 401: Bearer [token]"), error);
    }

    @Test
    void invalidSettingsAreNotQuoted() {
        for (String endpoint : List.of("https://user:s3cret@host", "host/?token=s3cret", "user:s3cret @host")) {
            var error = assertThrows(IllegalArgumentException.class, () -> TopologyCache.builder(endpoint).start());
            assertFalse(error.getMessage().contains(TOKEN));
            assertNull(error.getCause());
        }
        var error = assertThrows(IllegalArgumentException.class, () -> TopologyCache.builder("h").token("s3cret\nx"));
        assertFalse(error.getMessage().contains(TOKEN));
    }

    @Test
    void aRedirectIsNotFollowed() throws Exception {
        String target = fixtures.controller(TOPOLOGY);
        String error = firstError(exchange -> {
            exchange.getResponseHeaders().set("Location", "http://" + target + exchange.getRequestURI());
            Fixtures.reply(exchange, 307, "");
        });
        assertTrue(error.contains("status 307"), error);
    }

    @Test
    void aBodyThatStallsTimesOut() throws Exception {
        String error = firstError(exchange -> {
            exchange.sendResponseHeaders(200, 100);
            exchange.getResponseBody().write('{');
            exchange.getResponseBody().flush();
        });
        assertTrue(error.contains("nothing has arrived for 4500 ms"), error);
    }

    @Test
    void aBodyAboveTheLimitIsRefused() throws Exception {
        String error = firstError(exchange -> Fixtures.reply(exchange, 200, " ".repeat(65 << 20)));
        assertTrue(error.contains("the response is larger than"), error);
    }

    @Test
    void readyUsesTheFileAfterItsTimeout(@TempDir Path directory) throws Exception {
        Path file = directory.resolve("topology.json");
        String silent = fixtures.serve(exchange -> {}).toString();
        try (var cache = TopologyCache.builder(silent).topologyFile(file).start()) {
            var error = assertThrows(ExecutionException.class, () -> cache.ready(Duration.ZERO).get());
            assertInstanceOf(NoRouteException.class, error.getCause());
            new TopologyFile(file).save(new Topology(Json.parse(TOPOLOGY)));
            assertEquals(new Node("owner", 1), cache.ready(Duration.ZERO).get().route("key"));
            assertEquals(Optional.empty(), cache.pollAge());
        }
    }

    @Test
    void closingEndsTheWaitForAChange() throws Exception {
        CompletableFuture<Topology> change;
        try (var cache = TopologyCache.builder(fixtures.controller(TOPOLOGY)).start()) {
            change = cache.changeAfter(cache.changeAfter(new Version(1, 0)).get().version());
            assertFalse(change.isDone());
        }
        assertInstanceOf(SlotkeeperException.class, assertThrows(ExecutionException.class, change::get).getCause());
    }

    @Test
    void aWrongPortIsExplained() throws Exception {
        Node closed = fixtures.serve(exchange -> {});
        fixtures.close();
        String error = firstError(closed.toString());
        assertTrue(
            error.contains(closed + ": cannot connect: ") && error.endsWith("check the host and the port"),
            error
        );
    }

    @Test
    void httpsOnAPlainPortIsExplained() throws Exception {
        // Unlike the controller, the JDK's server would wait for the end of a request line.
        try (var server = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"))) {
            Background.POOL.execute(() -> {
                while (!server.isClosed()) {
                    try (var socket = server.accept()) {
                        socket
                            .getOutputStream()
                            .write("HTTP/1.1 400 Bad Request\r\n\r\n".getBytes(StandardCharsets.UTF_8));
                        socket.getInputStream().readAllBytes();
                    } catch (IOException closed) {
                        // The client resets the connection, and the test closes the server.
                    }
                }
            });
            String address = "127.0.0.1:" + server.getLocalPort();
            String error = firstError("https://" + address);
            assertTrue(
                error.endsWith("the server does not use TLS; to send the token unencrypted, write http://" + address),
                error
            );
        }
    }
}
