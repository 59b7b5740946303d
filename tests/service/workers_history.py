"""Checks a run of examples/workers. It reads the replies, the saves and the workers' logs, and asks no controller.

All times are those of the machine's wall clock. A set of slots is an integer with one bit per slot.
"""

import math
import re
from binascii import crc_hqx
from collections import defaultdict
from datetime import datetime
from typing import NamedTuple

SLOTS = 16384
ALL_SLOTS = (1 << SLOTS) - 1
LOG_LINE = re.compile(r"^(\S+)Z +\w+ (acquiring|released|cannot load) slots ([\d,-]+)", re.MULTILINE)


class WrongCountError(AssertionError):
    """An acknowledged increment was lost or doubled."""


class OverlapError(AssertionError):
    """Two workers were at work on one slot."""


class Reply(NamedTuple):
    name: str
    request: str
    value: int
    start: float
    end: float


class Save(NamedTuple):
    """`requests` has the IDs that a counter has counted, the oldest first."""

    name: str
    requests: list
    at: float


class Span(NamedTuple):
    """A time in which a worker held some slots, or in which a fault could take them from it without a release."""

    address: str
    slots: int
    start: float
    end: float

    def meets(self, other):
        return self.start < other.end and other.start < self.end and bool(self.slots & other.slots)


def parse_slots(text):
    slots = 0
    for part in text.split(","):
        first, _, last = part.partition("-")
        slots |= (2 << int(last or first)) - (1 << int(first))
    return slots


def find_slot_bit(name):
    return 1 << crc_hqx(name.encode(), 0) % SLOTS


def list_holds(address, log, killed_at):
    """Returns the spans from the start of each `acquire` to the end of its `release`, or to the worker's death."""
    events = [(at, "killed", ALL_SLOTS) for at in killed_at]
    for at, event, slots in LOG_LINE.findall(log):
        events.append((datetime.fromisoformat(f"{at}+00:00").timestamp(), event, parse_slots(slots)))
    ended, held = [], []
    for at, event, slots in sorted(events):
        if event == "acquiring":
            held.append(Span(address, slots, at, math.inf))
        else:
            ended += [hold._replace(slots=hold.slots & slots, end=at) for hold in held if hold.slots & slots]
            held = [hold._replace(slots=hold.slots & ~slots) for hold in held if hold.slots & ~slots]
    return ended + held


class History:
    def __init__(self, replies, saves, holds, faults):
        self.replies, self.saves = replies, defaultdict(list)
        for save in saves:
            self.saves[save.name].append(save)
        self.sound_holds, self.harmed_holds = [], []
        for hold in holds:
            harmed = 0
            for fault in faults:
                if fault.address == hold.address and fault.meets(hold):
                    harmed |= fault.slots & hold.slots
            if harmed:
                self.harmed_holds.append(hold._replace(slots=harmed))
            if hold.slots & ~harmed:
                self.sound_holds.append(hold._replace(slots=hold.slots & ~harmed))

    def check_exclusion(self):
        """Checks that only the victim of a fault has shared a slot, and that some worker held each counter in use."""
        held = []
        for hold in sorted(self.sound_holds, key=lambda hold: hold.start):
            held = [other for other in held if other.end > hold.start]
            for other in filter(hold.meets, held):
                slot = (hold.slots & other.slots).bit_length() - 1
                raise OverlapError(f"{hold.address} acquired slot {slot} at {hold.start}, which {other.address} held")
            held.append(hold)
        # Otherwise, a change to the format of the logs would leave nothing to compare.
        holds = self.sound_holds + self.harmed_holds
        for reply in {reply.name: reply for reply in self.replies}.values():
            assert any(map(self.find_span(reply).meets, holds)), f"no worker has logged the slot of {reply}"

    def check_replies(self):
        """Checks that the N requests for a counter got the replies 1 to N."""
        values = defaultdict(list)
        for reply in self.replies:
            values[reply.name].append(reply.value)
        for name, replies in values.items():
            if sorted(replies) != list(range(1, len(replies) + 1)):
                raise WrongCountError(f"{name} got the replies {replies}")

    def check_saves(self):
        """Checks that each save continues the previous one, and has each request at most once."""
        sent = {(reply.name, reply.request) for reply in self.replies}
        for name, saves in self.saves.items():
            previous = []
            for _, requests, at in saves:
                if requests[: len(previous)] != previous:
                    raise WrongCountError(f"the save of {name} at {at} has replaced {previous} with {requests}")
                previous = requests
            if len(set(previous)) < len(previous) or not sent >= {(name, request) for request in previous}:
                raise WrongCountError(f"{name} has counted a request twice, or one without a reply: {previous}")

    def check_losses(self):
        """Checks that the last saves lack only replies of a victim, and returns those replies."""
        lost = []
        for reply in self.replies:
            saves = self.saves[reply.name]
            if saves and saves[-1].requests[reply.value - 1 : reply.value] == [reply.request]:
                continue
            holds = list(filter(self.find_span(reply).meets, self.harmed_holds))
            if not holds:
                raise WrongCountError(f"{reply} is lost, although no fault has hit the worker of its slot")
            acquired_at = min(hold.start for hold in holds)
            saved = max((len(save.requests) for save in saves if save.at < acquired_at), default=0)
            if reply.value <= saved:
                raise WrongCountError(f"{reply} has fallen below the saved value {saved}")
            lost.append(reply)
        return lost

    @staticmethod
    def find_span(reply):
        return Span("", find_slot_bit(reply.name), reply.start, reply.end)
