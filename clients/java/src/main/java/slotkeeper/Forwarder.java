package slotkeeper;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.TimeoutException;
import javax.net.ssl.SSLHandshakeException;

/**
 * Runs a request under a guard if this worker owns its key, and otherwise forwards it to the owner.
 *
 * <p>{@code java.net.http} sets {@code Host} only if the JVM runs with
 * {@code -Djdk.httpclient.allowRestrictedHeaders=host}. Without that, the owner gets it as {@code X-Forwarded-Host}.
 */
public final class Forwarder {

    static final String VERSION = "Slotkeeper-Version";

    private static final String FORWARDED = "Slotkeeper-Forwarded";
    private static final int BODY_MAX_BYTES = 16 << 20;
    private static final long RETRY_DELAY_MILLIS = 20;
    private static final Set<String> REPEATABLE_METHODS = Set.of("GET", "HEAD", "OPTIONS", "PUT", "DELETE");
    private static final List<String> CONNECTION_HEADERS = List.of(
        "Connection",
        "Keep-Alive",
        "Proxy-Authenticate",
        "Proxy-Authorization",
        "Proxy-Connection",
        "TE",
        "Trailer",
        "Transfer-Encoding",
        "Upgrade"
    );
    private static final boolean CAN_SET_HOST = canSetHost();

    /** The application's work on a request. */
    @FunctionalInterface
    public interface Work {
        /** Does the work and replies. Read the body from here, because the exchange's own may have been consumed. */
        void run(Guard guard, InputStream body) throws IOException;
    }

    private final Worker worker;
    private final String scheme;
    private final HttpClient http;
    private final Duration holdLimit;

    /** Forwards over plain HTTP. */
    public Forwarder(Worker worker) {
        this(worker, "http", Controllers.newHttpClient().build());
    }

    /**
     * Forwards with a client of your own.
     *
     * @param scheme {@code http} or {@code https}
     * @param http must not follow redirects, and should have a connect timeout
     */
    public Forwarder(Worker worker, String scheme, HttpClient http) {
        this(worker, scheme, http, Worker.HOLD_LIMIT);
    }

    Forwarder(Worker worker, String scheme, HttpClient http, Duration holdLimit) {
        if (!Set.of("http", "https").contains(scheme)) {
            throw new IllegalArgumentException("invalid scheme '" + scheme + "': expected http or https");
        }
        if (http.followRedirects() != HttpClient.Redirect.NEVER) {
            throw new IllegalArgumentException("the HttpClient follows redirects, but a worker must pass them on");
        }
        this.worker = Objects.requireNonNull(worker, "worker");
        this.scheme = scheme;
        this.http = http;
        this.holdLimit = holdLimit;
    }

    /** Runs the work, or replies with the owner's response or an error. It blocks until then. */
    public void serve(String key, Exchange exchange, Work work) throws IOException, InterruptedException {
        var delivery = new Delivery(key, exchange);
        Optional<Guard> admitted;
        try {
            admitted = delivery.guardOrForward();
        } catch (Refusal refusal) {
            refusal.send(exchange);
            return;
        }
        if (admitted.isPresent()) {
            try (Guard guard = admitted.get()) {
                work.run(guard, delivery.body == null ? exchange.body() : new ByteArrayInputStream(delivery.body));
            }
        }
    }

    /** The way of one request to its owner. */
    private final class Delivery {

        private final String key;
        private final Exchange exchange;
        private final Map<String, List<String>> headers;
        private final long deadline = System.nanoTime() + holdLimit.toNanos();
        /** It is read only for forwarding, and kept for a repetition. */
        private byte[] body;

        Delivery(String key, Exchange exchange) {
            this.key = key;
            this.exchange = exchange;
            this.headers = copyHeaders(exchange.headers());
        }

        /** Returns nothing once the owner's response has been passed on. */
        Optional<Guard> guardOrForward() throws IOException, InterruptedException, Refusal {
            Optional<Version> forwardedWith = readForwarded();
            while (true) {
                try {
                    return Optional.of(worker.guard(key, forwardedWith.orElse(Worker.ANY_VERSION), remaining()));
                } catch (TimeoutException error) {
                    throw new Refusal(503, error.getMessage());
                } catch (NotOwnerException error) {
                    if (forwardedWith.isPresent()) {
                        throw new Refusal(421, error.getMessage(), error.version());
                    }
                    Node owner = error.owner().orElseThrow(() -> new Refusal(503, error.getMessage()));
                    if (forward(owner, error.version())) {
                        return Optional.empty();
                    }
                }
            }
        }

        /** Returns false if it is time to decide again. */
        private boolean forward(Node owner, Version version) throws IOException, InterruptedException, Refusal {
            HttpRequest request = buildRequest(owner, version);
            HttpResponse<InputStream> response;
            try {
                response = http.send(request, BodyHandlers.ofInputStream());
            } catch (IOException error) {
                if (!isUnsent(error) && !REPEATABLE_METHODS.contains(exchange.method())) {
                    throw new Refusal(502, "the connection to " + owner + " has ended, so the request may have run");
                }
                pause(
                    owner +
                        " has not responded: " +
                        (isUnsent(error) ? SlotkeeperException.describe(error) : "the connection has ended")
                );
                return false;
            }
            Optional<Version> theirs = response.headers().firstValue(VERSION).flatMap(Version::parse);
            try (InputStream content = response.body()) {
                if (response.statusCode() != 421 || theirs.isEmpty()) {
                    exchange.reply(response.statusCode(), endToEnd(response.headers().map()), content);
                    return true;
                }
            }
            String reason = owner + " does not own the slot in version " + theirs.get();
            if (!theirs.get().isAfter(version)) {
                pause(reason + "; the workers may derive different keys from the request");
            } else if (!worker.awaitVersion(theirs.get(), remaining()).join() || remaining().isNegative()) {
                throw giveUp(reason);
            }
            return false;
        }

        private Optional<Version> readForwarded() throws Refusal {
            if (!headers.containsKey(FORWARDED)) {
                return Optional.empty();
            }
            Optional<Version> version = Version.parse(String.join(",", headers.get(FORWARDED)));
            if (version.isEmpty()) {
                throw new Refusal(400, "invalid header " + FORWARDED + ": expected GENERATION.EPOCH");
            }
            return version;
        }

        private HttpRequest buildRequest(Node owner, Version version) throws IOException, Refusal {
            Map<String, List<String>> kept = endToEnd(headers);
            kept.remove("Content-Length");
            kept.remove("Expect");
            kept.put(FORWARDED, List.of(version.toString()));
            if (!CAN_SET_HOST && kept.containsKey("Host")) {
                kept.putIfAbsent("X-Forwarded-Host", kept.remove("Host"));
            }
            // Without its slash, the target could name another host.
            if (!exchange.target().matches("/\\p{Graph}*")) {
                throw new Refusal(400, "cannot forward the request: its target is not a path in ASCII");
            }
            try {
                HttpRequest.Builder request = HttpRequest.newBuilder(
                    URI.create(scheme + "://" + owner + exchange.target())
                );
                for (Map.Entry<String, List<String>> header : kept.entrySet()) {
                    for (String value : header.getValue()) {
                        // java.net.http would replace other characters with question marks.
                        if (!value.matches("[\\p{Print}\\t]*")) {
                            throw new Refusal(
                                400,
                                "cannot forward the header " + header.getKey() + ": it is not ASCII"
                            );
                        }
                        request.header(header.getKey(), value);
                    }
                }
                return request.method(exchange.method(), BodyPublishers.ofByteArray(readBody())).build();
            } catch (IllegalArgumentException error) {
                // Its message could quote a secret of the request.
                throw new Refusal(
                    400,
                    "cannot forward the request: java.net.http rejects its method, target, headers or the address " +
                        owner
                );
            }
        }

        private byte[] readBody() throws IOException, Refusal {
            if (body == null) {
                boolean isAnnouncedTooLarge = headers
                    .getOrDefault("Content-Length", List.of())
                    .stream()
                    .anyMatch(length -> length.matches("[0-9]{1,18}") && Long.parseLong(length) > BODY_MAX_BYTES);
                body = isAnnouncedTooLarge ? null : exchange.body().readNBytes(BODY_MAX_BYTES + 1);
                if (body == null || body.length > BODY_MAX_BYTES) {
                    throw new Refusal(413, "cannot forward a body of more than 16 MiB; send it to the key's owner");
                }
            }
            return body;
        }

        private void pause(String reason) throws InterruptedException, Refusal {
            if (remaining().isNegative()) {
                throw giveUp(reason);
            }
            Thread.sleep(RETRY_DELAY_MILLIS);
        }

        private Refusal giveUp(String reason) {
            return new Refusal(503, "cannot forward the request within " + holdLimit.toSeconds() + " s: " + reason);
        }

        private Duration remaining() {
            return Duration.ofNanos(deadline - System.nanoTime());
        }
    }

    private static boolean isUnsent(IOException error) {
        return (
            error instanceof ConnectException ||
            error instanceof HttpConnectTimeoutException ||
            error instanceof SSLHandshakeException
        );
    }

    private static Map<String, List<String>> copyHeaders(Map<String, List<String>> headers) {
        Map<String, List<String>> copy = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        headers.forEach((name, values) -> copy.computeIfAbsent(name, unused -> new ArrayList<>()).addAll(values));
        return copy;
    }

    /** Leaves out the headers of the connection, and the pseudo-headers of HTTP/2. */
    private static Map<String, List<String>> endToEnd(Map<String, List<String>> headers) {
        Map<String, List<String>> kept = copyHeaders(headers);
        for (String names : kept.getOrDefault("Connection", List.of())) {
            Arrays.stream(names.split(",")).map(String::strip).forEach(kept::remove);
        }
        CONNECTION_HEADERS.forEach(kept::remove);
        kept.keySet().removeIf(name -> name.startsWith(":"));
        return kept;
    }

    private static boolean canSetHost() {
        try {
            HttpRequest.newBuilder().header("Host", "host");
            return true;
        } catch (IllegalArgumentException restricted) {
            return false;
        }
    }
}
