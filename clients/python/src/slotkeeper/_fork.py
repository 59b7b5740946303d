"""Resets objects in a forked child, which inherits their sockets and locks but not their threads."""

import os
import weakref
from typing import Protocol


class _Resettable(Protocol):
    def _after_fork(self) -> None: ...


_objects: weakref.WeakSet[_Resettable] = weakref.WeakSet()


def reset_after_fork(target: _Resettable) -> None:
    _objects.add(target)


def _reset_all() -> None:
    for target in list(_objects):
        target._after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_all)
