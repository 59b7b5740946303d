/**
 * Routes keys with the topology of a slotkeeper cluster, and hands a worker's slots over.
 *
 * <p>A client needs only a {@link slotkeeper.TopologyCache}. A service that owns slots adds a
 * {@link slotkeeper.Worker}, and passes its requests through a {@link slotkeeper.Forwarder}. These classes are
 * thread-safe, and log to the {@link java.lang.System.Logger} named {@code slotkeeper}.
 */
package slotkeeper;
