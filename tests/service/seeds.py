#!/usr/bin/env python3
"""Changes examples/kv at random under load and faults, and checks that the history of each key is linearizable.

A seed fixes the random draws, but not the timing. The logs of a failed seed stay in target/service.
"""

import argparse
import random
import shutil
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress

from deployment import CLUSTER, ROOT, Deployment, RefusedError, eventually, list_nodes
from history import COLD_KEYS, HOT_KEYS, Clients

FAULTS = [(verb, kind) for verb in ("kill", "suspend") for kind in ("mover", "node", "leader")]
FAULTS += [("delay", "node"), ("isolate", "node")]
ENDINGS = ["finish", "finish", "abort", "rollback"]
NODES_MAX = 11


class Run:
    def __init__(self, deployment):
        self.deployment, self.counts = deployment, Counter()

    def note(self, event, detail=""):
        self.counts[event] += 1
        with (self.deployment.directory / "events.log").open("a") as log:
            print(time.strftime("%H:%M:%S", time.gmtime()), event, detail, file=log)

    def inject_faults(self, rng):
        deployment = self.deployment
        for verb, kind in rng.sample(FAULTS, len(FAULTS)):
            time.sleep(rng.uniform(0, 1.5))
            shard = list_nodes(rng.choice(deployment.read_shards()))
            address, seconds = rng.choice([shard[0], *shard]), rng.uniform(0.2, 4)
            leader = eventually(lambda: deployment.call("GET", "/v1/status").get("leader"), "a leader")
            targets = {"mover": rng.choice(deployment.movers), "leader": deployment.processes[leader]}
            process = targets.get(kind) or deployment.nodes[address]
            self.note("faults", f"{verb} {process.log.stem} for {seconds:.1f} s")
            if verb == "kill":
                process.kill()
                time.sleep(seconds)
                process.start()
                deployment.wait_for_node(address)
            elif verb == "suspend":
                with process.stopped():
                    time.sleep(seconds)
            else:
                deployment.links[address].is_open.clear()
                if verb == "isolate":
                    # The node is given up, but keeps running with its old topology. This needs an acknowledgement
                    # if it has the last copy, and none is given.
                    self.try_call(f"{CLUSTER}/nodes/{address}/drain", {"lost": True, "keep": True, "start": True})
                time.sleep(seconds)
                deployment.links[address].is_open.set()
            self.restart_movers()

    def restart_movers(self):
        for mover in self.deployment.movers:
            if mover.child.poll() == 1:
                mover.start()

    def try_call(self, path, body):
        try:
            return self.deployment.call("POST", path, body)
        except RefusedError as error:
            assert error.status not in (400, 422), error
            self.note("refused", error)
            return None

    def draw_request(self, rng):
        deployment = self.deployment
        shards = [shard for shard in deployment.read_shards() if shard["state"] == "active"]
        shard = rng.choice(shards)
        primary, *replicas = list_nodes(shard)
        kinds = ["move", "move", "switchover"] + ["drain"] * 2 * (len(shards) > 2)
        kinds += ["add", "add", "replace", "replica"] * (len(deployment.nodes) < NODES_MAX)
        kind = rng.choice(kinds)
        if kind == "add":
            return {"add": deployment.start_shard()}
        if kind == "drain":
            return {"drain_shards": [primary]}
        if kind in ("replace", "replica"):
            drain = [rng.choice([primary, *replicas])] if kind == "replace" else []
            return {"add": [{"address": deployment.start_node(), "replica_of": primary}], "drain": drain}
        if kind == "switchover" and replicas:
            return {"switchover": {"shard": primary}}
        # An aborted addition leaves its shard with a limit, beyond which a move is invalid.
        if deployment.call("GET", f"{CLUSTER}/shards/{shard['id']}").get("max_slots") is not None:
            return self.draw_request(rng)
        first = rng.randrange(8192)
        return {"move_slots": {"ranges": [[first, first + 8191]], "to": primary}}

    def change(self, rng, ending):
        request = self.draw_request(rng)
        self.note("requests", f"{request}, then {ending}")
        plan = (self.try_call(f"{CLUSTER}/plans", {**request, "start": True}) or {}).get("plan")
        if plan and ending != "finish":
            time.sleep(rng.uniform(0, 1.2))
            self.try_call(f"{plan['href']}/rollout/{ending}", {})
        eventually(self.is_idle, "the end of the rollout")
        time.sleep(0.2)
        with suppress(RefusedError):
            if plan:
                self.note(self.deployment.call("GET", f"{plan['href']}/rollout")["state"])

    def is_idle(self):
        cluster = self.deployment.call("GET", CLUSTER)
        cause = (cluster.get("rollout") or {}).get("cause") or {}
        # A failover can make a promotion impossible. The rollout then asks for an abort.
        if cause.get("code") == "action-rejected":
            self.note("overtaken", cause)
            self.try_call(f"{CLUSTER}/plans/{cluster['active_plan']}/rollout/abort", {})
        return not cluster.get("active_plan")

    def run(self, seed):
        self.deployment.start(claim_timeout="2s")
        self.deployment.start_mover()
        clients, rng = Clients(self.deployment), random.Random(seed)
        clients.complete("PUT", HOT_KEYS + COLD_KEYS)
        with clients.running(seed), ThreadPoolExecutor(1) as pool:
            faults = pool.submit(self.inject_faults, random.Random(f"faults {seed}"))
            while not faults.done() or not all(self.counts[end] for end in ("succeeded", "aborted", "rolled_back")):
                assert self.counts["requests"] < 200, "the rollouts do not end in all three ways"
                self.change(rng, rng.choice(ENDINGS[2:] if faults.done() and self.counts["succeeded"] else ENDINGS))
            faults.result()
        self.counts["operations"] = clients.check()
        for log in self.deployment.directory.glob("*.log"):
            assert "panicked" not in log.read_text(), log


def run_seed(seed, unfenced):
    directory, started = ROOT / "target/service" / str(seed), time.monotonic()
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    try:
        with Deployment(directory, unfenced) as deployment:
            run = Run(deployment)
            run.run(seed)
    except Exception:
        print(f"FAILED seed {seed}; see {directory}\n{traceback.format_exc()}", flush=True)
        return False
    counts = ", ".join(f"{count} {event}" for event, count in sorted(run.counts.items()))
    print(f"passed seed {seed} in {time.monotonic() - started:.0f} s: {counts}", flush=True)
    shutil.rmtree(directory)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--unfenced", choices=["source", "primary"], help="disable one kind of fencing")
    options = parser.parse_args()
    with ProcessPoolExecutor(options.jobs) as pool:
        results = list(pool.map(run_seed, options.seeds, [options.unfenced or ""] * len(options.seeds)))
    print(f"{sum(results)} of {len(results)} seeds passed")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
