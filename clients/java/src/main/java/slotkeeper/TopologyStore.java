package slotkeeper;

import static slotkeeper.Background.LOG;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.UnaryOperator;

/** Holds the newest topology, which several threads may fetch at once. Only writers lock it, and may then do I/O. */
final class TopologyStore {

    private final Optional<TopologyFile> file;
    private final List<Runnable> listeners = new CopyOnWriteArrayList<>();
    private volatile Topology current;
    private volatile Long confirmedAt;
    private volatile boolean closed;
    private boolean hasHadResponse;

    TopologyStore(Optional<TopologyFile> file) {
        this.file = file;
    }

    /** Returns null before the first topology. */
    Topology current() {
        return current;
    }

    Optional<Duration> age() {
        return Optional.ofNullable(confirmedAt).map(at -> Duration.ofNanos(System.nanoTime() - at));
    }

    boolean isClosed() {
        return closed;
    }

    /** The listener runs after each change, and must not block. */
    void addListener(Runnable listener) {
        listeners.add(listener);
    }

    /**
     * Takes the topology that a member has sent or confirmed, or throws if that member must be left.
     *
     * @param askOthers improves the first response. Other responses wait for that, so none is used before it.
     */
    synchronized void accept(Topology offered, boolean isFresh, UnaryOperator<Topology> askOthers) {
        if (closed) {
            return;
        }
        Topology known = current;
        if (known == null) {
            known = file
                .flatMap(TopologyFile::load)
                .filter(saved -> saved.supersedes(offered))
                .orElse(offered);
        }
        known.requireSameCluster(offered);
        Topology newest = offered.supersedes(known) ? offered : known;
        if (!hasHadResponse) {
            newest = askOthers.apply(newest);
            hasHadResponse = true;
        }
        boolean isAbandoned = offered.version().generation() < newest.version().generation();
        if (isFresh && !isAbandoned) {
            confirmedAt = System.nanoTime();
        }
        if (newest != current) {
            publish(newest);
            file.ifPresent(target -> target.save(current));
        }
        if (isAbandoned) {
            throw new SlotkeeperException(
                "the member has version " +
                    offered.version() +
                    ", which is of an older generation than " +
                    newest.version()
            );
        }
    }

    /** The file may be old, so this is for when the controllers have had their chance to respond. */
    synchronized void fallBackToFile() {
        if (current == null && !closed) {
            file.flatMap(TopologyFile::load).ifPresent(saved -> {
                LOG.log(
                    Level.WARNING,
                    "no controller has sent a topology; using " + saved + " from " + file.get().path()
                );
                publish(saved);
            });
        }
    }

    /** Waits for a write of the file that is in progress. */
    synchronized void close() {
        closed = true;
        listeners.forEach(Runnable::run);
    }

    private void publish(Topology topology) {
        current = topology;
        listeners.forEach(Runnable::run);
    }
}
