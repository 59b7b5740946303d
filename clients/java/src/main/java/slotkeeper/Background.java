package slotkeeper;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** The log and the threads of this library. They are daemons, and end when they have been idle for a minute. */
final class Background {

    static final System.Logger LOG = System.getLogger("slotkeeper");
    /** The pool is unbounded, because a callback that hangs must delay only its own slots. */
    static final Executor POOL = Executors.newCachedThreadPool(Background::newDaemon);

    private static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(1, Background::newDaemon);

    static {
        TIMER.setRemoveOnCancelPolicy(true);
        TIMER.setKeepAliveTime(1, TimeUnit.MINUTES);
        TIMER.allowCoreThreadTimeOut(true);
    }

    private Background() {}

    static Future<?> schedule(Duration delay, Runnable task) {
        return TIMER.schedule(() -> POOL.execute(task), TimeUnit.NANOSECONDS.convert(delay), TimeUnit.NANOSECONDS);
    }

    /** Runs a task unless the future completes in time. */
    static void unlessDone(CompletableFuture<?> future, Duration limit, Runnable task) {
        if (!future.isDone()) {
            Future<?> timer = schedule(limit, task);
            future.whenComplete((result, error) -> timer.cancel(false));
        }
    }

    private static Thread newDaemon(Runnable task) {
        var thread = new Thread(task, "slotkeeper");
        thread.setDaemon(true);
        return thread;
    }
}
