"""A circuit breaker for one server, so that a dead or hung server costs one timeout instead of one per request."""

import threading
import time

DELAY_MIN_SECONDS = 1.0
DELAY_PER_FAILED_SECOND = 10


class Breaker:
    """Rejects requests after a failure, except for one trial after each delay. Thread-safe, and never blocks.

    The first delay is as long as the failed request took, because one slow reply says little about a server. After a
    failed trial it is ten times as long, so a single thread spends at most a tenth of its time on a hung server.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._delay = 0.0
        self._failed_at = 0.0
        self._retry_at = 0.0

    @property
    def is_open(self) -> bool:
        """Whether the last request failed."""
        return bool(self._delay)

    def allow(self) -> bool:
        """Returns whether to send a request. If so, the caller must then record its result."""
        if not self._delay:
            return True
        with self._lock:
            now = time.monotonic()
            if now < self._retry_at:
                return False
            self._retry_at = now + self._delay
            return True

    def record_success(self) -> None:
        self._delay = 0.0

    def record_failure(self, elapsed_seconds: float) -> None:
        with self._lock:
            now = time.monotonic()
            # A request that was already in flight at the last failure is not a trial.
            is_trial = self._delay and now - elapsed_seconds > self._failed_at
            factor = DELAY_PER_FAILED_SECOND if is_trial else 1
            self._delay = max(elapsed_seconds * factor, self._delay, DELAY_MIN_SECONDS)
            self._failed_at = now
            self._retry_at = now + self._delay
