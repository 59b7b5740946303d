"""Runs examples/tables, and compares its servers with the writes that they have acknowledged."""

import json
import os
import signal
import sys
from binascii import crc_hqx
from collections import Counter
from contextlib import closing

import psycopg
from deployment import CLUSTER, ROOT, TIMEOUT, Deployment, eventually, format_urls
from postgres import Postgres

from slotkeeper import TopologyCache

sys.path.insert(0, str(ROOT / "examples/tables"))

from counters import Counters

EXAMPLE = ROOT / "examples/tables"
# The methods of `Database` that a move calls, and then its report.
STEPS = ("freeze", "clear", "delete_page", "write_page", "hand_over", "accept", "done")
KEYS = [f"key-{number}" for number in range(2000)]
SLOTS = 16384
# The first server keeps most slots, so that adding or draining another takes only a few moves.
FIRST_WEIGHT = 20


class WrongValueError(Exception):
    """An acknowledged write is lost or doubled."""


def find_slot(key):
    return crc_hqx(key.encode(), 0) % SLOTS


def list_slots(shard):
    return [slot for first, last in shard["ranges"] for slot in range(first, last + 1)]


def format_primary(shard):
    return "{host}:{port}".format(**shard["primary"])


class Tables(Deployment):
    def start(self, servers, shards, controllers=1, is_fenced=True):
        """Starts two movers and `servers` servers. The first `shards` of them form the cluster and have `KEYS`."""
        os.environ["PGUSER"] = "postgres"
        policy = {"lease_timeout": "2s", "author_may_approve": True, "limits": {"slots_per_move": 1024}}
        self.start_cluster("manual", controllers, **policy)
        self.servers = [Postgres(self, f"postgres-{number}") for number in range(servers)]
        for server in self.servers:
            server.query((EXAMPLE / "schema.sql").read_text())
        self.mover_token = self.create_token("mover", "mover")
        self.mover_links = {}
        for name in ("mover-1", "mover-2"):
            self.start_mover(name, is_fenced)
        first, *others = [server.address for server in self.servers[:shards]]
        self.finish(self.request(add=[{"address": first, "weight": FIRST_WEIGHT}, *others]))
        token = self.create_token("application", "client")
        self.cache = self.enter_context(TopologyCache(format_urls(self.endpoints), token=token))
        self.cache.ready(TIMEOUT)
        self.load_keys()

    def start_mover(self, name, is_fenced):
        link = self.create_link(self.endpoints)
        settings = [f"SLOTKEEPER_ENDPOINT={format_urls(link.addresses)}", f"SLOTKEEPER_TOKEN={self.mover_token}"]
        settings += ["PGUSER=postgres", f"PYTHONPATH={os.pathsep.join(sys.path)}"]
        options = [] if is_fenced else ["--unfenced"]
        mover = self.spawn(name, "env", *settings, sys.executable, ROOT / "tests/service/tables_mover.py", *options)
        self.mover_links[mover] = link

    def load_keys(self):
        self.values = dict.fromkeys(KEYS, 1)
        # The increments of each key since its last reply whose connection broke.
        self.doubts = Counter()
        self.trapped_slots = set()
        for server in self.servers:
            server.query(
                "INSERT INTO counters SELECT slot, key, 1 FROM unnest(%s::int[], %s::text[]) AS keys (slot, key) "
                "JOIN slots USING (slot) WHERE state = 'serving'",
                [[find_slot(key) for key in KEYS], KEYS],
            )

    def create_client(self):
        return self.enter_context(closing(Counters(self.cache)))

    def increment(self, client, key, timeout_seconds):
        """Returns whether the write was acknowledged. Only one thread may use each key."""
        try:
            value = client.increment(key, timeout_seconds)
        except psycopg.errors.ObjectNotInPrerequisiteState:
            return False
        except psycopg.OperationalError:
            self.doubts[key] += 1
            return False
        self.check_value(key, value - 1)
        self.values[key] = value
        self.doubts[key] = 0
        return True

    def check_value(self, key, value):
        if not 0 <= value - self.values[key] <= self.doubts[key]:
            raise WrongValueError(f"{key} in slot {find_slot(key)} is {value} after {self.values[key]} increments")

    def set_trap(self, step):
        (self.directory / f"trap-{step}").touch()

    def wait_for_trap(self):
        """Returns the mover that has suspended itself."""
        file = eventually(lambda: next(self.directory.glob("trapped-*"), None), "a mover to reach the trap")
        mover = next(mover for mover in self.mover_links if file.name == f"trapped-{mover.child.pid}")
        mover.wait_until_stopped()
        self.trapped_slots = set(json.loads(file.read_text()))
        file.unlink()
        return mover

    def wake(self, mover):
        """Lets a suspended mover end its action, and then restarts it."""
        mover.child.terminate()
        mover.child.send_signal(signal.SIGCONT)
        assert mover.child.wait(TIMEOUT) == 0, mover.log.read_text()
        mover.start()

    def wait_until_idle(self):
        eventually(lambda: not self.call("GET", CLUSTER).get("active_plan"), "the end of the rollout")

    def list_owners(self):
        """Returns the slots of each server that is a primary in the topology."""
        slots = {format_primary(shard): list_slots(shard) for shard in self.read_topology()["shards"]}
        return {server: slots[server.address] for server in self.servers if server.address in slots}

    def is_reconciled(self):
        for server, slots in self.list_owners().items():
            states = "SELECT state, array_agg(slot ORDER BY slot) FROM slots WHERE state <> 'empty' GROUP BY 1"
            if server.query(states) != ([("serving", slots)] if slots else []):
                return False
        return True

    def check(self):
        """Checks that each primary comes to serve exactly its slots, with exactly their acknowledged writes."""
        eventually(self.is_reconciled, "the servers to match the topology")
        values = {}
        for server, slots in self.list_owners().items():
            rows = dict(server.query("SELECT key, value FROM counters"))
            if strays := {find_slot(key) for key in rows}.difference(slots):
                raise WrongValueError(f"{server.address} has rows in slot {min(strays)}, which it does not own")
            values.update(rows)
        for key in KEYS:
            self.check_value(key, values.get(key, 0))
