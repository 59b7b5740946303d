"""Starts controllers and cache servers on loopback, for the tests and demo/cache.py."""

import functools
import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

from slotkeeper import Node, TopologyCache

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests/support"))

import processes
from processes import BINARY, TIMEOUT, Processes, free_port

ROOT = processes.ROOT
FAST_MOVES = ["--slots-per-second=100000", "--slots-per-move=1024"]


class CommandError(Exception):
    pass


eventually = functools.partial(processes.eventually, interval=0.05, ignore=(OSError, CommandError))


class Fleet(Processes):
    """A controller group and its cache servers. Leaving the context kills all processes."""

    def __init__(self, directory):
        # The user's own slotkeeper settings must not apply.
        super().__init__(directory, {"PATH": os.environ["PATH"], "HOME": str(directory)})
        self.members, self.urls, self.servers, self.cli_options = [], [], {}, []

    def start_controllers(self, count=1, *options, scheme="http"):
        for member, address in self.spawn_group(BINARY, count, *options).items():
            self.members.append(self.processes[member])
            self.urls.append(f"{scheme}://{address}")
        eventually(lambda: self.cli("whoami"))
        # Some tests invent servers, and others count connections.
        self.cli("cluster", "create", "default", "--driver=cache", "--probe=off")
        self.configure("--approvals=1", "--author-may-approve=true", "--overlap=0s")
        self.client_token = self.cli("token", "create", "application", "--role=client")["secret"]

    def start_server(self, kind, *options):
        node = Node("127.0.0.1", free_port())
        commands = {
            "memcached": ["memcached", "-l", node.host, "-p", node.port, "-t", 1, "-u", "nobody"],
            "redis": ["redis-server", "--bind", node.host, "--port", node.port, "--save", ""],
        }
        commands["redis"] += ["--dbfilename", f"{node.port}.rdb"]
        self.servers[node] = self.spawn(f"{kind}-{node.port}", *commands[kind], *options)
        eventually(lambda: socket.create_connection(node)).close()
        return node

    def command(self, *arguments):
        options = ["--endpoint", ",".join(self.urls), "--token-file", self.token_file, "--timeout=60s", "--yes"]
        return [str(part) for part in (BINARY, *arguments, *options, *self.cli_options, "-o", "json")]

    def cli(self, *arguments, stdin=""):
        result = subprocess.run(
            self.command(*arguments), input=stdin, capture_output=True, text=True, timeout=TIMEOUT, env=self.env
        )
        if result.returncode != 0:
            raise CommandError(f"slotkeeper {arguments} failed: {result.stderr}")
        return json.loads(result.stdout)

    def configure(self, *options):
        self.cli("cluster", "set", "default", *options)

    def assign(self, *nodes):
        """Replaces the slot table with equal shares for these nodes."""
        table = ""
        for index, node in enumerate(nodes):
            slots = f"{index * 16384 // len(nodes)}-{(index + 1) * 16384 // len(nodes) - 1}"
            flags = "master" if index else "myself,master"
            table += f"{index + 1:040} {node}@1 {flags} - 0 0 {index + 1} connected {slots}\n"
        eventually(lambda: self.cli("cluster", "adopt", "--nodes", "-", "--replace", stdin=table))

    def roll_out(self, *change):
        """Runs a command that proposes a plan, then approves and starts the plan. Returns its ID."""
        plan = self.cli("plan", "show", self.cli(*change)["plan"]["id"])
        acks = [f"--ack={check['code']}" for check in plan["checks"] if check["needs_ack"]]
        self.cli("plan", "approve", plan["id"], "--digest", plan["digest"], *acks)
        self.cli("plan", "start", plan["id"])
        return plan["id"]

    def has_succeeded(self, plan):
        """Returns whether the rollout has run all of its actions, whatever the verification finds."""
        rollout = self.cli("rollout", "show", plan)
        return rollout["ended_at"] is not None and rollout["direction"] == "forward"

    def finish(self, *change):
        """Rolls out a change and waits until it has succeeded. Returns the plan's ID."""
        plan = self.roll_out(*change)
        eventually(lambda: self.has_succeeded(plan))
        return plan

    def catch_up(self, cache):
        """Waits until the cache has every change that was committed before this call. Returns its topology."""
        cluster = self.cli("cluster", "show")
        version = cluster["generation"], cluster["epoch"]
        return eventually(lambda: cache.topology.version >= version and cache.topology)

    def restore(self, backup):
        """Replaces the controller group with one that starts from a backup."""
        now_ms = int(time.time() * 1000)
        for member in self.members:
            member.kill()
        for member in self.members:
            options = dict(itertools.pairwise(member.command))
            shutil.rmtree(self.directory / options["--data-dir"])
            names = "--data-dir", "--member-id", "--initial-members"
            arguments = [f"{name}={options[name]}" for name in names] + [f"--at={now_ms}", "--reason=test"]
            command = [BINARY, "snapshot", "restore", backup, *arguments]
            subprocess.run(command, check=True, capture_output=True, cwd=self.directory, env=self.env)
            member.start()
        eventually(lambda: self.cli("cluster", "show"))

    def cache(self, urls=None, **options):
        cache = self.enter_context(TopologyCache(urls or self.urls, token=self.client_token, **options))
        cache.ready(TIMEOUT)
        return cache
