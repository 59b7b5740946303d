package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The parts of a worker and its forwarding that the conformance program does not reach. */
@Timeout(60)
class WorkerTest {

    private static final Node SELF = new Node("self", 1);
    private static final HttpClient HTTP = Controllers.newHttpClient().build();

    private final Fixtures fixtures = new Fixtures();
    private TopologyCache cache;

    @AfterEach
    void stopServers() {
        cache.close();
        fixtures.close();
    }

    private Worker.Builder worker(Node owner) throws IOException {
        cache = TopologyCache.builder(fixtures.controller(Fixtures.topology(1, owner, 16383, 7, ""))).start();
        return Worker.builder(cache, SELF);
    }

    /** Returns the address of a worker whose own work always fails. */
    private Node front(Node owner) throws IOException {
        return fixtures.serve(
            HttpServerAdapter.routed(
                new Forwarder(worker(owner).start()),
                exchange -> "key",
                (exchange, guard) -> {
                    throw new IllegalStateException("expected by the test");
                }
            )
        );
    }

    private static HttpResponse<String> get(Node worker) throws IOException, InterruptedException {
        return get(worker, "/");
    }

    private static HttpResponse<String> get(Node worker, String target) throws IOException, InterruptedException {
        return HTTP.send(
            HttpRequest.newBuilder(URI.create("http://" + worker + target)).build(),
            BodyHandlers.ofString()
        );
    }

    @Test
    void aGuardThatWasGivenUpDoesNotHoldItsSlot() throws Exception {
        var loaded = new CompletableFuture<Void>();
        var released = new AtomicInteger();
        Worker worker = worker(SELF)
            .onAcquire(slots -> loaded.get())
            .onRelease(slots -> released.addAndGet(slots.size()))
            .start();
        worker.guardAsync("key").cancel(false);
        assertThrows(TimeoutException.class, () -> worker.guard("key", new Version(1, 1), Duration.ofMillis(10)));
        loaded.complete(null);
        Guard guard = worker.guard("123456789");
        assertEquals(12739, guard.slot());
        assertEquals(7, guard.ownership());
        guard.close();
        guard.close();
        assertFalse(worker.stop(Duration.ZERO).get());
        assertEquals(16384, released.get());
        assertEquals(Optional.empty(), assertThrows(NotOwnerException.class, () -> worker.guard("key")).owner());
    }

    @Test
    void aStopThatLosesStateFails() throws Exception {
        Worker worker = worker(SELF)
            .onRelease(slots -> {
                throw new IOException("expected by the test");
            })
            .start();
        worker.guard("key").close();
        var error = assertThrows(ExecutionException.class, () -> worker.stop(Duration.ZERO).get());
        assertTrue(error.getCause().getMessage().contains("without releasing 16384 slots"));
        assertTrue(error.getCause().getMessage().endsWith("IOException: expected by the test"));
    }

    @Test
    void theHealthCheckFailsTheProbe() throws Exception {
        Worker worker = worker(SELF)
            .healthCheck(() -> {
                throw new IOException("no \"disk\"");
            })
            .start();
        worker.guard("key").close();
        String report = """
        {"version":"1.1","working":[[0,16383]],"stopping":false,"error":"no \\"disk\\""}""";
        assertEquals(
            new ProbeReply(503, "application/vnd.slotkeeper.worker+json", report),
            worker.answerProbe(name -> null).get()
        );
    }

    @Test
    void aHandlerThatThrowsGivesStatus500() throws Exception {
        assertEquals(500, get(front(SELF)).statusCode());
    }

    @Test
    void hostIsForwardedUnderAnotherName() throws Exception {
        Node front = front(
            fixtures.serve(exchange ->
                Fixtures.reply(exchange, 200, exchange.getRequestHeaders().getFirst("X-Forwarded-Host"))
            )
        );
        assertEquals(front.toString(), get(front).body());
    }

    @Test
    void aResponseThatIsCutOffDoesNotPassAsWhole() throws Exception {
        var isForwarded = new CompletableFuture<Void>();
        Node front = front(
            fixtures.serve(exchange -> {
                exchange.sendResponseHeaders(200, 0);
                exchange.getResponseBody().write('x');
                exchange.getResponseBody().flush();
                isForwarded.join();
                throw new IOException("expected by the test");
            })
        );
        HttpRequest request = HttpRequest.newBuilder(URI.create("http://" + front)).build();
        try (InputStream body = HTTP.send(request, BodyHandlers.ofInputStream()).body()) {
            assertEquals('x', body.read());
            isForwarded.complete(null);
            assertThrows(IOException.class, body::read);
        }
    }

    @Test
    void aBodyOfUnknownLengthAboveTheLimitIsRefused() throws Exception {
        Node front = front(fixtures.serve(exchange -> Fixtures.reply(exchange, 200, "")));
        HttpRequest request = HttpRequest.newBuilder(URI.create("http://" + front))
            .POST(BodyPublishers.ofInputStream(() -> new ByteArrayInputStream(new byte[20 << 20])))
            .build();
        assertEquals(413, HTTP.send(request, BodyHandlers.discarding()).statusCode());
    }

    @Test
    void aHeaderThatWouldArriveChangedIsRefused() throws Exception {
        Node front = front(fixtures.serve(exchange -> Fixtures.reply(exchange, 200, "")));
        try (var socket = new Socket(front.host(), front.port())) {
            socket.getOutputStream().write("GET / HTTP/1.0\r\nName: Zoë\r\n\r\n".getBytes(UTF_8));
            String response = new String(socket.getInputStream().readAllBytes(), UTF_8);
            assertTrue(response.startsWith("HTTP/1.1 400") && response.contains("header Name"), response);
        }
    }

    @Test
    void anOwnerThatRefusesInTheSameVersionPointsToTheKeys() throws Exception {
        for (String version : List.of("1.1", "1.2")) {
            Node owner = fixtures.serve(exchange -> {
                exchange.getResponseHeaders().set("Slotkeeper-Version", version);
                Fixtures.reply(exchange, 421, "");
            });
            Worker worker = worker(owner).start();
            assertThrows(NotOwnerException.class, () -> worker.guard("key"));
            var forwarder = new Forwarder(worker, "http", HTTP, Duration.ofMillis(100));
            var response = get(
                fixtures.serve(HttpServerAdapter.routed(forwarder, exchange -> "key", (exchange, guard) -> {}))
            );
            assertEquals(503, response.statusCode());
            assertEquals(
                version.equals("1.1"),
                response.body().contains("the workers may derive different keys from the request"),
                response.body()
            );
            cache.close();
        }
    }

    @Test
    void theKeyOfAPathIsItsPercentDecodedSecondSegment() throws Exception {
        Node front = fixtures.serve(
            HttpServerAdapter.routed(
                new Forwarder(worker(SELF).start()),
                HttpServerAdapter::pathKey,
                (exchange, guard) -> Fixtures.reply(exchange, 200, HttpServerAdapter.pathKey(exchange))
            )
        );
        assertEquals("a/b+é", get(front, "/c/a%2Fb+%C3%A9/x?y").body());
        for (String target : List.of("/c", "/c/", "/c//k", "/c?a/b", "/c/%FF")) {
            assertEquals(400, get(front, target).statusCode(), target);
        }
    }

    @Test
    void aStopFinishesTheRequestsThatItForwards() throws Exception {
        Node owner = fixtures.serve(exchange ->
            Fixtures.reply(exchange, 200, new String(exchange.getRequestBody().readAllBytes(), UTF_8))
        );
        Worker worker = worker(owner).start();
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        server.createContext(
            "/",
            HttpServerAdapter.routed(new Forwarder(worker), exchange -> "key", (exchange, guard) -> {})
        );
        var running = WorkerServer.start(server, worker);
        try (var socket = new Socket("127.0.0.1", server.getAddress().getPort())) {
            socket.getOutputStream().write("POST / HTTP/1.0\r\nContent-Length: 4\r\n\r\nsl".getBytes(UTF_8));
            var closed = CompletableFuture.runAsync(running::close, Background.POOL);
            Thread.sleep(2500);
            assertFalse(closed.isDone());
            socket.getOutputStream().write("ow".getBytes(UTF_8));
            String response = new String(socket.getInputStream().readAllBytes(), UTF_8);
            assertTrue(response.startsWith("HTTP/1.1 200") && response.endsWith("slow"), response);
            closed.get();
        }
    }

    @Test
    @Timeout(20)
    void anIdleStopLingersButDoesNotWaitOutItsLimit() throws Exception {
        Worker worker = worker(new Node("other", 1)).start();
        var running = WorkerServer.start(HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0), worker);
        worker.close();
        long start = System.nanoTime();
        running.close();
        assertTrue(System.nanoTime() - start >= Duration.ofMillis(250).toNanos());
    }
}
