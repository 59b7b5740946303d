package slotkeeper;

import com.sun.net.httpserver.HttpServer;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.atomic.AtomicInteger;

/** Runs a worker's {@link HttpServer}, and stops the two in the order that loses neither state nor requests. */
public final class WorkerServer implements AutoCloseable {

    /** Clients and proxies learn within this time that a stopped worker has no slots. */
    private static final Duration LINGER = Duration.ofMillis(250);
    private static final Duration FINISH_LIMIT = Duration.ofSeconds(60);

    private final HttpServer server;
    private final Worker worker;
    private final AtomicInteger requests = new AtomicInteger();

    private WorkerServer(HttpServer server, Worker worker) {
        this.server = Objects.requireNonNull(server, "server");
        this.worker = Objects.requireNonNull(worker, "worker");
    }

    /** Starts the server. Unless it has an executor, each request gets a thread. */
    public static WorkerServer start(HttpServer server, Worker worker) {
        var started = new WorkerServer(server, worker);
        Executor executor = Objects.requireNonNullElse(server.getExecutor(), Background.POOL);
        server.setExecutor(request -> started.execute(executor, request));
        server.start();
        return started;
    }

    /**
     * Closes the worker, serves for another 250 ms, and then waits up to 60 s for the handlers that still run.
     *
     * @throws RuntimeException if a slot was not saved, or a request was cut off
     */
    @Override
    public void close() {
        int unfinished;
        try {
            worker.close();
        } finally {
            unfinished = finishRequests();
        }
        if (unfinished > 0) {
            throw new SlotkeeperException(
                "the worker " + worker.address() + " has stopped before the end of " + unfinished + " requests"
            );
        }
    }

    private void execute(Executor executor, Runnable request) {
        requests.incrementAndGet();
        try {
            executor.execute(() -> {
                try {
                    request.run();
                } finally {
                    requests.decrementAndGet();
                }
            });
        } catch (RejectedExecutionException error) {
            requests.decrementAndGet();
            throw error;
        }
    }

    /** Returns how many requests it has cut off. */
    private int finishRequests() {
        long deadline = System.nanoTime() + FINISH_LIMIT.toNanos();
        int unfinished;
        try {
            Thread.sleep(LINGER.toMillis());
            // This closes the listener at once, but in Java 17 it waits out its delay if there is no request.
            Background.POOL.execute(() -> server.stop((int) FINISH_LIMIT.toSeconds() + 1));
            do {
                Thread.sleep(10);
                unfinished = requests.get();
            } while (unfinished > 0 && System.nanoTime() - deadline < 0);
        } catch (InterruptedException error) {
            unfinished = requests.get();
            Thread.currentThread().interrupt();
        }
        server.stop(0);
        return unfinished;
    }
}
