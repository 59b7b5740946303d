"""Tests examples/kv in the situations that a seed reaches rarely or never."""

import json
import math
import re
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from deployment import (
    BINARY,
    CLUSTER,
    FAST_PROBES,
    KV,
    ROOT,
    Deployment,
    Link,
    RefusedError,
    eventually,
    find_slot,
    free_port,
    list_nodes,
    owns,
    send,
)
from history import COLD_KEYS, HOT_KEYS, Clients, NotLinearizableError, Operation, is_linearizable

KEY = HOT_KEYS[0]
RANGES = [[find_slot(KEY)] * 2]


class HistoryTest(unittest.TestCase):
    def test_known_histories(self):
        write, doubt = (1, 4, "", "a"), (1, math.inf, None, "a")
        for expected, *history in [
            (True, write, (2, 3, "", ""), (2, 3, "a", "a")),
            (False, write, (5, 6, "", "")),
            (False, write, (2, 2.5, "a", "a"), (3, 3.5, "", "")),
            (False, write, (2, 3, "", "b")),
            (True, doubt, (2, 3, "", "b"), (4, 5, "a", "a")),
            (False, doubt, (2, 3, "a", ""), (4, 5, "a", "a")),
            (False, doubt, (0, 0.5, "a", "a")),
        ]:
            self.assertEqual(is_linearizable([Operation(*operation) for operation in history]), expected, history)


class ServiceTest(unittest.TestCase):
    def start(self, unfenced="", failover="report", claim_timeout="5m", shards=2):
        """Starts a cluster. `source` has the nodes that serve KEY, and `target` those of another shard."""
        self.kv = self.enterContext(Deployment(self.enterContext(tempfile.TemporaryDirectory()), unfenced))
        health = {**FAST_PROBES, "timeout": "5s", "failover": failover}
        self.kv.start(controllers=1, shards=shards, health=health, claim_timeout=claim_timeout)
        self.clients = Clients(self.kv)
        self.clients.complete("PUT", HOT_KEYS)
        owner_last = sorted(self.kv.read_shards(), key=lambda shard: owns(shard, KEY))
        self.target, self.source = map(list_nodes, owner_last[-2:])

    def cli(self, *arguments):
        command = [BINARY, *arguments, "--token-file", self.kv.token_file]
        return subprocess.run(command, env=self.kv.env, cwd=self.kv.directory, capture_output=True, timeout=120)

    def step(self, address, fence, step, status=200, **fields):
        body = json.dumps({"node": address, "fence": fence, "step": step, **fields})
        reply = send(address, "POST", "/slotkeeper", body, {"Authorization": f"Bearer {self.kv.env['KV_SECRET']}"})
        self.assertEqual(reply[0], status, reply)
        return status == 200 and json.loads(reply[1])

    def request_move(self):
        self.kv.movers[0].kill()
        self.plan = self.kv.request(move_slots={"ranges": RANGES, "to": self.target[0]})

    def report(self, verb, **body):
        return self.kv.call("POST", f"{self.plan}/rollout/actions/a-1/{verb}", body)["rollout"]["actions"][0]

    def copy(self):
        """Claims the move and takes every step but the commit. Returns the fencing number and the pages."""
        action, pages = self.report("begin"), []
        self.step(self.source[0], action["fence"], "export", ranges=RANGES, to=action["to"], held=[])
        while not pages or not pages[-1]["last"]:
            pages.append(self.step(self.source[0], action["fence"], "read")["page"])
            self.step(self.target[0], action["fence"], "write", page=pages[-1])
        return action["fence"], pages

    def restart_empty(self, address):
        self.kv.nodes[address].kill()
        for file in self.kv.directory.glob(f"{address}.db*"):
            file.unlink()
        self.kv.nodes[address].start()

    def give_up(self, address):
        return self.kv.call("POST", f"{CLUSTER}/nodes/{address}/drain", {"lost": True, "keep": True, "start": True})

    def wait_for_cause(self, plan, code):
        eventually(lambda: (self.kv.call("GET", f"{plan}/rollout")["cause"] or {}).get("code") == code, code)

    def wait_for_write(self, address):
        # A write follows a redirect, so it could otherwise succeed on another node.
        eventually(lambda: send(address, "GET", f"/keys/{KEY}")[0] == 200, f"a read on {address}")
        eventually(lambda: self.clients.attempt(address, "PUT", KEY), f"a write on {address}")

    def write_to_former_source(self, unfenced):
        self.start(unfenced)
        self.request_move()
        fence, _ = self.copy()
        self.kv.links[self.source[0]].is_open.clear()
        self.report("done", fence=fence)
        self.wait_for_write(self.target[0])
        self.clients.attempt(self.source[0], "PUT", KEY, timeout=60)
        self.kv.links[self.source[0]].is_open.set()
        self.clients.check()

    def read_from_former_primary(self, unfenced):
        self.start(unfenced)
        self.kv.links[self.source[0]].is_open.clear()
        self.give_up(self.source[0])
        self.wait_for_write(self.source[1])
        self.clients.attempt(self.source[0], "GET", KEY, timeout=60)
        self.kv.nodes[self.source[0]].kill()
        self.clients.check()

    def test_only_fencing_stops_a_node_with_an_old_topology(self):
        for kind, scenario in {"source": self.write_to_former_source, "primary": self.read_from_former_primary}.items():
            scenario("")
            self.assertRaises(NotLinearizableError, scenario, kind)
            self.doCleanups()

    def test_ended_claim_thaws_its_slots_and_changes_nothing_more(self):
        self.start()
        self.request_move()
        old, pages = self.copy()
        self.assertEqual(send(self.source[0], "GET", f"/keys/{KEY}")[0], 503)
        self.report("failed", fence=old, retry=True, error="the test gives up")
        self.wait_for_write(self.source[0])
        self.clients.check()
        new, _ = self.copy()
        for page in pages:
            self.step(self.target[0], old, "write", 409, page=page)
        self.step(self.source[0], old, "export", 409, ranges=RANGES, to="any", held=[])
        self.step(self.source[1], old, "reset", 409)
        for verb in ("renew", "done"):
            with self.assertRaises(RefusedError) as raised:
                self.report(verb, fence=old)
            self.assertEqual(raised.exception.code, "action-refused")
        self.assertEqual(send(self.source[0], "POST", "/slotkeeper", "{}")[0], 401)
        self.report("done", fence=new)
        self.clients.check()

    def test_node_takes_no_slots_under_a_second_name(self):
        self.start()
        self.clients.complete("PUT", COLD_KEYS)
        alias = self.target[0].replace("127.0.0.1", "localhost")
        self.assertEqual(self.cli("apply", "--add", alias, "--yes").returncode, 3)
        # The controller cannot tell that a forwarded port leads to the same node.
        plan = self.kv.request(add=Link([self.target[0]]).addresses)
        self.wait_for_cause(plan, "action-waiting")
        self.assertEqual(self.cli("check").returncode, 3)
        self.clients.complete("GET", COLD_KEYS)
        self.assertEqual(self.cli("rollout", "rollback", "--yes").returncode, 0)
        self.kv.finish(plan, "failed")
        self.clients.check()

    def test_only_the_target_of_a_move_accepts_its_pages(self):
        self.start(shards=3)
        [bystander] = {list_nodes(shard)[0] for shard in self.kv.read_shards()} - {self.source[0], self.target[0]}
        self.request_move()
        fence, pages = self.copy()
        self.step(bystander, fence, "write", 409, page=pages[0])

    def test_reviewed_failover_runs_beside_a_rollout_that_has_no_mover(self):
        self.start(failover="propose", claim_timeout="5s")
        self.assertEqual(self.cli("check").returncode, 0)
        self.request_move()
        self.wait_for_cause(self.plan, "no-mover")
        self.kv.call("PATCH", CLUSTER, {"policy": {"approvals": 1, "claim_timeout": "5m"}})
        self.copy()
        self.kv.nodes[self.source[0]].kill()
        [item] = eventually(lambda: self.kv.call("GET", f"{CLUSTER}/plans?state=proposed")["items"])
        self.assertFalse(json.loads(self.cli("check", "-o", "json").stdout)["ok"])
        failover = f"{CLUSTER}/plans/{item['id']}"
        self.kv.call("POST", f"{failover}/approvals", {"digest": self.kv.call("GET", failover)["digest"]})
        self.kv.call("POST", f"{failover}/rollout", {})
        self.wait_for_write(self.source[1])
        self.kv.start_mover()
        self.kv.finish(self.plan)
        self.clients.check()

    def test_reported_election_needs_no_review(self):
        self.start()
        self.request_move()
        self.copy()
        self.kv.call("PATCH", CLUSTER, {"policy": {"approvals": 2}})
        headers = {"Authorization": f"Bearer {self.kv.env['KV_TOKEN']}", "Content-Type": "application/json"}
        old, new = self.source
        for to, status in [(self.target[1], 409), (new, 200), (new, 200)]:
            body = json.dumps({"from": old, "to": to})
            self.assertEqual(
                send(self.kv.endpoints[0], "POST", f"{CLUSTER}/shards/{old}/primary", body, headers)[0], status
            )
        self.assertIn([new, old], map(list_nodes, self.kv.read_shards()))
        self.kv.start_mover()
        self.kv.finish(self.plan)
        self.clients.check()

    def test_nodes_that_restart_empty_are_copied_again(self):
        self.start(failover="automatic")
        for address in (self.source[0], self.target[1]):
            self.restart_empty(address)
            self.kv.wait_for_node(address)
            self.clients.complete("PUT", HOT_KEYS)
            self.kv.wait_for_replicas()
        self.clients.check()

    def test_replica_that_its_primary_cannot_reach_is_given_up(self):
        self.start(failover="automatic")
        replica = self.kv.nodes[self.source[1]]
        self.kv.call("PATCH", CLUSTER, {"policy": {"health": {"failures": 15}}})
        replica.kill()
        replica.env = {**replica.env, "KV_SECRET": "another-secret-than-the-others"}
        replica.start()
        self.wait_for_write(self.source[0])
        self.clients.check()

    def test_empty_replica_is_not_promoted(self):
        self.start()
        primary, replica = self.source
        self.restart_empty(replica)
        eventually(lambda: self.kv.call("GET", f"{CLUSTER}/nodes/{replica}")["health"]["status"] == "unhealthy")
        self.assertRaises(RefusedError, self.give_up, primary)
        self.kv.call("PATCH", CLUSTER, {"policy": {"health": {"probe": "tcp"}}})
        self.restart_empty(replica)
        self.assertEqual(self.kv.nodes[replica].child.wait(120), 1)

    def test_admin_can_return_to_the_copy_of_a_lost_node(self):
        self.start()
        old, new = self.source
        self.give_up(old)
        self.kv.nodes[new].kill()
        path, report = f"{CLUSTER}/shards/{old}/primary", {"from": new, "to": old}
        self.assertRaises(RefusedError, self.kv.call, "POST", path, report)
        report["force"] = True
        headers = {"Authorization": f"Bearer {self.kv.env['KV_TOKEN']}", "Content-Type": "application/json"}
        self.assertEqual(send(self.kv.endpoints[0], "POST", path, json.dumps(report), headers)[0], 403)
        self.kv.call("POST", path, report)
        self.clients.check()

    def test_last_shard_survives_the_death_of_its_next_primary(self):
        self.start(failover="automatic", claim_timeout="5s")
        self.kv.finish(self.kv.request(drain_shards=[self.target[0]]))
        self.kv.movers[0].kill()
        plan = self.kv.request(drain=[self.source[0]])
        self.kv.nodes[self.source[1]].kill()
        self.wait_for_write(self.source[0])
        self.wait_for_cause(plan, "action-rejected")
        self.kv.call("POST", f"{plan}/rollout/abort", {})
        self.clients.check()

    def test_lost_slots_need_an_acknowledgement_and_an_empty_node(self):
        self.start()
        primary, former = self.source
        self.kv.request(drain=[former])
        self.kv.nodes[primary].kill()
        plan = self.kv.request(add=[former], drain=[primary], lost=True)
        document = self.kv.call("GET", plan)
        self.assertEqual((document["state"], document["required_acks"]), ("proposed", ["data-loss"]))
        secret = self.kv.call("POST", "/v1/tokens", {"name": "reviewer", "role": "admin"})["secret"]
        self.kv.token_file.write_text(secret)
        self.kv.call("POST", f"{plan}/approvals", {"digest": document["digest"], "acks": ["data-loss"]})
        eventually(lambda: self.kv.call("GET", plan)["state"] != "approved")
        self.wait_for_cause(plan, "action-waiting")
        self.assertNotEqual(send(former, "GET", f"/keys/{KEY}")[0], 200)

    def restore_during_move(self, commits):
        self.start()
        self.request_move()
        self.cli("snapshot", "save", "backup").check_returncode()
        fence, _ = self.copy()
        self.kv.links[self.source[0]].is_open.clear()
        if commits:
            self.report("done", fence=fence)
            self.wait_for_write(self.target[0])
        self.kv.nodes[self.source[0]].kill()
        self.kv.links[self.source[0]].is_open.set()
        self.kv.processes[1].kill()
        shutil.rmtree(self.kv.directory / "member-1")
        command = self.kv.processes[1].command
        group = ["--member-id=1", "--initial-members", command[command.index("--initial-members") + 1]]
        origin = [f"--at={time.time_ns() // 10**6}", "--by=test", "--reason=test"]
        self.cli("snapshot", "restore", "backup", "--data-dir=member-1", *group, *origin).check_returncode()
        self.kv.processes[1].start()
        self.kv.nodes[self.source[0]].start()
        self.kv.wait_for_node(self.source[0])
        self.assertEqual(send(self.source[0], "GET", f"/keys/{KEY}")[0], 503)
        self.kv.call("POST", f"{self.plan}/rollout/resume", {})
        self.kv.start_mover()
        self.kv.finish(self.plan)
        self.clients.check()

    def test_restored_controller_repeats_a_move_without_loss(self):
        for commits in (False, True):
            self.restore_during_move(commits)
            self.doCleanups()

    def test_python_mover_completes_rollouts_under_writes(self):
        self.start(claim_timeout="10s")
        self.clients.complete("PUT", COLD_KEYS)
        self.kv.movers[0].kill()
        self.kv.spawn("python", sys.executable, ROOT / "examples/kv/mover.py")
        with self.clients.running():
            self.kv.finish(self.kv.request(add=self.kv.start_shard()))
            self.kv.finish(self.kv.request(switchover={"shard": self.source[0]}))
            self.kv.finish(self.kv.request(drain_shards=[self.source[0]]))
        self.clients.check()

    def test_guide(self):
        guide = (ROOT / "docs/how-to/own-service.md").read_text().split("\n## ")[1]
        script = "".join(re.findall(r"```sh\n(.*?)```", guide, re.DOTALL))
        for port in set(re.findall(r"\b90\d\d\b", script)):
            script = re.sub(rf"\b{port}\b", str(free_port()), script)
        with tempfile.TemporaryDirectory() as directory, Deployment(directory) as kv:
            address = f"127.0.0.1:{free_port()}"
            kv.env["PATH"] = f"{Path(BINARY).parent}:{Path(KV).parent}:{kv.env['PATH']}"
            kv.env["SLOTKEEPER_ENDPOINT"] = f"http://{address}"
            kv.spawn("dev", BINARY, "dev", "--listen", address)
            eventually(lambda: send(address, "GET", CLUSTER)[0] == 200)
            shell = kv.spawn("guide", "timeout", 180, "bash", "-ec", f"trap 'kill $(jobs -p) || :' EXIT\n{script}")
            self.assertEqual(shell.child.wait(), 0, shell.log.read_text())
            self.assertEqual(shell.log.read_text().splitlines().count("hello"), 2, shell.log.read_text())
