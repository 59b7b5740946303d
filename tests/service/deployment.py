"""Runs a controller group on loopback and injects faults, for the tests and the demo of the examples."""

import http.client
import json
import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

import processes
from processes import BINARY, TIMEOUT, Processes

ROOT = processes.ROOT
free_port = processes.free_port
CLUSTER = "/v1/clusters/default"
NETWORK_ERRORS = (OSError, http.client.HTTPException)
FAULTS = ("kill", "suspend", "cut off")
BUFFER_BYTES = 65536
SENDER_HEADER = re.compile(rb"x-slotkeeper-member: *(\d+)")


class RefusedError(Exception):
    def __init__(self, problem):
        super().__init__(problem)
        self.code, self.status = problem["code"], problem["status"]


def eventually(poll, description="the condition", ignore=()):
    return processes.eventually(poll, description, ignore=(*NETWORK_ERRORS, *ignore))


def send(address, method, path, body=None, headers=None, timeout=20):
    with closing(http.client.HTTPConnection(address, timeout=timeout)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read()


def start_thread(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Link:
    """A TCP proxy for each of `targets`, at `addresses`. While the link is cut, data waits as in a partition."""

    def __init__(self, targets, host="127.0.0.1"):
        self.is_open = threading.Event()
        self.is_open.set()
        self.listeners = []
        self.addresses = []
        for target in targets:
            listener = socket.create_server((host, 0))
            self.listeners.append(listener)
            self.addresses.append(f"{host}:{listener.getsockname()[1]}")
            start_thread(self.accept, listener, target)

    @contextmanager
    def cut(self):
        self.is_open.clear()
        try:
            yield
        finally:
            self.is_open.set()

    def close(self):
        for listener in self.listeners:
            with listener, suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)

    def accept(self, listener, target):
        with suppress(OSError):
            while True:
                start_thread(self.connect, listener.accept()[0], target)

    def find_links(self, client):
        """Returns the links that must be open for the data of a connection to pass."""
        return [self]

    def connect(self, client, target):
        with client, suppress(OSError), socket.create_connection(target.split(":")) as server:
            links = self.find_links(client)
            start_thread(self.forward, client, server, links)
            self.forward(server, client, links)

    def forward(self, source, target, links):
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(BUFFER_BYTES):
                for link in links:
                    link.is_open.wait()
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class PeerLink(Link):
    """The link of one member to its peers. Cutting it also delays the requests that this member sends."""

    def __init__(self, target, peer_links):
        self.peer_links = peer_links
        super().__init__([target])

    def find_links(self, client):
        sender = SENDER_HEADER.search(client.recv(BUFFER_BYTES, socket.MSG_PEEK))
        return [self, self.peer_links[int(sender[1])]] if sender else [self]


def format_urls(addresses):
    """Returns a value for SLOTKEEPER_ENDPOINT."""
    return ",".join(f"http://{address}" for address in addresses)


class Deployment(Processes):
    """A controller group with the cluster `default`. `counts` has the number of each event in events.log."""

    def __init__(self, directory):
        super().__init__(directory, {"PATH": os.environ["PATH"], "HOME": str(directory)})
        self.peer_links = {}
        self.counts = Counter()

    def start_cluster(self, driver, controllers=3, options=(), **policy):
        """Starts the controllers, and creates a cluster without nodes whose plans need no approval."""
        self.controllers = self.spawn_group(BINARY, controllers, *options, proxy=self.link_member)
        self.endpoints = list(self.controllers.values())
        self.env["SLOTKEEPER_ENDPOINT"] = format_urls(self.endpoints)
        eventually(lambda: self.call("GET", "/v1/clusters"), "the controllers", [RefusedError])
        self.call("POST", "/v1/clusters", {"name": "default", "driver": driver, "policy": {"approvals": 0, **policy}})

    def link_member(self, member, address):
        self.peer_links[member] = self.enter_context(closing(PeerLink(address, self.peer_links)))
        return self.peer_links[member].addresses[0]

    def create_link(self, targets):
        return self.enter_context(closing(Link(targets)))

    def create_token(self, name, role):
        return self.issue_token(name, role)["secret"]

    def issue_token(self, name, role):
        """A repeated request is refused if its first response, which had the secret, was lost in an election."""
        body = {"name": name, "role": role}
        return eventually(lambda: self.call("POST", "/v1/tokens", body), f"the token {name}", [RefusedError])

    def note(self, event, detail=""):
        self.counts[event] += 1
        self.log(event, detail)

    def log(self, event, detail=""):
        with (self.directory / "events.log").open("a") as log:
            print(time.strftime("%H:%M:%S", time.gmtime()), event, detail, file=log)

    def call(self, method, path, body=None, token=None):
        """Sends a request to the controllers, by default as the admin, until one of them can answer."""
        key = secrets.token_hex(8)

        def attempt():
            headers = {"Authorization": f"Bearer {token or self.token_file.read_text().strip()}"}
            if body is not None:
                headers |= {"Content-Type": "application/json", "Idempotency-Key": key}
            for endpoint in self.endpoints:
                with suppress(*NETWORK_ERRORS):
                    status, reply = send(endpoint, method, path, None if body is None else json.dumps(body), headers, 5)
                    if status not in (503, 504):
                        return status, json.loads(reply)
            return None

        status, reply = eventually(attempt, f"a reply to {method} {path}")
        assert status != 500, reply
        if status >= 400:
            raise RefusedError(reply)
        return reply

    def try_post(self, path, body):
        """Returns the reply to a valid request, or `None` if the state of the cluster does not allow it."""
        try:
            return self.call("POST", path, body)
        except RefusedError as error:
            assert error.status not in (400, 422), error
            self.note("refused", error)
            return None

    def request(self, **request):
        """Requests a change. Returns the path of its plan, if it needs one."""
        plan = self.call("POST", f"{CLUSTER}/plans", {**request, "start": True}).get("plan")
        return plan and plan["href"]

    def finish(self, plan, expected="done"):
        def poll():
            outcome = self.call("GET", f"{plan}/outcome?wait=2s")
            return outcome["state"] not in ("proposed", "approved", "running", "stopped") and outcome

        outcome = eventually(poll, f"the end of {plan}")
        assert outcome["state"] == expected, outcome

    def read_topology(self):
        return self.call("GET", f"{CLUSTER}/topology?consistency=linearizable")

    def find_leader(self):
        return eventually(lambda: self.call("GET", "/v1/status").get("leader"), "a leader")

    @contextmanager
    def inject(self, fault, process, link):
        """Applies one of `FAULTS` to a process or its link until the context ends."""
        self.note("faults", f"{fault} {process.log.stem}")
        if fault == "kill":
            process.kill()
            yield
            process.start()
        else:
            with {"suspend": process.stopped, "cut off": link.cut}[fault]():
                yield

    def inject_into_leader(self, fault):
        """Like `inject`. A leader that is cut off from its peers still gets the requests of clients."""
        leader = self.find_leader()
        return self.inject(fault, self.processes[leader], self.peer_links[leader])

    def cli(self, *arguments):
        env = {**self.env, "SLOTKEEPER_TOKEN_FILE": str(self.token_file)}
        result = subprocess.run(
            [BINARY, *arguments], cwd=self.directory, env=env, capture_output=True, text=True, timeout=TIMEOUT
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def back_up(self):
        (self.directory / "backup").unlink(missing_ok=True)
        self.cli("snapshot", "save", "backup")

    def restore(self):
        """Replaces the group with one at the same addresses that has the state of the last `back_up`."""
        self.note("restores")
        for member in self.controllers:
            self.processes[member].kill()
        peers = ",".join(f"{member}={link.addresses[0]}" for member, link in self.peer_links.items())
        options = [f"--initial-members={peers}", f"--at={time.time_ns() // 10**6}", "--by=test", "--reason=test"]
        for member in self.controllers:
            shutil.rmtree(self.directory / f"member-{member}")
            self.cli("snapshot", "restore", "backup", f"--data-dir=member-{member}", f"--member-id={member}", *options)
            self.processes[member].start()
        self.read_topology()
