"""What the memcached and Redis adapters share. docs/reference/cache-protocol.md specifies the move lock."""

import inspect
from collections.abc import Iterable

DEFAULT_TIMEOUT_SECONDS = 1.0
LOCK_TTL_SECONDS = 10
LOCK_USABLE_SECONDS = 5
LOCK_POLL_SECONDS = 0.002


def check_options(options: Iterable[str], client_class: type) -> None:
    accepted = inspect.signature(client_class).parameters
    for option in options:
        if option not in accepted:
            name = f"{client_class.__module__}.{client_class.__name__}"
            raise ValueError(f"unsupported option {option!r}: it is not an argument of the adapter or of {name}")


def check_hot_ttl(hot_ttl: object) -> None:
    if type(hot_ttl) is not int or hot_ttl < 1:
        raise ValueError(f"invalid hot_ttl {hot_ttl!r}: expected a positive whole number of seconds")
