"""The state of a worker's slots, as in docs/reference/worker-protocol.md. Performs no I/O and reads no clock."""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from math import inf
from typing import NamedTuple

from ._topology import Node, Topology

# All times are in seconds.
RETRY_DELAYS = 0.1, 0.2, 0.5, 1.0, 2.0


class Action(Enum):
    ACQUIRE = "acquire"
    RELEASE = "release"


class Intent(Enum):
    """Whether a worker wants its slots at all."""

    SERVE = "serve"
    # It wants no slot for now.
    PAUSE = "pause"
    # It wants no slot and is about to exit, so a release gets only one more attempt.
    QUIT = "quit"


class Batch(NamedTuple):
    """One call of the application. `slots` maps slots to ownership numbers."""

    action: Action
    slots: dict[int, int]
    failures: int = 0


class HandOver:
    """Decides which slots a worker acquires, serves and releases.

    The caller runs each batch that a method returns, and passes it to `finish`. Running batches never share a slot.
    """

    def __init__(self, address: Node) -> None:
        self._address = address
        self.topology: Topology | None = None
        self.intent = Intent.PAUSE
        self.owned: dict[int, int] = {}
        self.running_releases = 0
        self._owned_since: dict[int, float] = {}
        self._wanted: dict[int, int] = {}
        self._wanted_changes_at = inf
        # The slots for which `releasing` names this worker.
        self._awaited: set[int] = set()
        # Each of these is served, in a running batch, or in a batch that waits for its retry.
        self._working: set[int] = set()
        self._served: dict[int, int] = {}
        self._retries: list[tuple[float, Batch]] = []
        self._jobs: dict[int, int] = {}

    def update(self, topology: Topology | None, intent: Intent, now: float) -> list[Batch]:
        """Applies the newest topology, and the passing of time."""
        if topology is self.topology and intent is self.intent and not self.is_due(now):
            return []
        if topology and topology is not self.topology:
            self._adopt(topology, now)
        self.intent = intent
        self._choose_wanted(now)
        return self._review_retries(now) + self._start_releases(self._served) + self._start_acquisitions(self._wanted)

    def is_due(self, now: float) -> bool:
        """Returns whether `update` has something to do although nothing but the time has changed."""
        return now >= self._wanted_changes_at or any(now >= due for due, _ in self._retries)

    def finish(self, batch: Batch, has_succeeded: bool, now: float) -> list[Batch]:
        if batch.action is Action.RELEASE:
            self.running_releases -= 1
        if has_succeeded and batch.action is Action.ACQUIRE:
            self._served.update(batch.slots)
            return self._start_releases(batch.slots)
        if has_succeeded or self.intent is Intent.QUIT:
            self._working.difference_update(batch.slots)
        elif retry := self._keep_needed(batch):
            delay = RETRY_DELAYS[min(batch.failures, len(RETRY_DELAYS) - 1)]
            self._retries.append((now + delay, retry._replace(failures=batch.failures + 1)))
        return self._start_acquisitions(batch.slots)

    def find_served(self, slot: int) -> int | None:
        """Returns the slot's ownership number if new work may start on it."""
        number = self._served.get(slot)
        return number if number == self._wanted.get(slot) else None

    def begin_job(self, slot: int) -> None:
        """The slot must have passed `find_served`, or have another job in progress."""
        self._jobs[slot] = self._jobs.get(slot, 0) + 1

    def end_job(self, slot: int) -> list[Batch]:
        if others := self._jobs.pop(slot) - 1:
            self._jobs[slot] = others
        return [] if self.find_served(slot) else self._start_releases([slot])

    def list_working(self) -> list[tuple[int, int]]:
        """Returns the slots that are not idle, as ascending inclusive ranges."""
        working = self._working
        firsts = sorted([slot for slot in working if slot - 1 not in working])
        lasts = sorted([slot for slot in working if slot + 1 not in working])
        return list(zip(firsts, lasts, strict=True))

    def is_idle(self) -> bool:
        return not self._working

    def is_relieved(self) -> bool:
        """Returns whether the worker can exit without anybody waiting for it."""
        return not (self.owned or self._working or self._awaited)

    def _adopt(self, topology: Topology, now: float) -> None:
        before, since = self.owned, self._owned_since
        self.topology, self.owned = topology, topology.list_owned(self._address)
        if self.owned != before:
            self._owned_since = {
                slot: since[slot] if before.get(slot) == number else now for slot, number in self.owned.items()
            }
        entries = [entry for entry in topology.releasing if entry.node == self._address]
        self._awaited = set().union(*(slots for entry in entries for slots in entry.ranges))

    def _choose_wanted(self, now: float) -> None:
        self._wanted, self._wanted_changes_at = {}, inf
        if self.topology is None or self.intent is not Intent.SERVE:
            return
        self._wanted = self.owned.copy()
        for _, ranges, timeout in self.topology.releasing:
            for slots in ranges:
                for slot in self.owned.keys() & slots:
                    if now < (ends_at := self._owned_since[slot] + timeout):
                        self._wanted.pop(slot, None)
                        if ends_at < self._wanted_changes_at:
                            self._wanted_changes_at = ends_at

    def _review_retries(self, now: float) -> list[Batch]:
        retries, self._retries = self._retries, []
        batches = []
        for due, failed in retries:
            if batch := self._keep_needed(failed):
                if now >= due or self.intent is Intent.QUIT:
                    batches += self._start(batch)
                else:
                    self._retries.append((due, batch))
        return batches

    def _keep_needed(self, failed: Batch) -> Batch | None:
        """Returns the part of a failed batch that is worth a retry. The other slots become idle."""
        if failed.action is Action.ACQUIRE:
            slots = {slot: number for slot, number in failed.slots.items() if self._wanted.get(slot) == number}
        else:
            slots = {slot: number for slot, number in failed.slots.items() if slot in self._awaited}
        self._working -= failed.slots.keys() - slots.keys()
        return failed._replace(slots=slots) if slots else None

    def _start_acquisitions(self, candidates: Collection[int]) -> list[Batch]:
        wanted, working = self._wanted, self._working
        slots = {slot: wanted[slot] for slot in candidates if slot not in working and slot in wanted}
        working.update(slots)
        return self._start(Batch(Action.ACQUIRE, slots))

    def _start_releases(self, candidates: Collection[int]) -> list[Batch]:
        served, wanted, jobs = self._served, self._wanted, self._jobs
        slots = {slot: served[slot] for slot in candidates if served[slot] != wanted.get(slot) and slot not in jobs}
        for slot in slots:
            del served[slot]
        return self._start(Batch(Action.RELEASE, slots))

    def _start(self, batch: Batch) -> list[Batch]:
        if not batch.slots:
            return []
        if batch.action is Action.RELEASE:
            self.running_releases += 1
        return [batch]
