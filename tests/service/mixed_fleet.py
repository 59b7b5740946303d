"""Runs the workers' tests on the conformance programs of all SDKs at once, optionally behind a proxy."""

import itertools
import json
import os
import sys
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from queue import SimpleQueue

sys.path += [str(Path(__file__).resolve().parents[1] / name) for name in ("clients", "proxies")]

import psycopg
from deployment import ROOT, format_urls
from proxies import start_proxy
from store import RefusalError, Store
from workers import Workers

LANGUAGES = os.environ.get("LANGUAGES", "rust python go typescript java").split()
CONNECTIONS = 8
# The same as that of examples/workers.
STOP_TIMEOUT_MS = 25_000


class DatabaseStore(Store):
    """Does for any program what the callbacks of examples/workers do: it fences, loads, saves and logs."""

    def __init__(self, service):
        super().__init__()
        self.logs, self.connections = service.logs, SimpleQueue()
        for _ in range(CONNECTIONS):
            self.connections.put(service.enter_context(service.database.connect()))

    def query(self, statement, *columns):
        connection = self.connections.get()
        try:
            return connection.execute(statement, [list(column) for column in columns]).fetchall()
        finally:
            self.connections.put(connection)

    def log(self, worker, event, ranges):
        slots = ",".join(f"{first}-{last}" for first, last, _ in ranges)
        with self.logs[worker].open("a") as log:
            log.write(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%f}Z INFO {event} slots {slots}\n")

    def acquire(self, worker, ranges):
        self.log(worker, "acquiring", ranges)
        try:
            rows = self.query("SELECT * FROM acquire_slots(%s, %s, %s)", *zip(*ranges, strict=True))
        except psycopg.errors.RaiseException as error:
            self.log(worker, "cannot load", ranges)
            raise RefusalError from error
        return {slot: {name: counter["requests"][::-1] for name, counter in state.items()} for slot, state in rows}

    def release(self, worker, ranges, states):
        rows = []
        for slot, state in states.items():
            (number,) = [number for first, last, number in ranges if first <= int(slot) <= last]
            counters = {name: {"value": len(ids), "requests": ids[::-1]} for name, ids in state.items()}
            rows.append((int(slot), number, json.dumps(counters)))
        if rows:
            self.query("SELECT save_slots(%s, %s, %s::text[])", *zip(*rows, strict=True))
        self.log(worker, "released", ranges)


class Fleet(Workers):
    """Each new worker has the next language. `proxy` is the kind of proxy to which the clients send, or `None`."""

    READY_PATH = "/status"

    def __init__(self, directory, rng, proxy):
        super().__init__(directory)
        # A launcher may need more than the PATH, such as JAVA_HOME.
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("SLOTKEEPER")} | self.env
        self.languages = itertools.cycle(rng.sample(LANGUAGES, len(LANGUAGES)))
        self.store, self.proxy_kind = None, proxy

    def start(self, *arguments, **options):
        super().start(*arguments, **options)
        if self.proxy_kind:
            self.proxy = start_proxy(self, self.proxy_kind, self.env["COUNTER_TOKEN"])

    def spawn_worker(self, address, endpoints):
        self.store = self.store or self.enter_context(closing(DatabaseStore(self)))
        language, name = next(self.languages), address.replace(".", "-")
        self.note(f"workers in {language}", address)
        self.logs[address] = self.directory / f"{name}-callbacks.log"
        self.logs[address].touch()
        variables = {
            "LISTEN": address,
            "SLOTKEEPER_ENDPOINT": format_urls(endpoints),
            "SLOTKEEPER_CLUSTER": "default",
            "SLOTKEEPER_TOKEN": self.env["COUNTER_TOKEN"],
            "STORE_URL": self.store.url,
            "STOP_TIMEOUT_MS": STOP_TIMEOUT_MS,
        }
        words = [f"{variable}={value}" for variable, value in variables.items()]
        return self.spawn(f"{name}-{language}", "env", *words, ROOT / "target/clients" / language)
