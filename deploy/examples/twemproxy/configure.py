#!/usr/bin/env python3
"""Writes a twemproxy configuration that sends each key to the owner of its slot. See docs/how-to/twemproxy.md."""

import argparse
import json
import os
import stat
import sys
from pathlib import Path


def render(pool, topology):
    """Returns the configuration. Raises `ValueError` if twemproxy cannot follow the topology."""
    if topology.get("ownership"):
        raise ValueError(
            "the cluster has ownership numbers, which twemproxy cannot add to keys; "
            "run `slotkeeper cluster set NAME --plain-keys true --overlap 0s`"
        )
    # twemproxy's CRC16 has extra high bits, so the remainder is the slot only if the weights add up to 16384.
    if topology["unassigned"]:
        raise ValueError("the cluster has unassigned slots; run a plan that assigns them")
    # Ejecting a server would change the sum of the weights, and with it the server of almost every key.
    lines = [pool.rstrip(), "  hash: crc16", "  distribution: modula", "  auto_eject_hosts: false"]
    if topology["hash_tag"]:
        lines.append(f'  hash_tag: "{topology["hash_tag"]}"')
    lines.append("  servers:")
    ranges = [(first, last, shard["primary"]) for shard in topology["shards"] for first, last in shard["ranges"]]
    for first, last, node in sorted(ranges):
        # twemproxy orders the servers by name, not by line.
        server = f"{node['host']}:{node['port']}:{last - first + 1} slots-{first:05}-{last:05}"
        lines.append(f"    - {json.dumps(server)}")
    return "\n".join(lines) + "\n"


def replace_file(path, text, mode):
    temporary = path.with_name(f".{path.name}.tmp")
    with temporary.open("w") as file:
        temporary.chmod(mode)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topology", type=Path, help="the file from `slotkeeper topology watch --output-file`")
    parser.add_argument("pool", type=Path, help="the other settings of one pool, indented by two spaces")
    parser.add_argument("output", type=Path, help="the configuration to replace")
    arguments = parser.parse_args()
    try:
        text = render(arguments.pool.read_text(), json.loads(arguments.topology.read_text()))
        # The pool may contain a password, so the output gets its permissions.
        replace_file(arguments.output, text, stat.S_IMODE(arguments.pool.stat().st_mode))
    except KeyError as error:
        sys.exit(f"error: {arguments.topology} is not a topology: the field {error} is missing")
    except (OSError, ValueError) as error:
        sys.exit(f"error: cannot write {arguments.output}: {error}")


if __name__ == "__main__":
    main()
