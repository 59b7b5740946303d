/** `setTimeout` fires at once for a longer delay. */
export const TIMER_MAX_MS = 2 ** 31 - 1;

export interface WaitOptions {
  timeoutMs?: number | undefined;
  signal?: AbortSignal | undefined;
}

/** Lets tasks wait for a state whose owner calls `notify` after each change. */
export class Condition {
  readonly #waiters = new Set<() => void>();

  notify(): void {
    for (const waiter of this.#waiters) waiter();
  }

  /**
   * Resolves to the first truthy result of `poll`, or to `undefined` after the timeout. Rejects if `poll` throws or the
   * signal aborts. `poll` runs within `notify`, so it can act before the state changes again.
   */
  async until<T>(poll: () => T | false | undefined, options: WaitOptions = {}): Promise<T | undefined> {
    const { timeoutMs = Number.POSITIVE_INFINITY, signal } = options;
    signal?.throwIfAborted();
    return (
      poll() ||
      new Promise((resolve, reject) => {
        const settle = <V>(action: (value: V) => void, value: V): void => {
          this.#waiters.delete(waiter);
          clearTimeout(timer);
          signal?.removeEventListener("abort", abort);
          action(value);
        };
        const waiter = (): void => {
          try {
            const result = poll();
            if (result) settle(resolve, result);
          } catch (error) {
            settle(reject, error);
          }
        };
        const abort = (): void => settle(reject, signal?.reason);
        const timer =
          timeoutMs > TIMER_MAX_MS ? undefined : setTimeout(() => settle(resolve, undefined), Math.max(timeoutMs, 0));
        signal?.addEventListener("abort", abort);
        this.#waiters.add(waiter);
      })
    );
  }
}
