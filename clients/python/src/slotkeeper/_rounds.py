"""Cuts the slots of a failed callback into smaller calls. See "Failed callbacks" in the worker protocol."""

from __future__ import annotations

from bisect import bisect_left

from ._topology import SLOTS

CALLS_MAX = 16


class Rounds:
    """One call of the application and its repetitions. The first round is that call alone."""

    def __init__(self) -> None:
        self.running = 1
        # The rounds in a row in which no call has succeeded.
        self.failures = 0
        self._successes = 0
        self._size = SLOTS
        self._first_slot = 0

    def finish(self, has_succeeded: bool) -> None:
        """Records the end of one call."""
        self.running -= 1
        if has_succeeded:
            self._successes += 1
            self.failures = 0
        elif not (self.running or self._successes):
            self.failures += 1

    def absorb(self, other: Rounds) -> None:
        """Takes over the slots of `other`. None of them gets fewer tries for that."""
        self.failures = min(self.failures, other.failures)

    def cut(self, slots: list[int]) -> list[list[int]]:
        """Begins a round for the ascending `slots`, and returns the slots of each of its calls."""
        size = self._size * 2 if self._successes >= CALLS_MAX // 2 else max(self._size // 2, 1)
        self._size = min(size, -(-len(slots) // CALLS_MAX))
        turn = bisect_left(slots, self._first_slot)
        queue = slots[turn:] + slots[:turn]
        starts = range(0, len(queue), self._size)[:CALLS_MAX]
        # The last call takes the rest, so that one round is enough after an outage. The next round begins there.
        self._first_slot = queue[starts[-1]]
        self.running, self._successes = len(starts), 0
        return [sorted(queue[start:end]) for start, end in zip(starts, [*starts[1:], len(queue)], strict=True)]
