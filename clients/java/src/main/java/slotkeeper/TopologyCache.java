package slotkeeper;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Predicate;
import javax.net.ssl.SSLContext;

/**
 * The newest topology of one cluster, which a background thread follows until {@link #close}.
 *
 * <p>Lookups never block, and keep working while all controllers are down. The version never decreases.
 */
public final class TopologyCache implements AutoCloseable {

    private final TopologyStore store;
    private final Follower follower;
    private final Waiters waiters = new Waiters(new Object());

    private TopologyCache(Builder builder) {
        store = new TopologyStore(Optional.ofNullable(builder.file).map(TopologyFile::new));
        store.addListener(waiters::review);
        follower = new Follower(new Controllers(builder.endpoints, builder.cluster, builder.token, builder.tls), store);
    }

    /**
     * Begins to configure a cache.
     *
     * @param endpoints the URLs of the members of one controller group. Commas may separate several in one string.
     *     {@code HOST:PORT} uses HTTPS, unless the host is loopback and there are no TLS settings.
     */
    public static Builder builder(String... endpoints) {
        return new Builder(List.of(endpoints));
    }

    /** Completes with the first topology. On a timeout, it uses the file or fails with {@link NoRouteException}. */
    public CompletableFuture<Topology> ready(Duration timeout) {
        CompletableFuture<Topology> first = await(topology -> true);
        Background.unlessDone(first, timeout, () -> {
            store.fallBackToFile();
            first.completeAsync(this::topology, Runnable::run);
        });
        return first;
    }

    /** Completes with a topology after the version, or fails with {@link SlotkeeperException} on {@link #close}. */
    public CompletableFuture<Topology> changeAfter(Version version) {
        Objects.requireNonNull(version, "version");
        return await(topology -> topology.version().isAfter(version));
    }

    /** Returns the current topology, or throws {@link NoRouteException} before the first one. */
    public Topology topology() {
        Topology topology = store.current();
        if (topology == null) {
            throw new NoRouteException(
                "no topology is available: " + lastError().orElse("no controller has responded yet")
            );
        }
        return topology;
    }

    /** Returns the owner of a key, or throws {@link NoRouteException}. */
    public Node route(String key) {
        return topology().route(key);
    }

    /** Returns the owner of a key, or throws {@link NoRouteException}. */
    public Node route(byte[] key) {
        return topology().route(key);
    }

    /** Returns why the last poll has failed. It is empty after a success. */
    public Optional<String> lastError() {
        return follower.error();
    }

    /** Returns the time since an up-to-date member last confirmed the topology. It is empty before the first time. */
    public Optional<Duration> pollAge() {
        return store.age();
    }

    /** Stops the updates. Lookups keep using the last topology. */
    @Override
    public void close() {
        store.close();
        follower.interrupt();
    }

    TopologyStore store() {
        return store;
    }

    Follower follower() {
        return follower;
    }

    private CompletableFuture<Topology> await(Predicate<Topology> condition) {
        return waiters.await(() -> {
            Optional<Topology> found = Optional.ofNullable(store.current()).filter(condition);
            if (found.isEmpty() && store.isClosed()) {
                throw new SlotkeeperException("the topology cache is closed");
            }
            return found;
        });
    }

    /** The settings of a cache. Its methods throw {@link IllegalArgumentException} for an invalid one. */
    public static final class Builder {

        private final List<String> endpoints;
        private String cluster = "default";
        private String token;
        private SSLContext tls;
        private Path file;

        private Builder(List<String> endpoints) {
            this.endpoints = endpoints;
        }

        /** Sets the name of the cluster, which is {@code default} otherwise. */
        public Builder cluster(String name) {
            cluster = Objects.requireNonNull(name, "name");
            return this;
        }

        /** Sets the token, for which the role {@code client} is enough. Null or a blank string means none. */
        public Builder token(String secret) {
            String stripped = secret == null ? "" : secret.strip();
            // The error of HttpRequest would quote the token.
            if (!stripped.matches("\\p{Graph}*")) {
                throw new IllegalArgumentException("invalid token: expected printable ASCII characters without spaces");
            }
            token = stripped.isEmpty() ? null : stripped;
            return this;
        }

        /** Trusts only the certificate authorities in a PEM file, instead of those of the JVM. */
        public Builder caFile(Path pem) {
            return sslContext(CertificateAuthority.trustOnly(pem));
        }

        /** Sets all TLS settings, such as a client certificate. It replaces {@link #caFile}. */
        public Builder sslContext(SSLContext context) {
            tls = Objects.requireNonNull(context, "context");
            return this;
        }

        /** Keeps a copy of the topology in a file, for a start while no controller responds. */
        public Builder topologyFile(Path path) {
            file = path.toAbsolutePath();
            return this;
        }

        /** Starts to follow the topology, without waiting for it. */
        public TopologyCache start() {
            var cache = new TopologyCache(this);
            cache.follower.start();
            return cache;
        }
    }
}
