"""How the Redis router asks for I/O.

An operation is a generator that yields a list of calls and receives their replies in the same order. The reply to a
failed call is its exception. Calls to one server run in order and in one round trip. An empty list requests a pause.
"""

from collections.abc import Generator, Sequence
from typing import Any, NamedTuple, TypeVar

import redis
from redis.client import NEVER_DECODE

from ._topology import Location, Node

SERVER_FAILURES = (redis.ConnectionError, redis.TimeoutError)
# These are connection errors in redis-py, although the server is up. Older versions lack some of them.
_CLIENT_FAULTS = tuple(
    getattr(redis.exceptions, name, redis.AuthenticationError)
    for name in ("AuthenticationError", "AuthorizationError", "ExternalAuthProviderError", "MaxConnectionsError")
)
RAW: dict[str, Any] = {NEVER_DECODE: True}


class Call(NamedTuple):
    """A command with stored keys for one server. `atomic` calls to a server form one transaction."""

    node: Node
    args: Sequence[Any]
    options: dict[str, Any] = {}
    atomic: bool = False


T = TypeVar("T")
Operation = Generator[list[Call], list[Any], T]


def is_unreachable(reply: object) -> bool:
    """Returns whether a reply is the error of a server that did not respond."""
    return isinstance(reply, SERVER_FAILURES) and not isinstance(reply, _CLIENT_FAULTS)


def build_call(name: str, location: Location, *arguments: Any) -> Call:
    return Call(location.node, [name, location.key, *arguments])


def first_error(replies: list[Any]) -> Exception | None:
    return next((reply for reply in replies if isinstance(reply, Exception)), None)


def check_replies(replies: list[Any]) -> list[Any]:
    if error := first_error(replies):
        raise error
    return replies
