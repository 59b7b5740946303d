"""The topology file format, which docs/reference/client-protocol.md specifies."""

import hashlib
import json
import os
import secrets
from pathlib import Path

from ._errors import InvalidTopologyError
from ._topology import Topology


def read_topology_file(path: str | os.PathLike[str]) -> Topology:
    """Reads the file of a client or of `slotkeeper topology watch`. Raises `OSError` or `InvalidTopologyError`."""
    first_line, _, rest = Path(path).read_bytes().partition(b"\n")
    if first_line != _checksum_line(rest):
        raise InvalidTopologyError("the checksum is missing or does not match")
    try:
        return Topology(json.loads(b"{" + rest))
    except ValueError as error:
        raise InvalidTopologyError(f"invalid JSON: {error}") from error


def write_topology_file(path: Path, topology: Topology) -> None:
    # The checksum line supplies the opening brace.
    rest = json.dumps(topology.document).encode()[1:] + b"\n"
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        with temporary.open("xb") as file:
            file.write(_checksum_line(rest) + b"\n" + rest)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _checksum_line(rest: bytes) -> bytes:
    return b'{"sha256":"%s",' % hashlib.sha256(rest).hexdigest().encode()
