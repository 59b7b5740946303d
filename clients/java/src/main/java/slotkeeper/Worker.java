package slotkeeper;

import static slotkeeper.Background.LOG;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.BooleanSupplier;
import java.util.function.UnaryOperator;
import slotkeeper.HandOver.Action;
import slotkeeper.HandOver.Batch;
import slotkeeper.HandOver.Intent;

/**
 * A process that owns slots and hands them over: the previous owner of a slot releases it before the next one acquires
 * it.
 *
 * <p>Wrap each piece of work in a {@link #guard}, serve {@link #answerProbe} at the cluster's probe path, and keep
 * serving until {@link #stop} or {@link #close} has ended. Close the cache only after that.
 */
public final class Worker implements AutoCloseable {

    /** This outlasts the default release timeout of a cluster, and leaves time for the acquisition. */
    static final Duration HOLD_LIMIT = Duration.ofSeconds(40);
    static final Version ANY_VERSION = new Version(0, 0);

    private static final Duration CURRENT_LIMIT = Duration.ofSeconds(9);
    private static final Duration PROBE_DELAY = Duration.ofMillis(50);
    private static final Duration CLOSE_LIMIT = Duration.ofSeconds(20);
    private static final Duration QUIT_LIMIT = Duration.ofSeconds(15);

    /** Loads or saves the state of some slots. Calls may block, and run concurrently, but never for the same slot. */
    @FunctionalInterface
    public interface Callback {
        /** Gets the ownership number of each slot, in their order. If it throws, it is repeated with parts of them. */
        void call(Map<Integer, Long> slots) throws Exception;
    }

    /** The application's part of the probe. */
    @FunctionalInterface
    public interface HealthCheck {
        /** Throws to fail the probe. The exception's message is sent as the reason. */
        void check() throws Exception;
    }

    private final TopologyCache cache;
    private final Node address;
    private final Map<Action, Callback> callbacks;
    private final HealthCheck healthCheck;
    private final long startedAt = System.nanoTime();

    // The lock protects the fields below it. Its holder neither blocks nor calls the application.
    private final Object lock = new Object();
    private final Waiters waiters = new Waiters(lock);
    private final HandOver slots;
    private Intent intent = Intent.START;
    private Future<?> timer;
    private CompletableFuture<Boolean> stopped;
    private Exception releaseError;

    private Worker(Builder builder) {
        cache = builder.cache;
        address = builder.address;
        callbacks = Map.of(Action.ACQUIRE, builder.acquire, Action.RELEASE, builder.release);
        healthCheck = builder.healthCheck;
        slots = new HandOver(address);
    }

    /** Begins to configure a worker. The address is the one that you add to the cluster. */
    public static Builder builder(TopologyCache cache, Node address) {
        return new Builder(cache, address);
    }

    /** Returns the worker's address. */
    public Node address() {
        return address;
    }

    /**
     * Begins a piece of work on a key, after waiting until its slot is acquired. Do not nest guards for one slot: a
     * release waits for the outer one, and the inner one would wait for the release.
     *
     * @throws NotOwnerException if the worker does not own the slot
     * @throws TimeoutException after 40 s
     */
    public Guard guard(String key) throws InterruptedException, TimeoutException {
        return guard(key, ANY_VERSION, HOLD_LIMIT);
    }

    /** Like {@link #guard(String)}, but first waits for a version, such as that of a forwarded request. */
    public Guard guard(String key, Version atLeast, Duration timeout) throws InterruptedException, TimeoutException {
        CompletableFuture<Guard> guard = guardAsync(key, atLeast, timeout);
        try {
            return guard.get();
        } catch (InterruptedException error) {
            guard.cancel(false);
            guard.thenAccept(Guard::close);
            throw error;
        } catch (ExecutionException error) {
            if (error.getCause() instanceof TimeoutException late) {
                throw late;
            }
            throw (SlotkeeperException) error.getCause();
        }
    }

    /** Like {@link #guard(String)}, without blocking. Close the guard when the work ends. */
    public CompletableFuture<Guard> guardAsync(String key) {
        return guardAsync(key, ANY_VERSION, HOLD_LIMIT);
    }

    /** Like {@link #guard(String, Version, Duration)}, without blocking. Close the guard when the work ends. */
    public CompletableFuture<Guard> guardAsync(String key, Version atLeast, Duration timeout) {
        Objects.requireNonNull(key, "key");
        Objects.requireNonNull(atLeast, "atLeast");
        Objects.requireNonNull(timeout, "timeout");
        CompletableFuture<Guard> guard = waiters.await(() -> admit(key, atLeast), Guard::close);
        Background.unlessDone(guard, timeout, () -> guard.completeExceptionally(explainTimeout(key, atLeast)));
        return guard;
    }

    /**
     * Runs the health check on this thread, and answers the controller's probe within another 50 ms.
     *
     * <p>Do not use it as the platform's readiness or liveness probe. It fails on all workers while the controllers are
     * down, although they keep serving.
     *
     * @param header returns the value of a request header, or null
     */
    public CompletableFuture<ProbeReply> answerProbe(UnaryOperator<String> header) {
        String node = header.apply("Slotkeeper-Node");
        if (node != null && !node.equals(address.toString())) {
            return CompletableFuture.completedFuture(ProbeReply.refusal("the address of this worker is " + address));
        }
        String clusterId = header.apply("Slotkeeper-Cluster");
        // The version only spares the controller another probe, so an invalid one is no reason to fail.
        Version version = Optional.ofNullable(header.apply("Slotkeeper-Version"))
            .flatMap(Version::parse)
            .orElse(ANY_VERSION);
        Optional<String> ownProblem = checkHealth();
        return waitUntil(() -> !slots.lacks(version) && !slots.isReleasing(), PROBE_DELAY).thenApply(unused ->
            report(node != null, clusterId, version, ownProblem)
        );
    }

    /**
     * Hands all slots over. Keep answering requests and probes meanwhile. Further calls join the first one.
     *
     * @param limit how long to wait for other workers to take the slots. The worker then releases them all the same,
     *     for which it allows another 15 s.
     * @return whether other workers have the slots. It fails with {@link SlotkeeperException} if a slot could not be
     *     released, so that its state is lost.
     */
    public CompletableFuture<Boolean> stop(Duration limit) {
        Objects.requireNonNull(limit, "limit");
        synchronized (lock) {
            if (stopped == null) {
                long abandonedBefore = slots.abandonedReleases();
                // Until the catch-up, a plan could have given the worker slots that it has not heard of.
                CompletableFuture<Void> announced = cache
                    .follower()
                    .requestProbe(address)
                    .thenCompose(unused -> cache.follower().catchUp());
                announced.thenRunAsync(this::update, Background.POOL);
                stopped = waitUntil(
                    () -> cache.store().isClosed() || (announced.isDone() && slots.isRelieved()),
                    limit
                ).thenComposeAsync(unused -> quit(abandonedBefore), Background.POOL);
            }
            return stopped.copy();
        }
    }

    /** Waits for a {@link #stop} with a limit of 20 s, and throws if that fails. */
    @Override
    public void close() {
        stop(CLOSE_LIMIT).join();
    }

    /** Completes with whether the worker has applied the version in time. */
    CompletableFuture<Boolean> awaitVersion(Version version, Duration limit) {
        return waitUntil(() -> !slots.lacks(version), limit);
    }

    private void start() {
        cache.store().addListener(this::update);
        update();
        // A lagging member could show a slot that the predecessor at this address has released.
        cache
            .follower()
            .catchUp()
            .thenRun(() -> {
                synchronized (lock) {
                    intent = intent == Intent.START ? Intent.SERVE : intent;
                    update();
                }
            });
    }

    private CompletableFuture<Boolean> quit(long abandonedBefore) {
        boolean isRelieved;
        synchronized (lock) {
            isRelieved = slots.topology() != null && slots.isRelieved();
            intent = Intent.QUIT;
            update();
        }
        return waitUntil(() -> slots.working().isEmpty(), QUIT_LIMIT).thenApply(unused -> {
            synchronized (lock) {
                long working = slots
                    .working()
                    .stream()
                    .mapToInt(range -> range.end() - range.first())
                    .sum();
                long lost = working + slots.abandonedReleases() - abandonedBefore;
                if (lost > 0) {
                    throw new SlotkeeperException(
                        "the worker " +
                            address +
                            " has stopped without releasing " +
                            lost +
                            " slots, because a callback has failed or work has not ended" +
                            (releaseError == null ? "" : "; the last error of a release was " + releaseError)
                    );
                }
            }
            return isRelieved;
        });
    }

    private void update() {
        synchronized (lock) {
            carryOut(slots.update(cache.store().current(), intent, now()));
        }
    }

    private void carryOut(List<Batch> batches) {
        batches.forEach(batch -> Background.POOL.execute(() -> run(batch)));
        if (timer != null) {
            timer.cancel(false);
        }
        timer =
            slots.dueAt() == HandOver.NEVER
                ? null
                : Background.schedule(Duration.ofMillis(slots.dueAt() - now()), this::update);
        waiters.review();
    }

    private void run(Batch batch) {
        boolean hasSucceeded = false;
        try {
            callbacks.get(batch.action()).call(batch.slots());
            hasSucceeded = true;
        } catch (Exception error) {
            if (batch.action() == Action.RELEASE) {
                synchronized (lock) {
                    releaseError = error;
                }
            }
            String message = "cannot %s %d slots from slot %d on, in attempt %d";
            String action = batch.action() == Action.ACQUIRE ? "acquire" : "release";
            LOG.log(
                Level.ERROR,
                message.formatted(action, batch.slots().size(), batch.slots().firstKey(), batch.failures() + 1),
                error
            );
        } finally {
            // An Error must not strand the slots either.
            synchronized (lock) {
                carryOut(slots.finish(batch, hasSucceeded, now()));
            }
        }
    }

    /** Returns nothing if the request must be held. */
    private Optional<Guard> admit(String key, Version atLeast) {
        if (slots.lacks(atLeast)) {
            return Optional.empty();
        }
        Topology topology = slots.topology();
        int slot = topology.slotOf(key);
        OptionalLong number = slots.beginJob(slot);
        if (number.isPresent()) {
            return Optional.of(new Guard(slot, number.getAsLong(), () -> endJob(slot)));
        }
        Node owner = topology.owner(slot).orElse(null);
        if (!address.equals(owner)) {
            throw new NotOwnerException(slot, owner, topology.version());
        }
        if (intent == Intent.QUIT) {
            throw new NotOwnerException(slot, null, topology.version());
        }
        return Optional.empty();
    }

    private void endJob(int slot) {
        synchronized (lock) {
            if (slots.endJob(slot)) {
                update();
            }
        }
    }

    private TimeoutException explainTimeout(String key, Version atLeast) {
        String reason;
        synchronized (lock) {
            Topology topology = slots.topology();
            if (topology == null) {
                reason = "it has no topology";
            } else if (slots.lacks(atLeast)) {
                reason = "it has version " + topology.version() + ", and the request needs " + atLeast;
            } else if (!topology.hasOwnership()) {
                reason = "its cluster does not have the driver none";
            } else {
                reason = "slot " + topology.slotOf(key) + " is still being released or acquired";
            }
        }
        return new TimeoutException("the worker " + address + " could not begin the work in time: " + reason);
    }

    private Optional<String> checkHealth() {
        try {
            healthCheck.check();
            return Optional.empty();
        } catch (Exception error) {
            if (error instanceof InterruptedException) {
                Thread.currentThread().interrupt();
            }
            return Optional.of(Objects.requireNonNullElse(error.getMessage(), error.toString()));
        }
    }

    private ProbeReply report(
        boolean isFromController,
        String clusterId,
        Version version,
        Optional<String> ownProblem
    ) {
        synchronized (lock) {
            Topology topology = slots.topology();
            if (topology != null && clusterId != null && !clusterId.equals(topology.clusterId())) {
                return ProbeReply.refusal(
                    "this worker belongs to another cluster, whose ID is " + topology.clusterId()
                );
            }
            boolean isCurrent =
                topology != null &&
                cache
                    .pollAge()
                    .filter(age -> age.compareTo(CURRENT_LIMIT) < 0)
                    .isPresent();
            // The probe shows that a controller runs. A backoff could outlast the next probes, and cost the slots.
            if ((isFromController && !isCurrent) || (!version.equals(ANY_VERSION) && slots.lacks(version))) {
                cache.follower().confirm();
            }
            Optional<String> problem = ownProblem;
            if (stopped != null) {
                problem = Optional.of("the worker is stopping");
            } else if (!isCurrent) {
                problem = Optional.of(
                    "the worker has no current topology: " +
                        cache.lastError().orElse("no up-to-date controller has responded")
                );
            } else if (!topology.hasOwnership()) {
                problem = Optional.of(
                    "the topology has no ownership numbers: a worker needs a cluster with the driver none"
                );
            }
            return ProbeReply.report(topology, slots.working(), stopped != null, problem);
        }
    }

    /** Completes with whether the condition has held within the limit. */
    private CompletableFuture<Boolean> waitUntil(BooleanSupplier condition, Duration limit) {
        CompletableFuture<Boolean> result = waiters.await(() ->
            condition.getAsBoolean() ? Optional.of(true) : Optional.empty()
        );
        Background.unlessDone(result, limit, () -> result.complete(false));
        return result;
    }

    private long now() {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - startedAt);
    }

    /** The settings of a worker. */
    public static final class Builder {

        private final TopologyCache cache;
        private final Node address;
        private Callback acquire = slots -> {};
        private Callback release = slots -> {};
        private HealthCheck healthCheck = () -> {};

        private Builder(TopologyCache cache, Node address) {
            this.cache = Objects.requireNonNull(cache, "cache");
            this.address = Objects.requireNonNull(address, "address");
        }

        /** Sets the callback that loads the state of slots. No work starts on them before it has succeeded. */
        public Builder onAcquire(Callback callback) {
            acquire = Objects.requireNonNull(callback, "callback");
            return this;
        }

        /** Sets the callback that saves the state of slots. It runs when all work on them has ended. */
        public Builder onRelease(Callback callback) {
            release = Objects.requireNonNull(callback, "callback");
            return this;
        }

        /** Sets a check that runs in each probe. */
        public Builder healthCheck(HealthCheck check) {
            healthCheck = Objects.requireNonNull(check, "check");
            return this;
        }

        /** Starts the hand-over, without waiting for a topology. The callbacks can run from now on. */
        public Worker start() {
            var worker = new Worker(this);
            worker.start();
            return worker;
        }
    }
}
