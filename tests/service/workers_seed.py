"""One seed of examples/workers, in three parts.

The first has only planned changes, under a policy with reviews. They must lose no state and fail no request. The second
injects faults into changes, with fast probes, and tests the fencing. The third has a platform that deploys, scales and
loses workers, and tests that the slots stay served without a person. A fault may lose only its victim's unsaved state.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from deployment import CLUSTER, FAULTS, eventually
from orchestrator import DEPLOY_STRATEGIES, Orchestrator
from workers import FAST_PROBES, NAMES, Workers, build_list_request

WORKERS = 4
PLANNED_WORKERS = range(4, 11)
DEPLOYED_WORKERS = range(8, 21)
FAULT_MAX_SECONDS = 4
# A request takes about this long, so a fault hits it before, during or after its commit.
REQUEST_SECONDS = 0.05
DEFAULT_PROBES = {"interval": "1s", "recovery": "1s"}
UNSERVED_SECONDS_MAX = 5
# An unchanged list keeps the slots where an operator has put them, so that operator must ask for even shares.
EVEN_OUT = {"rebalance": {"by": "slots"}}
REVIEWED_POLICY = {"approvals": 1, "auto_approve_workers": {"min": 4, "max": 30}}
# With the default probes, a failover needs 3 s of silence.
PAUSE_MAX_SECONDS = 2


class PlannedChanges:
    """The rounds of the first part. Each begins and ends with a settled cluster."""

    def __init__(self, service, rng):
        self.service, self.rng = service, rng
        self.platform = Orchestrator(service, rng)
        self.reviewer = service.create_token("reviewer", "approver")

    def run_reviewed(self, **request):
        plan = self.service.call("POST", f"{CLUSTER}/plans", {**request, "start": True})["plan"]
        assert plan["state"] == "proposed", plan["state"]
        self.service.call("POST", f"{plan['href']}/approvals", {"digest": plan["digest"]}, self.reviewer)
        self.service.finish(plan["href"])
        return plan["id"]

    def resize(self):
        self.service.note("resizes")
        self.platform.scale(self.rng.choice([count for count in PLANNED_WORKERS if count != len(self.service.workers)]))

    def deploy(self):
        with self.platform.at_work():
            self.platform.deploy(self.rng.choice(DEPLOY_STRATEGIES))
            self.platform.wait_until_settled()

    def revert(self):
        self.service.note("reverts")
        address, process = self.platform.spawn()
        self.service.wait_until_healthy(address)
        self.platform.list_when_ready(address, process)
        plan = self.service.call("POST", f"{CLUSTER}/plans", build_list_request(self.service.workers))["plan"]
        assert plan["state"] == "done", plan["state"]
        time.sleep(self.rng.uniform(0, REQUEST_SECONDS))
        self.run_reviewed(revert=plan["id"])
        self.run_reviewed(**EVEN_OUT)

    def pause_during_change(self):
        """A worker pauses while it loses slots to a new one, and gains some from one that stops."""
        paused, stopped = self.rng.sample(list(self.service.workers), 2)
        self.service.note("pauses", paused)
        self.platform.list_when_ready(*self.platform.spawn())
        with ThreadPoolExecutor() as pool:
            tasks = [
                pool.submit(self.service.call, "POST", f"{CLUSTER}/plans", build_list_request(self.service.workers))
            ]
            time.sleep(self.rng.uniform(0, REQUEST_SECONDS))
            with self.service.workers[paused].stopped():
                tasks.append(pool.submit(self.platform.terminate, [stopped]))
                time.sleep(self.rng.uniform(0.5, PAUSE_MAX_SECONDS))
            for task in tasks:
                task.result()

    def skip_epochs(self):
        """While a worker pauses, some of its slots move twice. Their next owner then stops, so they move again."""
        paused, *targets = self.rng.sample(list(self.service.workers), 3)
        slot = self.service.cache.topology.slot_of(self.service.find_name(paused))
        first = slot - slot % 8192

        def move_on():
            for target in targets:
                self.run_reviewed(move_slots={"ranges": [[first, first + 8191]], "to": target})
            self.platform.terminate(targets[1:])

        with ThreadPoolExecutor() as pool:
            with self.service.workers[paused].stopped():
                before = self.service.cache.topology.version.epoch
                moves = pool.submit(move_on)
                time.sleep(PAUSE_MAX_SECONDS)
                epochs = self.service.cache.topology.version.epoch - before
            moves.result()
        assert epochs >= 2, "the worker has skipped no epoch"
        self.service.counts["epochs in a pause"] += epochs
        # The next round may need all four workers.
        self.resize()

    def kill_leader_during(self, change):
        leader = self.service.processes[self.service.find_leader()]
        version, delay = self.service.cache.topology.version, self.rng.uniform(0, 2 * REQUEST_SECONDS)
        with ThreadPoolExecutor() as pool:
            task = pool.submit(lambda: (change(), self.service.settle()))
            # The first new epoch begins a hand-over.
            assert self.service.cache.wait_for_change(version, timeout=30)
            time.sleep(delay)
            self.service.note("leader kills")
            self.service.leader_killed_at.append(time.time())
            leader.kill()
            task.result()
        leader.start()

    def run(self, seed):
        rounds = [self.resize, self.deploy, self.revert, self.pause_during_change, self.skip_epochs]
        rounds += [partial(self.kill_leader_during, change) for change in (self.resize, self.deploy)]
        self.rng.shuffle(rounds)
        self.service.set_policy(**REVIEWED_POLICY)
        with self.service.under_load(seed, stray_share=0.3):
            for play in rounds:
                play()
                self.service.settle()
        self.service.check_planned()
        exits = self.service.exit_seconds
        eventually(lambda: len(exits) == len(self.service.stopping), "the clean exit of each stopped worker")
        self.service.counts["planned writes"] = len(self.service.replies)


def draw_change(service, rng):
    """Returns a request that adds or drains a worker."""
    if len(service.workers) > WORKERS:
        address = rng.choice(list(service.workers))
        del service.workers[address]
        change = {"drain": [address]}
    else:
        change = {"add": [service.start_worker()]}
    service.note("requests", change)
    return {**change, "start": True}


def revert(service, rng):
    request = draw_change(service, rng)
    if "drain" in request:
        # Slots can return only to a worker that is still in the cluster.
        request["keep"] = True
    plan = eventually(lambda: service.try_post(f"{CLUSTER}/plans", request), "a plan")["plan"]
    assert plan["state"] == "done", plan["state"]
    time.sleep(rng.uniform(0, 1))
    if service.try_post(f"{CLUSTER}/plans", {"revert": plan["id"], "start": True}):
        service.note("reverts")
        service.request(**EVEN_OUT)


def inject(service, rng, victim, fault):
    request = draw_change(service, rng)
    if victim == "leader":
        outage = service.inject_into_leader(fault)
    else:
        outage = service.inject_into_worker(fault, rng.choice(list(service.workers)))
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(service.try_post, f"{CLUSTER}/plans", request)
        time.sleep(rng.uniform(0, REQUEST_SECONDS))
        with outage:
            time.sleep(rng.uniform(0, FAULT_MAX_SECONDS))
        reply.result()
    assert not service.call("GET", CLUSTER).get("active_plan")


def outlive_ownership(service, rng):
    service.outlive_ownership(str(service.cache.route(rng.choice(NAMES))))
    service.request(**EVEN_OUT)


def restore(service, _rng):
    service.restore()


def inject_faults(service, rng, seed):
    service.set_policy(approvals=0, health=FAST_PROBES)
    # The platform's workers have no links that could be cut.
    former = list(service.workers)
    for _ in range(WORKERS):
        service.start_worker()
    Orchestrator(service, rng).terminate(former)
    service.settle()
    service.back_up()
    rounds = [partial(inject, victim=victim, fault=fault) for victim in ("worker", "leader") for fault in FAULTS]
    rounds += [revert, revert, outlive_ownership, restore]
    rng.shuffle(rounds)
    with service.under_load(seed, stray_share=0.3, retries=True):
        for play in rounds:
            play(service, rng)
            service.settle()


def run_platform(service, rng, seed):
    service.set_policy(health=DEFAULT_PROBES)
    platform = Orchestrator(service, rng)
    rounds = [partial(platform.deploy, DEPLOY_STRATEGIES[0]), partial(platform.deploy, rng.choice(DEPLOY_STRATEGIES))]
    rounds += [platform.deploy_with_unreachable_worker, platform.scale_in_bursts]
    rounds += [platform.crash_most, platform.crash_in_loops, platform.lose_zone]
    rng.shuffle(rounds)
    with platform.at_work(), service.under_load(seed, stray_share=0.3, retries=True) as request_seconds:
        platform.scale(rng.choice(DEPLOYED_WORKERS))
        for play in rounds:
            # Half of the rounds begin while the cluster is still dealing with the previous one.
            if rng.random() < 0.5:
                platform.wait_until_settled()
            play()
        platform.wait_until_settled()
    assert 0 < platform.unserved_seconds_max <= UNSERVED_SECONDS_MAX, platform.unserved_seconds_max
    service.counts["ms of the longest outage"] = round(platform.unserved_seconds_max * 1000)
    service.counts["ms of the slowest request"] = round(max(request_seconds) * 1000)


def run(directory, seed, is_fenced, create_service=Workers):
    rng = random.Random(seed)
    with create_service(directory) as service:
        service.start(WORKERS, health=DEFAULT_PROBES, is_fenced=is_fenced)
        service.log("part", "planned changes")
        PlannedChanges(service, rng).run(seed)
        service.log("part", "faults")
        inject_faults(service, rng, seed)
        service.log("part", "platform")
        run_platform(service, rng, seed)
        service.counts["writes lost with a victim"] = len(service.check())
        service.counts["writes"] = len(service.replies)
        return service.counts
