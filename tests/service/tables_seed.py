"""One seed of examples/tables. Each round requests a change, stops a mover inside a move and injects a fault there."""

import random
import reprlib
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from deployment import CLUSTER, FAULTS, eventually
from tables import KEYS, STEPS, Tables, find_slot

SLOTS_PER_MOVE = 256
WRITERS = 2
WRITE_DELAY_SECONDS = 0.04
FAULT_MAX_SECONDS = 4
ENDINGS = ("finish", "abort", "rollback")


def write(tables, rng, keys, is_over):
    """Returns the number of acknowledged writes."""
    client = tables.create_client()
    slots = {key: find_slot(key) for key in keys}
    count = 0
    while not is_over.wait(WRITE_DELAY_SECONDS):
        # Most writes go where a fault can do harm.
        candidates = [key for key in keys if slots[key] in tables.trapped_slots]
        candidates += rng.sample(keys, 5)
        count += tables.increment(client, rng.choice(candidates), timeout_seconds=0)
    return count


def draw_request(tables, rng):
    """Returns a request that moves some slots with rows."""
    owners = tables.list_owners()
    spares = [server for server in tables.servers if server not in owners]
    for server in list(owners):
        if tables.call("GET", f"{CLUSTER}/shards/{server.address}")["state"] == "active":
            continue
        # After an aborted drain, the shard accepts no slots, and the same request plans the rest.
        remaining = owners.pop(server)
        if len(remaining) >= SLOTS_PER_MOVE:
            return {"drain_shards": [server.address]}
    if spares and (len(owners) == 1 or rng.random() < 0.5):
        return {"add": [rng.choice(spares).address]}
    source = rng.choice([server for server in owners if len(owners[server]) >= SLOTS_PER_MOVE])
    targets = [server for server in owners if server is not source]
    if source is not tables.servers[0] and rng.random() < 0.5:
        return {"drain_shards": [source.address]}
    ranges = [[slot, slot] for slot in owners[source][: 3 * SLOTS_PER_MOVE]]
    return {"move_slots": {"ranges": ranges, "to": rng.choice(targets).address}}


def start_move(tables, rng, step):
    """Returns a plan, and the mover that is suspended before `step` of one of its moves."""
    # Otherwise the rows could be at their target already, and the move would have no steps.
    eventually(tables.is_reconciled, "the servers to match the topology")
    request = draw_request(tables, rng)
    tables.note("requests", f"{reprlib.repr(request)}, with a trap before {step}")
    tables.set_trap(step)
    plan = tables.request(**request)
    return plan, tables.wait_for_trap()


def run_round(tables, rng, victim, fault, ending):
    plan, mover = start_move(tables, rng, rng.choice(STEPS))
    if victim == "mover":
        outage = tables.inject(fault, mover, tables.mover_links[mover])
    elif victim == "leader":
        outage = tables.inject_into_leader(fault)
    else:
        server = rng.choice(tables.servers)
        outage = crash(tables, server)
    with outage:
        if (victim, fault) != ("mover", "suspend"):
            mover.child.send_signal(signal.SIGCONT)
        time.sleep(rng.uniform(0, 0.5))
        if ending != "finish":
            tables.try_post(f"{plan}/rollout/{ending}", {})
        time.sleep(rng.uniform(0, FAULT_MAX_SECONDS))
    tables.wait_until_idle()
    tables.note(tables.call("GET", f"{plan}/rollout")["state"])


@contextmanager
def crash(tables, server):
    tables.note("faults", f"kill {server.address}")
    server.kill()
    yield
    server.start()


def outlast_rollout(tables, rng, step, ending):
    """Wakes a mover only after the rollout has ended without it."""
    plan, mover = start_move(tables, rng, step)
    tables.note("faults", f"suspend {mover.log.stem} until the {ending} is over")
    if ending == "restore":
        tables.restore()
    elif ending != "finish":
        tables.call("POST", f"{plan}/rollout/{ending}", {})
    tables.wait_until_idle()
    tables.wake(mover)


def run(directory, seed, is_fenced):
    rng = random.Random(seed)
    faults = [(victim, fault) for victim in ("mover", "leader") for fault in FAULTS] + [("server", "kill")]
    rounds = [partial(run_round, victim=victim, fault=fault, ending=rng.choice(ENDINGS)) for victim, fault in faults]
    # A late deletion on the new owner always does harm without fencing.
    rounds.append(partial(outlast_rollout, step="delete_page", ending="finish"))
    for ending in ("abort", "rollback", "restore"):
        rounds.append(partial(outlast_rollout, step=rng.choice(STEPS), ending=ending))
    rng.shuffle(rounds)
    is_over = threading.Event()
    with Tables(directory) as tables, ThreadPoolExecutor(WRITERS) as pool:
        tables.start(servers=3, shards=2, controllers=3, is_fenced=is_fenced)
        tables.call("PATCH", CLUSTER, {"policy": {"limits": {"slots_per_move": SLOTS_PER_MOVE}}})
        tables.back_up()
        writers = []
        for index in range(WRITERS):
            writers.append(pool.submit(write, tables, random.Random(rng.random()), KEYS[index::WRITERS], is_over))
        try:
            for play in rounds:
                play(tables, rng)
                if any(writer.done() for writer in writers):
                    break
        finally:
            is_over.set()
            tables.counts["writes"] = sum(writer.result() for writer in writers)
        assert tables.counts["writes"], "no write was acknowledged"
        tables.check()
        return tables.counts
