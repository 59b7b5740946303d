#!/usr/bin/env python3
"""Adds one to the counter of each KEY, and prints its new value and its server."""

import argparse
import os
import time

import psycopg

from slotkeeper import SlotkeeperError, TopologyCache

CONNECT_TIMEOUT_SECONDS = 3
RETRY_DELAY_SECONDS = 0.05
INCREMENT = """
    INSERT INTO counters VALUES (%s, %s, 1)
    ON CONFLICT (slot, key) DO UPDATE SET value = counters.value + 1 RETURNING value
"""


class Counters:
    """The application. It keeps one connection per server, so each thread needs its own instance."""

    def __init__(self, cache):
        self.cache = cache
        self.connections = {}

    def connect(self, node):
        if node not in self.connections or self.connections[node].closed:
            self.connections[node] = psycopg.connect(f"postgresql://{node}", connect_timeout=CONNECT_TIMEOUT_SECONDS)
        return self.connections[node]

    def increment(self, key, timeout_seconds=30):
        """Returns the new value. A broken connection is not retried, because its transaction may have committed."""
        slot = self.cache.topology.slot_of(key)
        deadline = time.monotonic() + timeout_seconds
        while True:
            connection = self.connect(self.cache.route(key))
            try:
                with connection.transaction():
                    connection.execute("SELECT enter_slot(%s)", [slot])
                    return connection.execute(INCREMENT, [slot, key]).fetchone()[0]
            except psycopg.errors.ObjectNotInPrerequisiteState:
                # The slot is moving, or the topology is out of date.
                if time.monotonic() >= deadline:
                    raise
                time.sleep(RETRY_DELAY_SECONDS)

    def close(self):
        for connection in self.connections.values():
            connection.close()


def read_settings():
    """Returns the arguments with which `TopologyCache` and `Mover` reach the controllers."""
    return {
        "endpoints": os.environ.get("SLOTKEEPER_ENDPOINT", "http://127.0.0.1:7373"),
        "cluster": os.environ.get("SLOTKEEPER_CLUSTER", "default"),
        "token": os.environ.get("SLOTKEEPER_TOKEN"),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keys", metavar="KEY", nargs="+")
    keys = parser.parse_args().keys
    with TopologyCache(**read_settings()) as cache:
        counters = Counters(cache)
        for key in keys:
            try:
                cache.ready()
                print(f"{key} = {counters.increment(key)} on {cache.route(key)}")
            except (SlotkeeperError, psycopg.Error) as error:
                raise SystemExit(f"cannot increment {key}: {error}") from error
        counters.close()


if __name__ == "__main__":
    main()
