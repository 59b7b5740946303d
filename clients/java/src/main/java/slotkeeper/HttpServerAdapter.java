package slotkeeper;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static slotkeeper.Background.LOG;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpHandler;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.InterruptedIOException;
import java.io.OutputStream;
import java.lang.System.Logger.Level;
import java.net.URI;
import java.net.URLDecoder;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.util.List;
import java.util.Map;
import java.util.function.Function;

/** Handlers for the JDK's {@link com.sun.net.httpserver.HttpServer}, which a {@link WorkerServer} can run. */
public final class HttpServerAdapter {

    private static final int DISCARD_MAX_BYTES = 64 << 20;

    /** The application's work on a request whose key this worker owns. */
    @FunctionalInterface
    public interface GuardedHandler {
        /** Does the work and replies. The guard and the exchange are closed when this returns. */
        void handle(HttpExchange exchange, Guard guard) throws IOException;
    }

    private HttpServerAdapter() {}

    /** Returns the handler for the cluster's probe path. */
    public static HttpHandler probe(Worker worker) {
        return checked(exchange -> {
            ProbeReply reply = worker.answerProbe(exchange.getRequestHeaders()::getFirst).join();
            byte[] body = reply.body().getBytes(UTF_8);
            Map<String, List<String>> headers = Map.of(
                "Content-Type",
                List.of(reply.contentType()),
                "Content-Length",
                List.of(Integer.toString(body.length))
            );
            new Adapted(exchange).reply(reply.status(), headers, new ByteArrayInputStream(body));
        });
    }

    /**
     * Returns the percent-decoded second segment of the path, as in {@code /counters/KEY}. The proxies do the same.
     *
     * @throws IllegalArgumentException if the segment is missing or not UTF-8
     */
    public static String pathKey(HttpExchange exchange) {
        String[] segments = exchange.getRequestURI().getRawPath().split("/");
        if (segments.length < 3 || segments[2].isEmpty()) {
            throw new IllegalArgumentException("the path has no second segment");
        }
        // The server reads the target as ISO 8859-1, and URLDecoder would take a plus sign for a space.
        byte[] bytes = URLDecoder.decode(segments[2].replace("+", "%2B"), ISO_8859_1).getBytes(ISO_8859_1);
        try {
            return UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes)).toString();
        } catch (CharacterCodingException error) {
            throw new IllegalArgumentException("the second segment of the path is not UTF-8", error);
        }
    }

    /**
     * Returns a handler that runs each request on the owner of its key.
     *
     * @param key can throw {@link IllegalArgumentException}, which gives status 400 with its message
     */
    public static HttpHandler routed(Forwarder forwarder, Function<HttpExchange, String> key, GuardedHandler handler) {
        return checked(exchange -> {
            String found;
            try {
                found = key.apply(exchange);
            } catch (IllegalArgumentException error) {
                new Refusal(400, "the request has no valid key: " + error.getMessage()).send(new Adapted(exchange));
                return;
            }
            try {
                forwarder.serve(found, new Adapted(exchange), (guard, body) -> {
                    exchange.setStreams(body, null);
                    handler.handle(exchange, guard);
                });
            } catch (InterruptedException error) {
                Thread.currentThread().interrupt();
                throw new InterruptedIOException("interrupted while the request was held or forwarded");
            }
        });
    }

    private static HttpHandler checked(HttpHandler handler) {
        return exchange -> {
            // On the server's default thread, a held request would block the probe that it waits for.
            if (exchange.getHttpContext().getServer().getExecutor() == null) {
                new Refusal(500, "the HttpServer has only one thread; call setExecutor").send(new Adapted(exchange));
                return;
            }
            try {
                handler.handle(exchange);
            } catch (IOException | RuntimeException error) {
                if (exchange.getResponseCode() != -1) {
                    // The server then aborts the connection. Closing the exchange would pass the body off as whole.
                    throw error;
                }
                // Without a response, a worker that has forwarded the request would repeat it.
                LOG.log(Level.ERROR, "the handler of " + exchange.getHttpContext().getPath() + " has failed", error);
                exchange.getResponseHeaders().clear();
                new Refusal(500, "the handler has failed; see the worker's log").send(new Adapted(exchange));
            }
            exchange.close();
        };
    }

    private record Adapted(HttpExchange exchange) implements Exchange {
        @Override
        public String method() {
            return exchange.getRequestMethod();
        }

        @Override
        public String target() {
            URI uri = exchange.getRequestURI();
            if (!uri.isAbsolute()) {
                return uri.toString();
            }
            return uri.getRawPath() + (uri.getRawQuery() == null ? "" : "?" + uri.getRawQuery());
        }

        @Override
        public Map<String, List<String>> headers() {
            return exchange.getRequestHeaders();
        }

        @Override
        public InputStream body() {
            return exchange.getRequestBody();
        }

        @Override
        public void reply(int status, Map<String, List<String>> headers, InputStream content) throws IOException {
            headers.forEach((name, values) -> values.forEach(value -> exchange.getResponseHeaders().add(name, value)));
            long length = Long.parseLong(headers.getOrDefault("Content-Length", List.of("-1")).get(0));
            // The server takes -1 for no body, and 0 for an unknown length.
            if (length == 0 || status == 204 || status == 304 || method().equals("HEAD")) {
                exchange.sendResponseHeaders(status, -1);
                return;
            }
            exchange.sendResponseHeaders(status, Math.max(length, 0));
            OutputStream out = exchange.getResponseBody();
            var buffer = new byte[16 << 10];
            for (int count = content.read(buffer); count >= 0; count = content.read(buffer)) {
                out.write(buffer, 0, count);
                // The owner may be streaming events.
                out.flush();
            }
            // A connection that closes with unread data is reset, and the client would miss a refusal.
            long discarded = 0;
            for (int count = 0; count >= 0 && discarded < DISCARD_MAX_BYTES; count = body().read(buffer)) {
                discarded += count;
            }
            out.close();
        }
    }
}
