"""Tests the state of a worker's slots against the rules of docs/reference/worker-protocol.md, without any I/O."""

import random

import pytest

from slotkeeper import Node, Topology
from slotkeeper._hand_over import Action, HandOver, Intent

ME, OTHER = Node("h", 1), Node("h", 2)
SLOTS = range(6)
ACQUIRE, RELEASE = Action.ACQUIRE, Action.RELEASE
SERVE = Intent.SERVE


def build(epoch, table, releasing=()):
    """`table` has the owner and number of the first slots. `releasing` has a worker, a slot and seconds per entry."""
    ranges = {ME: [], OTHER: [[len(table), 16383]]}
    for slot, (owner, _) in enumerate(table):
        ranges[owner].append([slot, slot])
    return Topology(
        {"kind": "full", "cluster_id": "c", "generation": 1, "epoch": epoch, "slots": 16384}
        | {"key_hash": "crc16-xmodem", "hash_tag": "{}", "unassigned": [], "moving": []}
        | {
            "shards": [{"id": str(n), "primary": n._asdict(), "replicas": [], "ranges": ranges[n]} for n in ranges],
            "ownership": [[slot, slot, number] for slot, (_, number) in enumerate(table)] + [[len(table), 16383, 1]],
            "releasing": [n._asdict() | {"ranges": [[s, s]], "timeout_ms": t * 1000} for n, s, t in releasing],
        }
    )


def serve(table):
    slots = HandOver(ME)
    (batch,) = slots.update(build(1, table), SERVE, 0)
    assert slots.finish(batch, True, 0) == []
    return slots


def test_slot_that_returned_unseen_is_released_first():
    slots = serve([(ME, 1), (ME, 1)])
    (release,) = slots.update(build(5, [(ME, 3), (ME, 1)]), SERVE, 1)
    assert release[:2] == (RELEASE, {0: 1})
    assert (slots.find_served(0), slots.find_served(1), slots.list_working()) == (None, 1, [(0, 1)])
    (acquire,) = slots.finish(release, True, 1)
    assert acquire[:2] == (ACQUIRE, {0: 3})


def test_timeout_starts_again_with_a_new_number():
    slots = HandOver(ME)
    assert slots.update(build(1, [(ME, 2), (ME, 2)], [(OTHER, 0, 30), (OTHER, 1, 30)]), SERVE, 100) == []
    later = build(3, [(ME, 2), (ME, 4)], [(OTHER, 0, 30), (OTHER, 1, 30)])
    assert slots.update(later, SERVE, 110) == slots.update(later, SERVE, 129.9) == []
    assert [batch.slots for batch in slots.update(later, SERVE, 130)] == [{0: 2}]
    assert [batch.slots for batch in slots.update(later, SERVE, 140)] == [{1: 4}]


@pytest.mark.parametrize(
    ("releasing", "intent", "expected"), [([], SERVE, 10), ([(ME, 0, 30)], Intent.QUIT, 10), ([(ME, 0, 30)], SERVE, 50)]
)
def test_failing_release_is_tried_ten_times_and_while_a_worker_waits(releasing, intent, expected):
    slots, lost = serve([(ME, 1)]), build(2, [(OTHER, 2)], releasing)
    attempts = 0
    for now in range(0, 250, 5):
        for release in slots.update(lost, intent, now):
            attempts += 1
            assert (release.slots, slots.finish(release, False, now)) == ({0: 1}, [])
    assert (attempts, slots.is_idle()) == (expected, expected == 10)
    assert slots.count_unsaved() == 1
    slots.forget_losses()
    assert slots.count_unsaved() == (0 if expected == 10 else 1)


@pytest.mark.parametrize(
    ("outage", "poisoned", "seconds"),
    [(0, {0}, 0.3), (0, {5000, 16383}, 0.4), (20, set(), 2), (20, {5000}, 3), (0, set(range(0, 16384, 500)), 4)],
)
def test_only_slots_that_fail_are_held_up(outage, poisoned, seconds):
    slots, document = HandOver(ME), build(1, []).document
    document["shards"][0]["ranges"], document["shards"][1]["ranges"] = [[0, 16383]], []
    topology = Topology(document)
    for now in (step / 100 for step in range(int((outage + seconds) * 100) + 1)):
        batches = slots.update(topology, SERVE, now)
        assert len(batches) <= 16
        for batch in batches:
            slots.finish(batch, now >= outage and poisoned.isdisjoint(batch.slots), now)
    assert {slot for slot in range(16384) if not slots.find_served(slot)} == poisoned


def test_delta_replaces_releasing():
    delta = {"cluster_id": "c", "generation": 1, "from": 1, "to": 2, "shards": [], "removed": [], "ranges": []}
    base, entry = build(1, [(ME, 2)], [(OTHER, 0, 30)]), {"host": "h", "port": 3, "ranges": [[4, 5]], "timeout_ms": 500}
    assert base.apply(delta | {"moving": []}).releasing == ()
    assert base.apply(delta | {"moving": [], "releasing": [entry]}).releasing == ((("h", 3), (range(4, 6),), 0.5),)


class Round:
    """The calls that repeat a failed one at the same time, or a first call."""

    def __init__(self, failures):
        self.failures, self.running, self.has_success, self.ended_at = failures, 0, False, None

    def finish(self, has_succeeded, now):
        self.running -= 1
        self.has_success |= has_succeeded
        if self.has_success:
            self.failures = 0
        if not self.running:
            self.failures += not self.has_success
            self.ended_at = now


class History:
    """Plays the controller and the application, and follows each slot by the tables of the protocol."""

    def __init__(self, seed):
        self.random, self.slots = random.Random(seed), HandOver(ME)
        self.now, self.epoch, self.intent = 0, 1, SERVE
        self.table, self.releasing = [(ME, 1)] * len(SLOTS), []
        self.first_seen, self.running, self.jobs = {}, [], []
        # The state and the number of each slot that is not idle, and the latest round of each slot.
        self.states, self.rounds = {}, {}
        self.lost = set()
        self.publish()

    def find_wanted(self, slot):
        owner, number = self.table[slot]
        if owner == ME and self.intent is SERVE:
            waited = self.now - self.first_seen[slot, number]
            if all(waited >= seconds for _, listed, seconds in self.releasing if listed == slot):
                return number

    def publish(self):
        for slot, (_, number) in enumerate(self.table):
            self.first_seen.setdefault((slot, number), self.now)
        self.topology = build(self.epoch, self.table, self.releasing)
        self.update()

    def update(self):
        self.check(self.slots.update(self.topology, self.intent, self.now))

    def change(self):
        # The worker sees only the last of these versions.
        for _ in range(self.random.randint(1, 3)):
            self.epoch += 1
            self.releasing = [entry for entry in self.releasing if self.random.random() < 0.7]
            for slot in self.random.sample(SLOTS, self.random.randint(0, 2)):
                owner, _ = self.table[slot]
                self.table[slot] = ME if owner == OTHER else OTHER, self.epoch
                if self.random.random() < 0.8:
                    self.releasing.append((owner, slot, self.random.choice([5, 30])))
        self.publish()

    def wait(self):
        self.now += self.random.choice([0.125, 1, 5, 30])
        self.update()

    def toggle(self):
        self.intent = self.random.choice([SERVE, SERVE, SERVE, Intent.PAUSE])
        self.update()

    def begin_job(self):
        if self.slots.find_served(slot := self.random.choice(SLOTS)):
            self.slots.begin_job(slot)
            self.jobs.append(slot)

    def end_job(self):
        if self.jobs:
            self.check(self.slots.end_job(self.jobs.pop(self.random.randrange(len(self.jobs)))))

    def finish(self, failure_rate=0.3):
        if self.running:
            batch = self.running.pop(self.random.randrange(len(self.running)))
            has_succeeded = self.random.random() >= failure_rate
            self.rounds[min(batch.slots)].finish(has_succeeded, self.now)
            for slot, number in batch.slots.items():
                if not has_succeeded:
                    self.states[slot] = f"failed {batch.action.value}", number
                elif batch.action is ACQUIRE:
                    self.states[slot] = "served", number
                else:
                    del self.states[slot]
            self.drop_needless()
            ended, failed = self.rounds[min(batch.slots)], f"failed {batch.action.value}"
            paused = {s: self.rounds[s] for s in self.states if self.states[s][0] == failed}
            paused = {slot: round_ for slot, round_ in paused.items() if not round_.running}
            if ended in paused.values():
                ended.failures = min(round_.failures for round_ in paused.values())
                ended.ended_at = min(round_.ended_at for round_ in paused.values())
                self.rounds |= dict.fromkeys(paused, ended)
            self.check(self.slots.finish(batch, has_succeeded, self.now))

    def list_awaited(self):
        return {slot for node, slot, _ in self.releasing if node == ME}

    def drop_needless(self):
        awaited = self.list_awaited()
        for slot, (state, number) in list(self.states.items()):
            if (state == "failed acquire" and self.find_wanted(slot) != number) or (
                state == "failed release" and slot not in awaited and self.rounds[slot].failures >= 10
            ):
                del self.states[slot]
                if state == "failed release":
                    self.lost.add(slot)

    def check(self, batches):
        self.drop_needless()
        successors = {}
        for batch in batches:
            assert batch.slots
            current = Round(0)
            self.running.append(batch)
            for slot, number in batch.slots.items():
                state = self.states.get(slot)
                assert slot not in self.jobs
                if state == (f"failed {batch.action.value}", number):
                    previous = self.rounds[slot]
                    assert not previous.running and self.now > previous.ended_at
                    current = successors.setdefault(previous, Round(previous.failures))
                elif batch.action is ACQUIRE:
                    assert state is None and self.find_wanted(slot) == number
                else:
                    assert state == ("served", number) and self.find_wanted(slot) != number
                self.states[slot], self.rounds[slot] = ("running", number), current
            current.running += 1
        for slot in SLOTS:
            (state, number), wanted = self.states.get(slot, ("idle", None)), self.find_wanted(slot)
            assert self.slots.find_served(slot) == (number if state == "served" and number == wanted else None)
            # Nothing that could start is left waiting.
            assert not (state == "idle" and wanted)
            assert not (state == "served" and number != wanted and slot not in self.jobs)
            if state.startswith("failed"):
                assert self.rounds[slot].running or self.now < self.rounds[slot].ended_at + 5
        working = [slot for first, last in self.slots.list_working() for slot in range(first, last + 1)]
        assert working == sorted(self.states)
        assert self.slots.count_unsaved() == len(self.lost | set(self.states))
        assert self.slots.running_releases == sum(batch.action is RELEASE for batch in self.running)
        is_owner = any(owner == ME for owner, _ in self.table)
        assert self.slots.is_relieved() == (not (is_owner or self.list_awaited() or self.states))


@pytest.mark.parametrize("seed", range(30))
def test_random_history_follows_the_protocol(seed):
    history = History(seed)
    steps = [history.change, history.wait, history.toggle, history.begin_job, history.end_job, history.finish]
    for step in history.random.choices(steps, [2, 2, 0.5, 4, 2, 6], k=600):
        step()
    history.intent, history.releasing, history.now = SERVE, [], history.now + 5
    history.publish()
    while history.jobs or history.running:
        history.end_job()
        history.finish(failure_rate=0)
        history.now += 5
        history.update()
    expected = [number if owner == ME else None for owner, number in history.table]
    assert [history.slots.find_served(slot) for slot in SLOTS] == expected
