package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.net.http.HttpTimeoutException;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Flow;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.zip.GZIPInputStream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;

/** Sends one cluster's requests to the members. It ignores proxies and redirects, so the token goes nowhere else. */
final class Controllers {

    private static final int RESPONSE_MAX_BYTES = 64 << 20;
    private static final int ERROR_MAX_CHARACTERS = 1000;

    /** A response with a status other than 200 and 204. */
    static final class StatusException extends SlotkeeperException {

        private static final long serialVersionUID = 1L;

        private final Duration retryAfter;

        StatusException(HttpResponse<?> response, String body) {
            super("status " + response.statusCode() + ": " + findDetail(body));
            String seconds = response.headers().firstValue("Retry-After").orElse("");
            retryAfter = Duration.ofSeconds(seconds.matches("[0-9]{1,9}") ? Long.parseLong(seconds) : 0);
        }

        Duration retryAfter() {
            return retryAfter;
        }

        private static String findDetail(String body) {
            try {
                return Json.parse(body).get("detail").string();
            } catch (SlotkeeperException error) {
                return "the response has no problem details";
            }
        }
    }

    private final List<String> endpoints;
    private final String clusterPath;
    private final String token;
    private final HttpClient http;

    /** The token and the TLS settings may be null. */
    Controllers(List<String> endpoints, String cluster, String token, SSLContext tls) {
        this.endpoints = Endpoints.parse(endpoints, tls != null);
        this.clusterPath = "/v1/clusters/" + encode(cluster);
        this.token = token;
        HttpClient.Builder builder = newHttpClient();
        this.http = (tls == null ? builder : builder.sslContext(tls)).build();
    }

    static HttpClient.Builder newHttpClient() {
        return HttpClient.newBuilder()
            .version(HttpClient.Version.HTTP_1_1)
            .followRedirects(HttpClient.Redirect.NEVER)
            .proxy(HttpClient.Builder.NO_PROXY)
            .connectTimeout(Duration.ofSeconds(2))
            .executor(Background.POOL);
    }

    List<String> endpoints() {
        return endpoints;
    }

    /** Returns nothing for status 204. */
    Optional<Json> getTopology(String endpoint, String query, Duration timeout)
        throws IOException, InterruptedException {
        return send(newRequest(endpoint, "/topology?" + query).build(), timeout);
    }

    void requestProbe(String endpoint, Node worker, Duration timeout) throws IOException, InterruptedException {
        String path = "/nodes/" + encode(worker.toString()).replace("%3A", ":") + "/probe";
        send(newRequest(endpoint, path).POST(HttpRequest.BodyPublishers.noBody()).build(), timeout);
    }

    /** Words a failure for a log or an error. It can quote the response, which can quote the token. */
    String describe(String endpoint, Exception error) {
        String reason = isPlainText(error)
            ? "the server does not use TLS; to send the token unencrypted, write " +
              endpoint.replaceFirst("https", "http")
            : SlotkeeperException.describe(error);
        String safe = token == null ? reason : reason.replace(token, "[token]");
        return endpoint + ": " + safe.substring(0, Math.min(safe.length(), ERROR_MAX_CHARACTERS));
    }

    /** The JDK has no exception type for this. */
    private static boolean isPlainText(Exception error) {
        return SlotkeeperException.causes(error).anyMatch(
            cause -> cause instanceof SSLException && cause.toString().contains("nrecognized SSL message")
        );
    }

    private HttpRequest.Builder newRequest(String endpoint, String path) {
        HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(endpoint + clusterPath + path))
            .header("Accept", "application/json")
            .header("Accept-Encoding", "gzip")
            .header("User-Agent", "slotkeeper-java");
        return token == null ? request : request.header("Authorization", "Bearer " + token);
    }

    /** Limits the time without any data. The timeout of {@link HttpRequest} would end with the response's headers. */
    private Optional<Json> send(HttpRequest request, Duration timeout) throws IOException, InterruptedException {
        var download = new Download();
        CompletableFuture<HttpResponse<Void>> exchange = http.sendAsync(request, BodyHandlers.fromSubscriber(download));
        try {
            while (true) {
                long remaining = download.lastDataAt + timeout.toNanos() - System.nanoTime();
                try {
                    return read(exchange.get(remaining, TimeUnit.NANOSECONDS), download);
                } catch (TimeoutException error) {
                    download.requireWithinLimit();
                    if (remaining <= 0) {
                        throw new HttpTimeoutException("nothing has arrived for " + timeout.toMillis() + " ms");
                    }
                }
            }
        } catch (ExecutionException error) {
            download.requireWithinLimit();
            throw error.getCause() instanceof IOException cause ? cause : new IOException(error.getCause());
        } finally {
            // This closes the connection of an unfinished exchange.
            exchange.cancel(true);
        }
    }

    private static Optional<Json> read(HttpResponse<?> response, Download download) throws IOException {
        if (response.statusCode() == 204) {
            return Optional.empty();
        }
        boolean isGzip = response.headers().firstValue("Content-Encoding").orElse("").equalsIgnoreCase("gzip");
        var raw = new ByteArrayInputStream(download.bytes.toByteArray());
        try (InputStream stream = isGzip ? new GZIPInputStream(raw) : raw) {
            byte[] bytes = stream.readNBytes(RESPONSE_MAX_BYTES + 1);
            requireWithinLimit(bytes.length);
            String body = new String(bytes, UTF_8);
            if (response.statusCode() != 200) {
                throw new StatusException(response, body);
            }
            return Optional.of(Json.parse(body));
        }
    }

    private static void requireWithinLimit(int size) {
        if (size > RESPONSE_MAX_BYTES) {
            throw new SlotkeeperException("the response is larger than " + RESPONSE_MAX_BYTES + " bytes");
        }
    }

    private static String encode(String segment) {
        return URLEncoder.encode(segment, UTF_8).replace("+", "%20");
    }

    /** Collects a body until it exceeds the limit. */
    private static final class Download implements Flow.Subscriber<List<ByteBuffer>> {

        private final ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        private volatile long lastDataAt = System.nanoTime();
        private Flow.Subscription subscription;

        void requireWithinLimit() {
            Controllers.requireWithinLimit(bytes.size());
        }

        @Override
        public void onSubscribe(Flow.Subscription body) {
            subscription = body;
            body.request(Long.MAX_VALUE);
        }

        @Override
        public void onNext(List<ByteBuffer> buffers) {
            lastDataAt = System.nanoTime();
            for (ByteBuffer buffer : buffers) {
                var chunk = new byte[buffer.remaining()];
                buffer.get(chunk);
                bytes.writeBytes(chunk);
            }
            if (bytes.size() > RESPONSE_MAX_BYTES) {
                subscription.cancel();
            }
        }

        // The future of the exchange reports both ends.
        @Override
        public void onError(Throwable error) {}

        @Override
        public void onComplete() {}
    }
}
