"""Moves Redis values to their new owners ("Move a value" in docs/reference/cache-protocol.md). Performs no I/O."""

import time
from typing import Any, NamedTuple

import redis

from ._adapter import LOCK_TTL_SECONDS, LOCK_USABLE_SECONDS
from ._markers import Attempt
from ._redis_calls import RAW, SERVER_FAILURES, Call, Operation, T, build_call, first_error
from ._redis_markers import RedisMarkers
from ._topology import Location, Placement


class FailedMove(NamedTuple):
    error: Exception
    holder: Location | None = None
    """The source that still has the value, if one is known."""


def move_values(
    servers: RedisMarkers, attempt: Attempt, placements: list[Placement], lock_wait_seconds: float
) -> Operation[list[FailedMove | None]]:
    """Returns why each value has not moved, if so. The results mean nothing if the attempt turns out to be outdated."""
    return _gather(servers, attempt, [_move(attempt, placement, lock_wait_seconds) for placement in placements])


def _gather(servers: RedisMarkers, attempt: Attempt, operations: list[Operation[T]]) -> Operation[list[T]]:
    """Runs operations in lockstep, so that they share their round trips."""
    results: dict[int, T] = {}
    inputs: dict[int, Any] = dict.fromkeys(range(len(operations)))
    while True:
        steps: dict[int, list[Call]] = {}
        for index, received in inputs.items():
            try:
                steps[index] = operations[index].send(received)
            except StopIteration as stop:
                results[index] = stop.value
        if not steps:
            return [results[index] for index in sorted(results)]
        replies = iter((yield from servers.exchange(attempt, [call for calls in steps.values() for call in calls])))
        inputs = {index: [next(replies) for _ in calls] for index, calls in steps.items()}


def _move(attempt: Attempt, placement: Placement, lock_wait_seconds: float) -> Operation[FailedMove | None]:
    """Takes the move lock and moves the value to its owner, if a source has it."""
    owner = placement.copies[0]
    deadline = time.monotonic() + lock_wait_seconds
    while True:
        replies = yield [build_call("EXISTS", source) for source in placement.sources]
        holders = [source for source, exists in zip(placement.sources, replies, strict=True) if exists == 1]
        if error := first_error(replies):
            return FailedMove(error, *holders[:1])
        if not holders or attempt.is_outdated:
            return None
        locked_at = time.monotonic()
        (locked,) = yield [Call(owner.node, ["SET", placement.lock, 1, "NX", "EX", LOCK_TTL_SECONDS])]
        if isinstance(locked, Exception):
            return FailedMove(locked, holders[0])
        if locked:
            break
        if time.monotonic() > deadline:
            reason = _describe(holders[0], owner, "another client has the move lock")
            return FailedMove(redis.TimeoutError(reason), holders[0])
        yield []
    failure = yield from _transfer(attempt, holders, owner, locked_at)
    if _holds_lock(locked_at):
        yield [Call(owner.node, ["DEL", placement.lock])]
    return failure


def _transfer(
    attempt: Attempt, holders: list[Location], owner: Location, locked_at: float
) -> Operation[FailedMove | None]:
    """Stores the value of the first holder on the owner, and then deletes it on all holders. Needs the move lock."""
    source = holders[0]
    rejections: list[Exception] = []
    # RESTORE rejects the payloads of newer servers, and an ACL can forbid it. GET and SET can still move a string.
    for read in "DUMP", "GET":
        # A full server refuses MULTI. The lock keeps the value and its TTL together without it.
        value, ttl_ms = yield [Call(source.node, [read, source.key], RAW), build_call("PTTL", source)]
        if isinstance(ttl_ms, Exception):
            return FailedMove(ttl_ms, source)
        if attempt.is_outdated:
            return None
        if value is None or ttl_ms == -2:
            return (yield from _transfer(attempt, holders[1:], owner, locked_at)) if holders[1:] else None
        if isinstance(value, Exception):
            rejections.append(value)
            continue
        if time.monotonic() > locked_at + LOCK_USABLE_SECONDS:
            return FailedMove(redis.TimeoutError(_describe(source, owner, "the move lock is too old")), source)
        ttl_ms = 0 if ttl_ms == -1 else max(ttl_ms, 1)
        if read == "DUMP":
            (stored,) = yield [build_call("RESTORE", owner, ttl_ms, value)]
        else:
            (stored,) = yield [build_call("SET", owner, value, "NX", *(["PX", ttl_ms] if ttl_ms else []))]
        if isinstance(stored, SERVER_FAILURES):
            return FailedMove(stored, source)
        if isinstance(stored, Exception) and not str(stored).startswith("BUSYKEY"):
            rejections.append(stored)
            continue
        is_stored = stored is not None and not isinstance(stored, Exception)
        deletions = [0] if attempt.is_outdated else (yield [build_call("DEL", holder) for holder in holders])
        if is_stored and deletions[0] == 0 and _holds_lock(locked_at):
            # The overlap may have ended, or a writer without the lock has invalidated the value since it was read.
            deletions += yield [build_call("DEL", owner)]
        error = first_error(deletions)
        return FailedMove(error) if error else None
    return FailedMove(redis.ResponseError(_describe(source, owner, rejections[0])), source)


def _holds_lock(locked_at: float) -> bool:
    return time.monotonic() < locked_at + LOCK_TTL_SECONDS


def _describe(source: Location, owner: Location, reason: object) -> str:
    return f"cannot move key {source.key!r} from {source.node} to {owner.node}: {reason}"
