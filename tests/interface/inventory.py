#!/usr/bin/env python3
"""Records the public names of a release, or checks that a build still has those of every recorded release.

An inventory in tests/fixtures/interfaces/ has one name per line, and never changes. See
docs/decisions/0004-versions.md.
"""

import argparse
import gzip
import json
import os
import re
import subprocess
import sys
import tempfile
import urllib.request
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.group import HTTP
from support.processes import ROOT, Processes, eventually, free_port

INVENTORIES = ROOT / "tests/fixtures/interfaces"
# The compatibility promise lets a release retire only these, and the changelog must then name them.
RETIRABLE_KINDS = ("command", "flag", "flag-value", "variable")
METHODS = ("get", "head", "post", "put", "patch", "delete")
# These fields can gain values at any time, so their descriptions list the values instead of an `enum`.
OPEN_ENUM_FIELDS = (".code", ".state_reason")
# slotkeeper would take settings from these variables.
ENV = {name: value for name, value in os.environ.items() if not name.startswith("SLOTKEEPER_")}


@dataclass
class Interface:
    """What a build says about itself."""

    openapi: dict
    # The long help of each command by its words, such as "slotkeeper plan create".
    help_pages: dict
    # The response of /metrics. A metric without a series has only its type there.
    scrape: str
    # Other tests keep these three files current.
    metric_labels: str
    exit_codes: str
    findings: str


def list_subcommands(page):
    sections = re.findall(r"^(\S.*):\n((?:  .*\n)+)", page, re.MULTILINE)
    lists = [body for title, body in sections if not title.startswith("Example")]
    return [name for body in lists for name in re.findall(r"^  ([a-z][\w-]*)  ", body, re.MULTILINE) if name != "help"]


def read_help_pages(binary, words=()):
    page = subprocess.check_output([binary, *words, "--help"], text=True, env=ENV)
    pages = {" ".join(["slotkeeper", *words]): page}
    for name in list_subcommands(page):
        pages |= read_help_pages(binary, (*words, name))
    return pages


def read_interface(binary, sources=ROOT):
    """Asks `binary`, which was built from `sources`."""
    with tempfile.TemporaryDirectory() as directory, Processes(directory, ENV) as processes:
        address = f"127.0.0.1:{free_port()}"
        options = ["--data-dir=data", f"--listen={address}", f"--admin-token-file={processes.token_file}"]
        processes.spawn("member", binary, "serve", *options)

        def get(path):
            headers = {"Authorization": f"Bearer {processes.token_file.read_text().strip()}"}
            with HTTP.open(urllib.request.Request(f"http://{address}{path}", headers=headers), timeout=60) as response:
                return response.read().decode()

        eventually(lambda: get("/readyz") and get("/v1/clusters"), "the controller", ignore=OSError)
        return Interface(
            openapi=json.loads(get("/openapi.json")),
            help_pages=read_help_pages(binary),
            scrape=get("/metrics"),
            metric_labels=(sources / "tests/fixtures/metrics.txt").read_text(),
            exit_codes=(sources / "tests/fixtures/exit_codes.txt").read_text(),
            findings=(sources / "docs/reference/findings.md").read_text(),
        )


def list_values(schema, path):
    """Lists the values that the document names for the field at `path`."""
    if "enum" in schema:
        return [value for value in schema["enum"] if value is not None]
    description = schema.get("description", "")
    # A table has the error codes, and "such as" introduces mere examples.
    if not path.endswith(OPEN_ENUM_FIELDS) or "|---|" in description or "such as" in description:
        return []
    return re.findall(r"`([a-z-]+)`(?!:)", description)


def walk_schema(schemas, schema, path, parents=()):
    """Yields the fields and values of a schema by their paths, because clients do not see the names of schemas."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        # A schema can contain itself.
        if name not in parents:
            yield from walk_schema(schemas, schemas[name], path, (*parents, name))
    types = schema.get("type", [])
    yield from (f"field {path} {name}" for name in ([types] if isinstance(types, str) else types) if name != "null")
    yield from (f"value {path} {value}" for value in list_values(schema, path))
    children = [(child, "") for key in ("oneOf", "anyOf", "allOf") for child in schema.get(key, [])]
    children += [(schema.get("items"), "[]"), (schema.get("additionalProperties"), ".*")]
    for name, child in schema.get("properties", {}).items():
        children.append((child, f".{name}"))
        if not child.keys() & {"type", "$ref", "oneOf", "anyOf", "allOf"}:
            yield f"field {path}.{name} any"
    for child, step in children:
        if isinstance(child, dict):
            yield from walk_schema(schemas, child, path + step, parents)


def list_operation_names(schemas, route, operation):
    yield f"operation {route}"
    for parameter in operation.get("parameters", []):
        yield from walk_schema(schemas, parameter["schema"], f"{route} {parameter['in']}:{parameter['name']}")
    bodies = [("request", operation.get("requestBody", {}))]
    # All failures have the schema `Problem`.
    bodies += [(status, response) for status, response in operation["responses"].items() if status < "400"]
    for name, body in bodies:
        yield from (f"header {route} {name} {header}" for header in body.get("headers", {}))
        for media_type, content in body.get("content", {}).items():
            yield f"body {route} {name} {media_type}"
            yield from walk_schema(schemas, content.get("schema", {}), f"{route} {name}")


def list_api_names(document):
    schemas = document["components"]["schemas"]
    for path, operations in document["paths"].items():
        for method in operations.keys() & METHODS:
            yield from list_operation_names(schemas, f"{method.upper()} {path}", operations[method])
    yield from walk_schema(schemas, schemas["Problem"], "problem")
    table = schemas["Problem"]["properties"]["code"]["description"]
    yield from (f"error {code} {status}" for code, status in re.findall(r"^\| `(.+?)` \| (\d+) ", table, re.MULTILINE))


def list_command_names(command, page):
    yield f"command {command}"
    # An option or an argument begins a line, and its description is indented further.
    for head, text in re.findall(r"^(  (?:-\w|    --|[<\[][A-Z]).*)\n((?: {8,}.*\n|\n)*)", page, re.MULTILINE):
        flags = re.findall(r"(?<![\w-])--?\w[\w-]*", re.split(r"[<\[]", head)[0])
        yield from (f"flag {command} {flag}" for flag in flags)
        owner = f"{command} {flags[-1] if flags else 'ARGUMENT'}"
        values = re.findall(r"^ +- ([\w-]+)(?::|$)", text, re.MULTILINE)
        text = " ".join(text.split())
        values += [value for found in re.findall(r"\[possible values: (.*?)\]", text) for value in found.split(", ")]
        yield from (f"flag-value {owner} {value}" for value in values)
        yield from (f"variable {command} {name}" for name in re.findall(r"\[env: (\w+)", text))


def list_names(interface):
    names = set(list_api_names(interface.openapi))
    for command, page in interface.help_pages.items():
        names.update(list_command_names(command, page))
    # The metrics of the process depend on the platform.
    metrics = re.findall(r"^# TYPE (slotkeeper_.+)", interface.scrape, re.MULTILINE)
    names.update(f"metric {metric}" for metric in metrics)
    for metric, _, *labels in map(str.split, interface.metric_labels.splitlines()):
        names.update(f"metric-label {metric} {label}" for label in labels)
    names.update(f"exit-code {line.split()[1]}" for line in interface.exit_codes.splitlines())
    names.update(f"finding {code}" for code in re.findall(r"^\| `(.+?)` \|", interface.findings, re.MULTILINE))
    return names


def read_inventory(path):
    return set(gzip.decompress(path.read_bytes()).decode().splitlines())


def find_lost_names(recorded, interface, retired=(), changelog=""):
    def is_announced(name):
        return name.startswith(tuple(f"{kind} " for kind in RETIRABLE_KINDS)) and f"{name.split()[-1]}`" in changelog

    return sorted(recorded - list_names(interface) - set(filter(is_announced, retired)))


def record(binary):
    version = subprocess.check_output([binary, "--version"], text=True).split()[1]
    path = INVENTORIES / f"{version}.txt.gz"
    if path.exists():
        sys.exit(f"{path} exists, and the inventory of a release is never replaced")
    text = "".join(f"{name}\n" for name in sorted(list_names(read_interface(binary))))
    path.write_bytes(gzip.compress(text.encode(), mtime=0))


def check(binary):
    recorded = {name for path in INVENTORIES.glob("*.gz") for name in read_inventory(path)}
    if not recorded:
        sys.exit(f"{INVENTORIES} has no inventory")
    retired = set((INVENTORIES / "retired.txt").read_text().splitlines())
    changelog = (ROOT / "CHANGELOG.md").read_text()
    if lost := find_lost_names(recorded, read_interface(binary), retired, changelog):
        heading = "error: this build lacks names of a release, which docs/reference/compatibility.md promises to keep:"
        sys.exit("\n  ".join([heading, *lost]))
    print(f"the build has all {len(recorded - retired)} released names")


def main():
    modes = {"record": record, "check": check}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=modes)
    parser.add_argument("binary", type=os.path.abspath, help="a build of this checkout")
    args = parser.parse_args()
    modes[args.mode](args.binary)


if __name__ == "__main__":
    main()
