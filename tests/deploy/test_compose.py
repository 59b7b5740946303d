"""Runs the commands of the Compose file in dependency order, without Docker."""

import graphlib
import json
import os
import re
import unittest

from support import DOCKERFILE, Process, container, directory, eventually, run

USER = tuple(map(int, re.search(r"^USER (\d+):(\d+)$", DOCKERFILE, re.MULTILINE).groups()))
ENTRYPOINT = json.loads(re.search(r"^ENTRYPOINT (.*)", DOCKERFILE, re.MULTILINE)[1])


class Compose(unittest.TestCase):
    def setUp(self):
        text = run("docker-compose", "-f", "deploy/docker/compose.yaml", "--profile=cli", "config", "--format=json")
        project = json.loads(text.replace("$$", "$"))
        self.services = project["services"]
        self.hosts = {name: f"127.0.2.{n}" for n, name in enumerate(self.services, 1)}
        self.volumes = {name: directory() for name in project["volumes"]}
        for path in self.volumes.values():
            os.chown(path, *USER)

    def container(self, name):
        service = self.services[name]
        mounts = [(self.volumes[v["source"]], v["target"], v.get("read_only")) for v in service.get("volumes", [])]
        return container(name, USER, mounts, service.get("environment", {}), self.hosts)

    def up(self):
        dependencies = {name: service.get("depends_on", {}) for name, service in self.services.items() if name != "cli"}
        processes = {}

        def wait_for(name):
            if check := self.services[name].get("healthcheck"):
                eventually(lambda: run(*self.container(name), *check["test"][1:]) is not None)
            else:
                self.assertEqual(processes[name].wait(300), 0, processes[name].log.read_text())

        for name in graphlib.TopologicalSorter(dependencies).static_order():
            for dependency in dependencies[name]:
                wait_for(dependency)
            service, address = self.services[name], self.hosts[name]
            command = (service["entrypoint"] or (ENTRYPOINT if "build" in service else [])) + service["command"]
            # The services share one network interface, so each must use its own address.
            command = [argument.replace("0.0.0.0", address) for argument in command]
            if command[0] == "valkey-server":
                command += ["--bind-source-addr", address]
            processes[name] = Process(name, self.container(name) + command)
            self.addCleanup(processes[name].stop)
        wait_for("import")
        return processes.values()

    def cli(self, *arguments):
        return run(*self.container("cli"), *ENTRYPOINT, *arguments)

    def test_services_run_a_rollout_before_and_after_a_restart(self):
        for weight in ("2", "1"):
            processes = self.up()
            self.assertEqual(self.cli("member", "list", "-o", "json").count('"voter"'), 3)
            self.assertEqual(len(self.cli("node", "list", "-o", "jsonl").splitlines()), 6)
            shards = [json.loads(line)["id"] for line in self.cli("shard", "list", "-o", "jsonl").splitlines()]
            self.assertEqual(len(shards), 3)
            eventually(lambda: self.cli("check"))
            plan = re.search(r"\bp-\w{8}", self.cli("shard", "set", shards[0], "--weight", weight))[0]
            digest = re.search(r"sha256:\w{64}", self.cli("plan", "show", plan))[0]
            self.cli("plan", "approve", plan, "--digest", digest)
            self.assertIn("succeeded", self.cli("plan", "start", plan, "--yes", "--watch"))
            for process in processes:
                process.stop()
