"""The controller's probe of a worker, and the reply. Performs no I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, Protocol

from ._topology import Version

# With this limit, a report stays below 256 KiB even if every other slot is working.
ERROR_MAX_CHARACTERS = 1000


class Headers(Protocol):
    """A mapping, or the headers of a web framework."""

    def items(self) -> Iterable[tuple[str, str]]: ...


class Probe(NamedTuple):
    """The headers of a probe. Each can be missing."""

    node: str | None
    cluster_id: str | None
    version: Version | None


class ProbeReply(NamedTuple):
    """The HTTP response to the controller's probe."""

    status: int
    content_type: str
    body: bytes


def parse_probe(headers: Headers) -> Probe:
    values = {name.lower(): value for name, value in headers.items()}
    version = None
    # The version only spares the controller another probe, so an invalid one is no reason to fail.
    with suppress(ValueError):
        version = Version.parse(values.get("slotkeeper-version", ""))
    return Probe(values.get("slotkeeper-node"), values.get("slotkeeper-cluster"), version)


def build_refusal(reason: str) -> ProbeReply:
    return ProbeReply(503, "text/plain; charset=utf-8", reason.encode())


def build_report(
    version: Version | None, working: list[tuple[int, int]], is_stopping: bool, error: str | None
) -> ProbeReply:
    report = {"version": version and str(version), "working": working, "stopping": is_stopping}
    if error is not None:
        report["error"] = error[:ERROR_MAX_CHARACTERS]
    body = json.dumps(report, separators=(",", ":")).encode()
    return ProbeReply(200 if error is None else 503, "application/vnd.slotkeeper.worker+json", body)
