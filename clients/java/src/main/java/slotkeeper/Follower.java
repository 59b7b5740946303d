package slotkeeper;

import static slotkeeper.Background.LOG;

import java.io.IOException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;

/** Decides which member to ask for the topology, and when. It passes the responses to a {@link TopologyStore}. */
final class Follower {

    private static final Duration WAIT = Duration.ofSeconds(3);
    private static final Duration STALE_WAIT = Duration.ofSeconds(2);
    /** How long a member may take beyond the wait of a poll. */
    private static final Duration GRACE = Duration.ofMillis(1500);
    private static final Duration OTHERS_TIMEOUT = Duration.ofSeconds(1);
    private static final Duration OTHERS_PAUSE_MAX = Duration.ofSeconds(16);
    private static final long DELAY_MIN_MILLIS = 100;
    private static final long BACKOFF_MAX_MILLIS = 10_000;
    private static final long RETRY_AFTER_MAX_MILLIS = 60_000;
    private static final Duration RESHUFFLE_INTERVAL = Duration.ofMinutes(10);

    private interface Request {
        void send(String endpoint) throws IOException, InterruptedException;
    }

    private final Controllers controllers;
    private final TopologyStore store;
    private final Thread thread = new Thread(this::run, "slotkeeper-topology");
    private final Semaphore controllerFound = new Semaphore(0);
    private final Set<String> confirming = ConcurrentHashMap.newKeySet();
    /** The endpoint in use comes first. */
    private volatile List<String> order;
    private volatile String error;

    Follower(Controllers controllers, TopologyStore store) {
        this.controllers = controllers;
        this.store = store;
        this.order = controllers.endpoints();
    }

    void start() {
        thread.setDaemon(true);
        thread.start();
    }

    void interrupt() {
        thread.interrupt();
    }

    Optional<String> error() {
        return Optional.ofNullable(error);
    }

    /** Polls at once, even during a backoff. Each member gets its own request, so that a silent one causes no delay. */
    void confirm() {
        for (String member : order) {
            if (!store.isClosed() && confirming.add(member)) {
                attempt(member, endpoint -> {
                    poll(endpoint, true, Duration.ZERO, true);
                    controllerFound.release();
                }).thenRun(() -> confirming.remove(member));
            }
        }
    }

    /** Gets every change that was committed before this call, unless no member can confirm that. Never fails. */
    CompletableFuture<Void> catchUp() {
        var done = new CompletableFuture<Void>();
        attemptAll(order, endpoint -> {
            Optional<Json> body = controllers.getTopology(endpoint, "consistency=linearizable", WAIT.plus(GRACE));
            accept(endpoint, new Topology(body.orElseThrow()), true);
            done.complete(null);
        }).thenRun(() -> done.complete(null));
        return done;
    }

    /** Asks one member after the other to probe a worker now. Never fails. */
    CompletableFuture<?> requestProbe(Node worker) {
        CompletableFuture<Boolean> done = CompletableFuture.completedFuture(false);
        for (String member : order) {
            done = done.thenCompose(isProbed ->
                isProbed
                    ? CompletableFuture.completedFuture(true)
                    : attempt(member, endpoint -> controllers.requestProbe(endpoint, worker, GRACE))
            );
        }
        return done;
    }

    private void run() {
        try {
            while (!store.isClosed()) {
                var shuffled = new ArrayList<>(order);
                Collections.shuffle(shuffled);
                order = shuffled;
                long reshuffleAt = System.nanoTime() + jitter((RESHUFFLE_INTERVAL.toNanos() * 4) / 3);
                while (!store.isClosed() && System.nanoTime() - reshuffleAt < 0) {
                    pollUntilSuccess();
                }
            }
        } catch (InterruptedException closed) {
            Thread.currentThread().interrupt();
        }
    }

    private void pollUntilSuccess() throws InterruptedException {
        // Once every endpoint has failed, a member that has lost its leader is better than none.
        boolean requireFresh = true;
        long backoff = DELAY_MIN_MILLIS;
        while (!store.isClosed()) {
            long retryAfter = 0;
            for (int remaining = order.size(); remaining > 0; remaining--) {
                String endpoint = order.get(0);
                try {
                    long started = System.nanoTime();
                    boolean hasChanged = poll(endpoint, requireFresh, requireFresh ? WAIT : STALE_WAIT, true);
                    error = null;
                    if (!hasChanged) {
                        // A proxy or a member that is shutting down may end each long poll at once.
                        pause(DELAY_MIN_MILLIS - TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - started));
                    }
                    return;
                } catch (IOException | RuntimeException failure) {
                    leave(endpoint, failure);
                    if (failure instanceof Controllers.StatusException status) {
                        retryAfter = Math.max(retryAfter, status.retryAfter().toMillis());
                    }
                }
            }
            store.fallBackToFile();
            requireFresh = false;
            backoff = Math.min(backoff * 2, BACKOFF_MAX_MILLIS);
            pause(Math.max(jitter(backoff), Math.min(retryAfter, RETRY_AFTER_MAX_MILLIS)));
        }
    }

    private void leave(String endpoint, Exception failure) {
        String reason = controllers.describe(endpoint, failure);
        // One warning is enough for an outage.
        LOG.log(error == null ? Level.WARNING : Level.DEBUG, "cannot refresh the topology, retrying: " + reason);
        error = reason;
        var rotated = new ArrayList<>(order);
        Collections.rotate(rotated, -1);
        order = rotated;
    }

    private void pause(long millis) throws InterruptedException {
        controllerFound.tryAcquire(millis, TimeUnit.MILLISECONDS);
        controllerFound.drainPermits();
    }

    /** Returns whether a topology has arrived. */
    private boolean poll(String endpoint, boolean requireFresh, Duration wait, boolean allowDelta)
        throws IOException, InterruptedException {
        Topology base = store.current();
        var query = new ArrayList<String>();
        if (requireFresh) {
            query.add("max_stale=10s");
        }
        if (base != null) {
            query.add(after(base, wait) + "&delta=" + allowDelta);
        }
        Optional<Json> body = controllers.getTopology(endpoint, String.join("&", query), wait.plus(GRACE));
        Topology topology;
        if (base == null) {
            topology = new Topology(body.orElseThrow(() -> Json.invalid("the response is empty")));
        } else {
            try {
                topology = body.map(base::next).orElse(base);
            } catch (SlotkeeperException invalid) {
                if (allowDelta && Delta.isDelta(body.orElseThrow())) {
                    return poll(endpoint, requireFresh, wait, false);
                }
                throw invalid;
            }
        }
        accept(endpoint, topology, requireFresh);
        return body.isPresent();
    }

    private void accept(String endpoint, Topology topology, boolean isFresh) {
        store.accept(topology, isFresh, first -> askOthers(endpoint, first));
    }

    /** The first response may come from an abandoned group. Returns the newest topology that any member has. */
    private Topology askOthers(String asked, Topology first) {
        var newest = new AtomicReference<>(first);
        List<String> others = controllers
            .endpoints()
            .stream()
            .filter(endpoint -> !endpoint.equals(asked))
            .toList();
        Set<String> answered = ConcurrentHashMap.newKeySet();
        attemptAll(others, endpoint -> {
            controllers
                .getTopology(endpoint, after(first, Duration.ZERO), OTHERS_TIMEOUT)
                .map(first::next)
                .ifPresent(found -> newest.updateAndGet(known -> found.supersedes(known) ? found : known));
            answered.add(endpoint);
        })
            .completeOnTimeout(null, OTHERS_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS)
            .join();
        for (String member : others) {
            if (!answered.contains(member)) {
                askAgain(member, OTHERS_TIMEOUT);
            }
        }
        return newest.get();
    }

    /** A member that has not answered may be the only one of a new group. */
    private void askAgain(String member, Duration pause) {
        Background.schedule(pause, () -> {
            boolean isDone =
                store.isClosed() || attempt(member, endpoint -> poll(endpoint, false, Duration.ZERO, true)).join();
            if (!isDone && pause.compareTo(OTHERS_PAUSE_MAX) < 0) {
                askAgain(member, pause.multipliedBy(2));
            }
        });
    }

    private CompletableFuture<Void> attemptAll(List<String> endpoints, Request request) {
        return CompletableFuture.allOf(
            endpoints
                .stream()
                .map(endpoint -> attempt(endpoint, request))
                .toArray(CompletableFuture<?>[]::new)
        );
    }

    /** Sends a request in the background, and completes with whether it has succeeded. Only polls report errors. */
    private CompletableFuture<Boolean> attempt(String endpoint, Request request) {
        return CompletableFuture.supplyAsync(() -> {
            try {
                request.send(endpoint);
                return true;
            } catch (IOException | InterruptedException | RuntimeException failure) {
                LOG.log(Level.DEBUG, () -> "a request has failed: " + controllers.describe(endpoint, failure));
                return false;
            }
        }, Background.POOL);
    }

    private static String after(Topology base, Duration wait) {
        return "after=" + base.version() + "&wait=" + wait.toMillis() + "ms";
    }

    private static long jitter(long max) {
        return ThreadLocalRandom.current().nextLong(max / 2, max + 1);
    }
}
