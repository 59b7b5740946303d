"""Where Redis commands have their keys. The tests compare these tables with the server's `COMMAND` reply."""

import copy
import re
from collections.abc import Sequence
from typing import Any

from redis import DataError

_READS_OF_ONE_KEY = (
    """
    ARCOUNT ARGET ARGETRANGE ARGREP ARINFO ARLASTITEMS ARLEN ARMGET ARNEXT AROP ARSCAN BITCOUNT BITFIELD_RO BITPOS
    DIGEST DUMP EXPIRETIME GEODIST GEOHASH GEOPOS GEOSEARCH GET GETBIT GETRANGE HEXISTS HEXPIRETIME HGET HGETALL HKEYS
    HLEN HMGET HPEXPIRETIME HPTTL HRANDFIELD HSCAN HSTRLEN HTTL HVALS LINDEX LLEN LPOS LRANGE PEXPIRETIME PTTL SCARD
    SISMEMBER SMEMBERS SMISMEMBER SRANDMEMBER SSCAN STRLEN SUBSTR TTL TYPE XLEN XPENDING XRANGE XREVRANGE ZCARD ZCOUNT
    ZLEXCOUNT ZMSCORE ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE
    ZREVRANK ZSCAN ZSCORE
""".split()
    + ["MEMORY USAGE", "XINFO CONSUMERS", "XINFO GROUPS", "XINFO STREAM"]
)
_WRITES_OF_ONE_KEY = (
    """
    APPEND ARDEL ARDELRANGE ARINSERT ARMSET ARRING ARSEEK ARSET BITFIELD DECR DECRBY DELEX EXPIRE EXPIREAT GEOADD GETDEL
    GETEX GETSET HDEL HEXPIRE HEXPIREAT HGETDEL HGETEX HINCRBY HINCRBYFLOAT HMSET HPERSIST HPEXPIRE HPEXPIREAT HSET
    HSETEX HSETNX INCR INCRBY INCRBYFLOAT INCREX LINSERT LPOP LPUSH LPUSHX LREM LSET LTRIM PERSIST PEXPIRE PEXPIREAT
    PFADD PSETEX RESTORE RPOP RPUSH RPUSHX SADD SET SETBIT SETEX SETNX SETRANGE SPOP SREM XACK XACKDEL XADD XAUTOCLAIM
    XCLAIM XDEL XDELEX XTRIM ZADD ZINCRBY ZPOPMAX ZPOPMIN ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE
""".split()
    + [f"XGROUP {name}" for name in "CREATE CREATECONSUMER DELCONSUMER DESTROY SETID".split()]
)
_READS_OF_ALL_ARGUMENTS = "EXISTS MGET PFCOUNT SDIFF SINTER SUNION TOUCH".split()
_READS_OF_COUNTED_KEYS = "SINTERCARD ZDIFF ZINTER ZINTERCARD ZUNION".split()

# The arguments that are keys. Index 0 is the command's name.
KEY_SLICES = {
    **dict.fromkeys(_READS_OF_ONE_KEY + _WRITES_OF_ONE_KEY + ["ZDIFFSTORE", "ZINTERSTORE", "ZUNIONSTORE"], slice(1, 2)),
    **dict.fromkeys("COPY GEOSEARCHSTORE LCS LMOVE RENAME RENAMENX RPOPLPUSH SMOVE ZRANGESTORE".split(), slice(1, 3)),
    **dict.fromkeys(_READS_OF_ALL_ARGUMENTS, slice(1, None)),
    **dict.fromkeys("DEL PFMERGE SDIFFSTORE SINTERSTORE SUNIONSTORE UNLINK".split(), slice(1, None)),
    **dict.fromkeys(["MSET", "MSETNX"], slice(1, None, 2)),
    "BITOP": slice(2, None),
}
# The index of an argument that gives the number of keys after it.
KEY_COUNT_INDEXES = {
    **dict.fromkeys(_READS_OF_COUNTED_KEYS, 1),
    **dict.fromkeys("EVAL EVAL_RO EVALSHA EVALSHA_RO FCALL FCALL_RO ZDIFFSTORE ZINTERSTORE ZUNIONSTORE".split(), 2),
}
READS = frozenset(_READS_OF_ONE_KEY + _READS_OF_ALL_ARGUMENTS + _READS_OF_COUNTED_KEYS + ["LCS"])
SPLITTABLE = frozenset(["DEL", "EXISTS", "MGET", "MSET", "TOUCH", "UNLINK"])
FLUSHES = frozenset(["FLUSHALL", "FLUSHDB"])
BROADCAST = frozenset(["PING", "SCRIPT LOAD"])

# What redis-py returns for a read of missing keys, if that is not `None`.
_MISSES: dict[str, Any] = {
    **dict.fromkeys("ARCOUNT ARLEN ARNEXT BITCOUNT EXISTS GETBIT HLEN HSTRLEN LLEN PFCOUNT SCARD".split(), 0),
    **dict.fromkeys("SINTERCARD SISMEMBER STRLEN TOUCH XLEN ZCARD ZCOUNT ZINTERCARD ZLEXCOUNT".split(), 0),
    **dict.fromkeys("EXPIRETIME PEXPIRETIME PTTL TTL".split(), -2),
    **dict.fromkeys("ARGREP ARLASTITEMS ARSCAN GEOSEARCH HKEYS HVALS KEYS LRANGE XRANGE XREVRANGE ZDIFF".split(), []),
    **dict.fromkeys("ZINTER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE".split(), []),
    **dict.fromkeys("SDIFF SINTER SMEMBERS SUNION".split(), set()),
    **dict.fromkeys("GETRANGE LCS SUBSTR".split(), b""),
    **dict.fromkeys("SCAN SSCAN ZSCAN".split(), (0, [])),
    "HEXISTS": False,
    "HGETALL": {},
    "HSCAN": (0, {}),
    "TYPE": b"none",
    "ZUNION": [],
}
# For reads with one result per argument: the index of the first such argument, and the result for a missing key.
_MISSES_PER_ARGUMENT: dict[str, tuple[int, Any]] = {
    **dict.fromkeys("ARMGET GEOHASH GEOPOS HMGET ZMSCORE".split(), (2, None)),
    **dict.fromkeys("HEXPIRETIME HPEXPIRETIME HPTTL HTTL".split(), (4, -2)),
    "MGET": (1, None),
    "SMISMEMBER": (2, 0),
}


def normalize_word(argument: Any) -> str:
    """Returns a command's name or option in upper case."""
    return (argument.decode("latin-1") if isinstance(argument, bytes) else str(argument)).upper()


def find_keys(name: str, args: Sequence[Any]) -> list[int]:
    """Returns the indexes of the keys in `args`. Raises `DataError` if the command cannot be routed."""
    if name not in KEY_SLICES and name not in KEY_COUNT_INDEXES:
        raise DataError(
            f"cannot route {name}: only commands that name all their keys, return no key names and do not block "
            "are supported here"
        )
    indexes = list(range(len(args))[KEY_SLICES.get(name, slice(0))])
    if (count_index := KEY_COUNT_INDEXES.get(name)) and count_index < len(args):
        indexes += range(len(args))[count_index + 1 :][: int(args[count_index])]
    if not indexes and name not in SPLITTABLE:
        raise DataError(f"cannot route {name}: the command has no key")
    return indexes


def replaces_value(name: str, args: Sequence[Any]) -> bool:
    """Returns whether the command leaves the same state whatever its keys held before."""
    if name == "SET":
        return all(normalize_word(option) in ("EX", "EXAT", "PX", "PXAT") for option in args[3::2])
    return name in ("DEL", "MSET", "PSETEX", "SETEX", "UNLINK")


def only_sets_ttl(name: str, args: Sequence[Any]) -> bool:
    """Returns whether the command changes nothing but a TTL, and does so without a condition."""
    return name in ("EXPIRE", "EXPIREAT", "PEXPIRE", "PEXPIREAT") and len(args) == 3


def build_miss(name: str, args: Sequence[Any]) -> Any:
    """Returns what redis-py returns for a read whose keys are missing, without decoding it."""
    if name in _MISSES_PER_ARGUMENT:
        first_index, result = _MISSES_PER_ARGUMENT[name]
        return [result] * len(args[first_index:])
    # With a count, these commands return a list in place of one result.
    if name in ("HRANDFIELD", "SRANDMEMBER", "ZRANDMEMBER") and len(args) > 2:
        return []
    if name == "LPOS" and "COUNT" in map(normalize_word, args[3:]):
        return []
    if name == "ARGETRANGE":
        return [None] * (abs(int(args[3]) - int(args[2])) + 1)
    if name == "BITPOS":
        return -1 if int(args[2]) else 0
    if name == "BITFIELD_RO":
        return [0 for argument in args[2:] if normalize_word(argument) == "GET"]
    return copy.deepcopy(_MISSES.get(name))


def compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    """Translates a pattern of `KEYS` into a regular expression."""

    def translate_member(match: re.Match[bytes]) -> bytes:
        if match["low"]:
            return b"-".join(re.escape(end) for end in sorted([match["low"], match["high"]]))
        return re.escape(match[0][-1:])

    def translate(match: re.Match[bytes]) -> bytes:
        if match["members"] is None:
            return {b"*": b".*", b"?": b"."}.get(match[0]) or re.escape(match[0][-1:])
        members = re.sub(rb"(?s)\\.|(?P<low>.)-(?P<high>.)|.", translate_member, match["members"])
        member = b"[%s]" % members if members else b"(?!)"
        return b"(?!%s)." % member if match["negated"] else member

    token = rb"(?s)\[(?P<negated>\^?)(?P<members>(?:\\.|[^]])*)]?|\\.|."
    return re.compile(re.sub(token, translate, pattern), re.DOTALL)
