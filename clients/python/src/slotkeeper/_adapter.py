"""What the memcached and Redis adapters share. docs/reference/client-protocol.md specifies the move lock."""

DEFAULT_TIMEOUT_SECONDS = 1.0
LOCK_TTL_SECONDS = 10
LOCK_USABLE_SECONDS = 5
LOCK_POLL_SECONDS = 0.002


def check_hot_ttl(hot_ttl: object) -> None:
    if type(hot_ttl) is not int or hot_ttl < 1:
        raise ValueError(f"invalid hot_ttl {hot_ttl!r}: expected a positive whole number of seconds")
