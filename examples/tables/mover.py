#!/usr/bin/env python3
"""Moves the rows of slots between PostgreSQL servers. docs/decisions/0021-own-service.md explains the protocol."""

import logging
import signal
from contextlib import ExitStack, closing, contextmanager

import psycopg
from counters import read_settings
from database import CURRENT_STATES, LEFTOVER_STATES, TABLES, Database, MoveError

from slotkeeper import Node
from slotkeeper.mover import Mover

RECONCILE_BATCH_SLOTS = 256

log = logging.getLogger("tables")


class Servers(ExitStack):
    """The connections of one task. Leaving the context closes them."""

    def __init__(self, topology, add_progress=lambda keys: None):
        super().__init__()
        self.add_progress = add_progress
        self.primaries = list(topology.primaries.values())
        self.databases = {}
        # `sent_to` can name a former primary.
        self.primary_of = {}
        for shard in topology.document["shards"]:
            for replica in shard["replicas"]:
                self.primary_of[str(Node(replica["host"], replica["port"]))] = topology.primaries[shard["id"]]

    def connect(self, node):
        address = str(self.primary_of.get(str(node), node))
        if address not in self.databases:
            self.databases[address] = Database(address)
            self.callback(self.databases[address].connection.close)
        return self.databases[address]

    def bring(self, slots, fence, source, target, visited=()):
        """Makes `target` serve the slots. The search for their current rows starts at `source`."""
        for state, last_fence, sent_to, group in source.group_slots(slots):
            if state in CURRENT_STATES and source is target:
                target.serve(group, fence)
            elif state in CURRENT_STATES:
                self.transfer(group, fence, source, target)
            elif sent_to and source not in visited:
                try:
                    successor = self.connect(sent_to)
                except psycopg.OperationalError:
                    if self.search_primaries(group, fence, last_fence, target):
                        continue
                    raise
                if state == "sent":
                    # The previous mover may have died between the two halves of its hand-over.
                    successor.accept(group, last_fence)
                self.bring(group, fence, successor, target, (*visited, source))
            else:
                raise MoveError(f"cannot find the rows of slot {min(group)}: the search ends at {source.address}")

    def search_primaries(self, slots, fence, last_fence, target):
        """Like `bring`, for rows that were sent to a server that is gone. Returns whether all slots were found."""
        missing = set(slots)
        for node in self.primaries:
            with skip_on_failure(node):
                server = self.connect(node)
                for state, its_fence, _, group in server.group_slots(sorted(missing)):
                    # A copy with a lower number was given up as lost before the rows were sent.
                    if state in CURRENT_STATES and its_fence >= last_fence:
                        self.bring(group, fence, server, target)
                        missing.difference_update(group)
        return not missing

    def transfer(self, slots, fence, source, target):
        target.check_vacant(slots)
        source.freeze(slots, fence)
        target.clear(slots, fence)
        for table in TABLES:
            with closing(source.read_pages(slots, table)) as pages:
                for rows in pages:
                    target.write_page(slots, fence, table, rows)
                    self.add_progress(len(rows))
        source.hand_over(slots, fence, target.address)
        target.accept(slots, fence)


def move_slots(lease):
    with Servers(lease.topology, lease.add_progress) as servers:
        servers.bring(lease.slots, list(lease.fence), servers.connect(lease.source), servers.connect(lease.target))


def assign_slots(lease):
    """Serves slots that have no owner or a lost one. After an abort or a restore, some server may have their rows."""
    fence = list(lease.fence)
    missing = set(lease.slots)
    with Servers(lease.topology, lease.add_progress) as servers:
        target = servers.connect(lease.target)
        for shard in lease.topology.document["shards"]:
            if shard["id"] == lease.action.get("from"):
                continue
            try:
                server = servers.connect(lease.topology.primaries[shard["id"]])
            except psycopg.OperationalError:
                # One plan can give up several servers.
                if shard["state"] == "active":
                    raise
                continue
            for state, _, sent_to, group in server.group_slots(sorted(missing)):
                # If the owner is lost, `sent_to` leads to it.
                if state in CURRENT_STATES or (sent_to and not lease.source):
                    servers.bring(group, fence, server, target)
                    missing.difference_update(group)
        if missing:
            # Any rows that the target has in these slots stay, because they may be the last copy.
            target.change_state(sorted(missing), fence, ["empty", *LEFTOVER_STATES], "serving")


def join(lease):
    """PostgreSQL replicates by itself, so this only checks that a new replica is a standby of its shard."""
    if lease.is_reverting:
        return
    with Servers(lease.topology) as servers:
        primary = servers.connect(lease.topology.primaries[lease.action["replica_of"]])
        standby = servers.connect(lease.find_node(lease.action["node"]))
        identify = "SELECT system_identifier FROM pg_control_system()"
        is_copy = standby.read_value(identify) == primary.read_value(identify)
        if not is_copy or not standby.read_value("SELECT pg_is_in_recovery()"):
            raise MoveError(f"{standby.address} is not a standby of {primary.address}")


def reconcile(topology):
    """Makes each server serve the slots that the topology gives it, and deletes their leftovers on the others."""
    served = {}
    leftovers = {}
    for node in topology.primaries.values():
        with skip_on_failure(node), Servers(topology) as servers:
            served[node] = servers.connect(node).find_slots(["serving"])
            leftovers[node] = servers.connect(node).find_slots(LEFTOVER_STATES)
    moving = expand(move["range"] for move in topology.document["moving"])
    for shard in topology.document["shards"]:
        node = topology.primaries[shard["id"]]
        if node in served:
            owned = expand(shard["ranges"]) - moving
            obsolete = {other: slots & owned & served[node] for other, slots in leftovers.items()}
            with skip_on_failure(node):
                reconcile_owner(topology, node, owned - served[node], obsolete)
                report_second_copies(topology, node, served)


def report_second_copies(topology, node, served):
    """Reports slots that a lost server and its successor both serve. Only a person can merge their rows."""
    for other, slots in served.items():
        if other <= node or not slots & served[node]:
            continue
        # A slot that has moved between two of the earlier reads is in both of them.
        with Servers(topology) as servers:
            shared = slots & served[node] & servers.connect(node).find_slots(["serving"])
            shared &= servers.connect(other).find_slots(["serving"])
        if shared:
            log.error("%s and %s both serve %d slots, such as slot %d", node, other, len(shared), min(shared))


def reconcile_owner(topology, node, unserved, obsolete):
    if not unserved and not any(obsolete.values()):
        return
    with Servers(topology) as servers:
        owner = servers.connect(node)
        ticket = owner.take_ticket()
        if ticket is None:
            return
        # This number is above the fencing numbers of the leases that have ended, and below those of later ones.
        fence = [*topology.version, ticket]
        for _, _, _, group in owner.group_slots(sorted(unserved)):
            log.info("returning %d slots to service on %s", len(group), node)
            with skip_on_failure(node):
                for batch in split(group):
                    servers.bring(batch, fence, owner, owner)
        for other, slots in obsolete.items():
            for batch in split(slots):
                owner.serve(batch, fence)
                servers.connect(other).clear(batch, fence)
                servers.connect(other).change_state(batch, fence, ["scratch"], "empty")


@contextmanager
def skip_on_failure(node):
    """Keeps one server that is down from delaying the slots of the others."""
    try:
        yield
    except (MoveError, psycopg.Error) as error:
        log.warning("skipping %s: %s", node, error)


def expand(ranges):
    return {slot for first, last in ranges for slot in range(first, last + 1)}


def split(slots):
    ordered = sorted(slots)
    for start in range(0, len(ordered), RECONCILE_BATCH_SLOTS):
        yield ordered[start : start + RECONCILE_BATCH_SLOTS]


def main():
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    handlers = {"move_slots": move_slots, "assign_slots": assign_slots, "join": join}
    mover = Mover(**read_settings(), handlers=handlers, reconcile=reconcile)
    signal.signal(signal.SIGTERM, lambda *_: mover.stop())
    mover.run()


if __name__ == "__main__":
    main()
