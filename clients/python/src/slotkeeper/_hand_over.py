"""The state of a worker's slots, as in docs/reference/worker-protocol.md. Performs no I/O and reads no clock."""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum
from math import inf
from typing import NamedTuple

from ._rounds import Rounds
from ._topology import SLOTS, Node, Topology

# All times are in seconds.
RETRY_DELAYS = 0.1, 0.2, 0.5, 1.0, 2.0
# The pause after a round in which a call has succeeded, which rules out an outage.
PROGRESS_DELAY = 0.05
# A release is tried this often even if no other worker waits for it, because giving up loses the state.
RELEASE_ATTEMPTS_MIN = 10
# A set of slots, with one bit for each. A change can then move thousands of slots without a loop over them.
Mask = int


class Action(Enum):
    ACQUIRE = "acquire"
    RELEASE = "release"


class Intent(Enum):
    """Whether a worker wants its slots at all."""

    SERVE = "serve"
    # It wants no slot for now.
    PAUSE = "pause"
    # It wants no slot and is about to exit, so it does not retry a release for as long as others wait.
    QUIT = "quit"


class Batch(NamedTuple):
    """One call of the application. `slots` maps the slots of `mask` to ownership numbers."""

    action: Action
    slots: dict[int, int]
    mask: Mask
    failures: int
    rounds: Rounds


class _Retry(NamedTuple):
    due: float
    action: Action
    mask: Mask


class HandOver:
    """Decides which slots a worker acquires, serves and releases.

    The caller runs each batch that a method returns, and passes it to `finish`. Running batches never share a slot.
    """

    def __init__(self, address: Node) -> None:
        self._address = address
        self.topology: Topology | None = None
        self.intent = Intent.PAUSE
        self.running_releases = 0
        self._owned_by_number: dict[int, Mask] = {}
        # The owned slots, by the time at which the worker first saw them under their number.
        self._arrivals: list[tuple[float, Mask]] = []
        self._wanted: Mask = 0
        self._wanted_changes_at = inf
        # The slots for which `releasing` names this worker.
        self._awaited: Mask = 0
        # Each of these is served, in a running batch, or waiting for a retry.
        self._working: Mask = 0
        # The number under which each working slot was acquired, and the slots that are no longer owned under it.
        self._numbers = [0] * SLOTS
        self._outdated: Mask = 0
        self._served: Mask = 0
        # The served slots on which new work may start.
        self._open: Mask = 0
        self._retries: dict[Rounds, _Retry] = {}
        # The slots whose release was given up since `forget_losses`.
        self._lost: Mask = 0
        self._jobs: dict[int, int] = {}

    def update(self, topology: Topology | None, intent: Intent, now: float) -> list[Batch]:
        """Applies the newest topology, and the passing of time."""
        if topology is self.topology and intent is self.intent and not self.is_due(now):
            return []
        if topology and topology is not self.topology:
            self._adopt(topology, now)
        self.intent = intent
        self._choose_wanted(now)
        return self._review_retries(now) + self._reconcile(self._served)

    def is_due(self, now: float) -> bool:
        """Returns whether `update` has something to do although nothing but the time has changed."""
        return now >= self._wanted_changes_at or any(now >= retry.due for retry in self._retries.values())

    def finish(self, batch: Batch, has_succeeded: bool, now: float) -> list[Batch]:
        if batch.action is Action.RELEASE:
            self.running_releases -= 1
        if has_succeeded and batch.action is Action.ACQUIRE:
            self._served |= batch.mask
        elif has_succeeded:
            self._working &= ~batch.mask
        rounds = batch.rounds
        rounds.finish(has_succeeded)
        failed = 0 if has_succeeded else batch.mask
        if earlier := self._retries.pop(rounds, None):
            failed |= earlier.mask
        if mask := self._keep_needed(batch.action, failed, rounds.failures):
            self._schedule(rounds, _Retry(now + _choose_delay(rounds), batch.action, mask))
        return self._reconcile(batch.mask)

    def find_served(self, slot: int) -> int | None:
        """Returns the slot's ownership number if new work may start on it."""
        return self._numbers[slot] if self._open >> slot & 1 else None

    def begin_job(self, slot: int) -> None:
        """The slot must have passed `find_served`, or have another job in progress."""
        self._jobs[slot] = self._jobs.get(slot, 0) + 1

    def end_job(self, slot: int) -> list[Batch]:
        if others := self._jobs.pop(slot) - 1:
            self._jobs[slot] = others
            return []
        return [] if self._served == self._open or self.find_served(slot) else self._start_release(1 << slot)

    def list_working(self) -> list[tuple[int, int]]:
        """Returns the slots that are not idle, as ascending inclusive ranges."""
        return [(slots[0], slots[-1]) for slots in _list_ranges(self._working)]

    def is_idle(self) -> bool:
        return not self._working

    def forget_losses(self) -> None:
        self._lost = 0

    def count_unsaved(self) -> int:
        """Returns how many slots have lost their state, or would lose it in an exit now."""
        return (self._lost | self._working).bit_count()

    def owns_slots(self) -> bool:
        return bool(self._owned_by_number)

    def is_relieved(self) -> bool:
        """Returns whether the worker can exit without anybody waiting for it."""
        return not (self.owns_slots() or self._working or self._awaited)

    def _adopt(self, topology: Topology, now: float) -> None:
        by_number: dict[int, Mask] = {}
        for slots, number in topology.list_owned_ranges(self._address):
            by_number[number] = by_number.get(number, 0) | _build_mask([slots])
        kept = _unite(mask & self._owned_by_number.get(number, 0) for number, mask in by_number.items())
        arrivals = [(at, mask & kept) for at, mask in self._arrivals] + [(now, _unite(by_number.values()) & ~kept)]
        self._arrivals = [(at, mask) for at, mask in arrivals if mask]
        self._outdated |= self._working & ~kept
        self._awaited = _unite(_build_mask(entry.ranges) for entry in topology.releasing if entry.node == self._address)
        self.topology, self._owned_by_number = topology, by_number

    def _choose_wanted(self, now: float) -> None:
        self._wanted, self._wanted_changes_at = 0, inf
        if self.topology is None or self.intent is not Intent.SERVE:
            return
        self._wanted = _unite(self._owned_by_number.values())
        for _, ranges, timeout in self.topology.releasing:
            listed = _build_mask(ranges)
            for at, mask in self._arrivals:
                if now < at + timeout and (blocked := mask & listed):
                    self._wanted &= ~blocked
                    self._wanted_changes_at = min(self._wanted_changes_at, at + timeout)

    def _schedule(self, rounds: Rounds, retry: _Retry) -> None:
        """Slots that pause at the same time share their next round, so that many batches do not multiply the calls."""
        for other, waiting in list(self._retries.items()):
            if waiting.action is retry.action and not (rounds.running or other.running):
                del self._retries[other]
                rounds.absorb(other)
                retry = _Retry(min(retry.due, waiting.due), retry.action, retry.mask | waiting.mask)
        self._retries[rounds] = retry

    def _review_retries(self, now: float) -> list[Batch]:
        retries, self._retries = self._retries, {}
        batches = []
        for rounds, retry in retries.items():
            if mask := self._keep_needed(retry.action, retry.mask, rounds.failures):
                if now >= retry.due:
                    for part in rounds.cut([slot for slots in _list_ranges(mask) for slot in slots]):
                        batches += self._start(retry.action, _unite(1 << slot for slot in part), rounds)
                else:
                    self._retries[rounds] = retry._replace(mask=mask)
        return batches

    def _keep_needed(self, action: Action, failed: Mask, failures: int) -> Mask:
        """Returns the slots of a failed batch that are worth a retry. The others become idle."""
        if action is Action.ACQUIRE:
            needed = failed & self._wanted & ~self._outdated
        elif failures < RELEASE_ATTEMPTS_MIN:
            needed = failed
        else:
            needed = 0 if self.intent is Intent.QUIT else failed & self._awaited
            self._lost |= failed & ~needed
        self._working &= ~failed | needed
        return needed

    def _reconcile(self, candidates: Mask) -> list[Batch]:
        """Only `candidates` can be released, so that the end of each release does not cost a look at all jobs."""
        self._open = self._served & self._wanted & ~self._outdated
        if closed := candidates & self._served & ~self._open:
            closed &= ~_unite(1 << slot for slot in self._jobs)
        return self._start_release(closed) + self._start_acquisition(self._wanted & ~self._working)

    def _start_acquisition(self, mask: Mask) -> list[Batch]:
        if self.topology:
            for slots in _list_ranges(mask):
                self._numbers[slots.start : slots.stop] = map(self.topology.ownership, slots)
        self._working |= mask
        self._outdated &= ~mask
        return self._start(Action.ACQUIRE, mask)

    def _start_release(self, mask: Mask) -> list[Batch]:
        self._served &= ~mask
        return self._start(Action.RELEASE, mask)

    def _start(self, action: Action, mask: Mask, rounds: Rounds | None = None) -> list[Batch]:
        if not mask:
            return []
        if action is Action.RELEASE:
            self.running_releases += 1
        numbers: dict[int, int] = {}
        for slots in _list_ranges(mask):
            numbers.update(enumerate(self._numbers[slots.start : slots.stop], slots.start))
        rounds = rounds or Rounds()
        return [Batch(action, numbers, mask, rounds.failures, rounds)]


def _choose_delay(rounds: Rounds) -> float:
    if rounds.running:
        return inf
    return RETRY_DELAYS[min(rounds.failures, len(RETRY_DELAYS)) - 1] if rounds.failures else PROGRESS_DELAY


def _unite(masks: Iterable[Mask]) -> Mask:
    union = 0
    for mask in masks:
        union |= mask
    return union


def _build_mask(ranges: Iterable[range]) -> Mask:
    return _unite((1 << len(slots)) - 1 << slots.start for slots in ranges)


def _list_ranges(mask: Mask) -> list[range]:
    return [range(*run.span()) for run in re.finditer("1+", f"{mask:b}"[::-1])]
