"""Starts controllers and cache servers on loopback, for the tests and demo/cache.py."""

import json
import os
import random
import secrets
import socket
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from slotkeeper import Node, TopologyCache

ROOT = Path(__file__).resolve().parents[3]
BINARY = os.environ.get("SLOTKEEPER") or ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/slotkeeper"
TIMEOUT = 120
# These ports lie below the ephemeral range, so no outgoing connection takes the port of a restarting server.
_ports = iter(random.sample(range(27000, 32000), 5000))


class CommandError(Exception):
    pass


def eventually(poll):
    """Calls `poll` until it returns a true value without an I/O or CLI error."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with suppress(OSError, CommandError):
            if result := poll():
                return result
        time.sleep(0.05)
    result = poll()
    assert result, f"the condition did not hold within {TIMEOUT} s"
    return result


def free_port():
    for port in _ports:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise RuntimeError("no free port")


class Process:
    def __init__(self, command, log, env):
        self.command, self.log, self.env = [str(part) for part in command], log, env
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(self.command, stdout=log, stderr=log, cwd=self.log.parent, env=self.env)

    def kill(self):
        self.child.kill()
        self.child.wait()


class Fleet(ExitStack):
    """A controller group and its cache servers. Leaving the context kills all processes."""

    def __init__(self, directory):
        super().__init__()
        self.directory = Path(directory)
        self.token_file = self.directory / "admin.token"
        self.members, self.urls, self.servers, self.cli_options = [], [], {}, []
        # The user's own slotkeeper settings must not apply.
        self.env = {"PATH": os.environ["PATH"], "HOME": str(directory)}

    def spawn(self, name, *command):
        process = Process(command, self.directory / f"{name}.log", self.env)
        self.callback(process.kill)
        return process

    def start_controllers(self, count=1, *options, scheme="http"):
        secret = self.directory / "peer.secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        peers = {member: f"127.0.0.1:{free_port()}" for member in range(1, count + 1)}
        options += ("--initial-members", ",".join(f"{member}={peer}" for member, peer in peers.items()))
        options += ("--peer-secret-file", secret, "--admin-token-file", self.token_file)
        for member, peer in peers.items():
            name, address = f"member-{member}", f"127.0.0.1:{free_port()}"
            identity = ["--data-dir", name, "--member-id", member, "--listen", address, "--peer-listen", peer]
            self.members.append(self.spawn(name, BINARY, "serve", *identity, *options))
            self.urls.append(f"{scheme}://{address}")
        eventually(lambda: self.cli("cluster", "show", "default"))
        self.configure("--approvals=1", "--author-may-approve=true")
        self.client_token = self.cli("token", "create", "application", "--role=client")["secret"]

    def start_server(self, kind):
        node = Node("127.0.0.1", free_port())
        commands = {
            "memcached": ["memcached", "-l", node.host, "-p", node.port, "-t", 1, "-u", "nobody"],
            "redis": ["redis-server", "--bind", node.host, "--port", node.port, "--save", ""],
        }
        self.servers[node] = self.spawn(f"{kind}-{node.port}", *commands[kind])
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
        self.cli("cluster", "configure", "default", *options)

    def assign(self, *nodes):
        """Replaces the slot table with equal shares for these nodes."""
        table = ""
        for index, node in enumerate(nodes):
            slots = f"{index * 16384 // len(nodes)}-{(index + 1) * 16384 // len(nodes) - 1}"
            flags = "master" if index else "myself,master"
            table += f"{index + 1:040} {node}@1 {flags} - 0 0 {index + 1} connected {slots}\n"
        eventually(lambda: self.cli("cluster", "import", "-", "--replace", stdin=table))

    def roll_out(self, *change):
        """Runs a command that proposes a plan, then approves and starts the plan. Returns its ID."""
        plan = self.cli("plan", "show", self.cli(*change)["plan"]["id"])
        acks = [f"--ack={check['name']}" for check in plan["checks"] if check["needs_ack"]]
        self.cli("plan", "approve", plan["id"], "--digest", plan["digest"], *acks)
        self.cli("plan", "start", plan["id"])
        return plan["id"]

    def has_succeeded(self, plan):
        return self.cli("rollout", "show", plan)["state"] == "succeeded"

    def cache(self, urls=None, **options):
        cache = self.enter_context(TopologyCache(urls or self.urls, token=self.client_token, **options))
        cache.ready(TIMEOUT)
        return cache
