package slotkeeper;

import java.util.LinkedHashSet;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** Futures that wait for some state, without a thread each. Their attempts run while the lock of that state is held. */
final class Waiters {

    private final Object lock;
    private final Set<BooleanSupplier> waiting = new LinkedHashSet<>();

    Waiters(Object lock) {
        this.lock = lock;
    }

    <T> CompletableFuture<T> await(Supplier<Optional<T>> attempt) {
        return await(attempt, unused -> {});
    }

    /**
     * Repeats an attempt after each change, until it has a result or throws {@link SlotkeeperException}.
     *
     * @param discard gets the result if the future has been cancelled or has timed out meanwhile
     */
    <T> CompletableFuture<T> await(Supplier<Optional<T>> attempt, Consumer<T> discard) {
        var future = new CompletableFuture<T>();
        synchronized (lock) {
            // Nothing depends on the future yet, so it can complete under the lock.
            if (settle(attempt, future, discard, Runnable::run)) {
                return future;
            }
            BooleanSupplier waiter = () -> settle(attempt, future, discard, Background.POOL);
            waiting.add(waiter);
            future.whenComplete((result, error) -> remove(waiter));
        }
        return future;
    }

    void review() {
        synchronized (lock) {
            waiting.removeIf(BooleanSupplier::getAsBoolean);
        }
    }

    private void remove(BooleanSupplier waiter) {
        synchronized (lock) {
            waiting.remove(waiter);
        }
    }

    private static <T> boolean settle(
        Supplier<Optional<T>> attempt,
        CompletableFuture<T> future,
        Consumer<T> discard,
        Executor executor
    ) {
        try {
            Optional<T> result = attempt.get();
            if (result.isEmpty()) {
                return false;
            }
            executor.execute(() -> {
                if (!future.complete(result.get())) {
                    discard.accept(result.get());
                }
            });
        } catch (SlotkeeperException error) {
            executor.execute(() -> future.completeExceptionally(error));
        }
        return true;
    }
}
