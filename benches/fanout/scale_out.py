"""Puts clients on three voters and two learners, runs a rollout, and kills a follower halfway through it."""

import json
import logging
import multiprocessing
import ssl
import subprocess
import tempfile
import time
from collections import Counter
from urllib.parse import urlsplit

from servers import SlotkeeperDialect, call, measure_usage
from swarm import Swarm

from fleet import BINARY, Fleet, eventually, free_port
from slotkeeper import Node

CLIENTS_PER_PROCESS = 15_000
SDK_CLIENTS = 20
SHARDS = 10
# The eleventh shard gets 1,489 slots, in about 50 s and 190 moves.
ROLLOUT_OPTIONS = "--slots-per-second=30", "--slots-per-move=8"
KILL_AFTER_SECONDS = 10
IDLE_SECONDS = 10


def run_clients(pipe, *arguments, **options):
    """Runs a swarm, and answers each message with its state."""
    swarm = Swarm(*arguments, **options)
    while swarm.run(float("inf"), pipe.poll) and pipe.recv():
        connected = [client for client in swarm.clients if client.socket and not client.failures and client.epoch >= 0]
        state = {
            "events": swarm.events,
            "streaming": swarm.count_settled(),
            "ports": Counter(client.endpoints[0][1] for client in connected),
            "epoch": min(client.epoch for client in swarm.clients),
            "updated_at": max(client.updated_at for client in swarm.clients),
        }
        pipe.send(state)


class Group:
    def __init__(self, fleet, is_secure):
        self.fleet, self.pipes, self.started = fleet, [], time.monotonic()
        self.ca_file = fleet.directory / "ca.pem" if is_secure else None
        options = ["--tls-cert-file", "server.pem", "--tls-key-file", "server.key"] if is_secure else []
        if is_secure:
            subprocess.run([BINARY, "init", "--certs-only", "--dir", fleet.directory], check=True, capture_output=True)
            fleet.cli_options = ["--cacert", self.ca_file]
        self.scheme = "https" if is_secure else "http"
        fleet.start_controllers(3, *options, scheme=self.scheme)
        for member in 4, 5:
            self.add_learner(member, options)
        self.addresses = [(urlsplit(url).hostname, urlsplit(url).port) for url in fleet.urls]
        self.running = list(range(len(self.addresses)))
        fleet.assign(*(Node("127.0.1.1", 7000 + shard) for shard in range(SHARDS)))
        fleet.configure(*ROLLOUT_OPTIONS)

    def add_learner(self, member, options):
        fleet, address, peer = self.fleet, f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        token_file = fleet.directory / f"join-{member}.token"
        fleet.cli("member", "add", "--advertise-peer-address", peer, "--join-token-file", token_file)
        identity = ["--data-dir", f"member-{member}", "--listen", address, "--peer-listen", peer]
        join = ["--join", fleet.urls[0], "--join-token-file", token_file, "--peer-secret-file", "peer.secret"]
        join += ["--join-ca-file", self.ca_file] if self.ca_file else []
        fleet.members.append(fleet.spawn(member, BINARY, "serve", *identity, *join, *options))
        fleet.urls.append(f"{self.scheme}://{address}")
        eventually(lambda: call(("127.0.0.1", urlsplit(fleet.urls[-1]).port), "GET", "/readyz", ca_file=self.ca_file))

    def get(self, member, path):
        token = self.fleet.token_file.read_text().strip()
        return json.loads(call(self.addresses[member], "GET", path, token=token, ca_file=self.ca_file)[1])

    def read_terms(self):
        return {self.get(member, "/v1/status")["term"] for member in self.running}

    def start_clients(self, count):
        generation = self.get(0, "/v1/clusters/default/topology")["generation"]
        dialect = SlotkeeperDialect(generation, self.fleet.client_token, delta=True, streams_at_once=False)
        for index, first in enumerate(range(0, count, CLIENTS_PER_PROCESS)):
            pipe, other_end = multiprocessing.Pipe()
            arguments = other_end, dialect, self.addresses, min(CLIENTS_PER_PROCESS, count - first)
            options = {"streams": True, "ca_file": self.ca_file, "source": f"127.1.0.{index + 1}"}
            options["per_second"] = 200 if self.ca_file else 1000
            process = multiprocessing.Process(target=run_clients, args=arguments, kwargs=options, daemon=True)
            process.start()
            self.fleet.callback(process.kill)
            self.pipes.append(pipe)

    def ask_clients(self):
        for pipe in self.pipes:
            pipe.send(True)
        return [pipe.recv() for pipe in self.pipes]

    def count_by_member(self):
        ports = sum((state["ports"] for state in self.ask_clients()), Counter())
        return [ports[port] for _, port in self.addresses]

    def measure_members(self):
        return [measure_usage(self.fleet.members[member].child.pid) for member in self.running]

    def say(self, text):
        print(f"{time.monotonic() - self.started:5.0f} s  {text}", flush=True)


def report_idle_cost(group):
    before = group.measure_members()
    time.sleep(IDLE_SECONDS)
    after = group.measure_members()
    percent = [f"{(new[0] - old[0]) / IDLE_SECONDS:.1%}" for old, new in zip(before, after, strict=True)]
    group.say(f"clients per member {group.count_by_member()}; CPU {percent}; MiB {[kib // 1024 for _, kib in after]}")


def kill_follower(group, count):
    victim = group.get(0, "/v1/status")["leader"] % 3
    moving = group.count_by_member()[victim]
    group.fleet.members[victim].kill()
    killed_at = time.monotonic()
    group.running.remove(victim)
    group.fleet.urls = [group.fleet.urls[member] for member in group.running]
    before = group.measure_members()
    eventually(lambda: (counts := group.count_by_member())[victim] == 0 and sum(counts) == count)
    group.say(f"killed member {victim + 1}; its {moving} clients had moved after {time.monotonic() - killed_at:.1f} s")
    used = [f"{new[0] - old[0]:.1f}" for old, new in zip(before, group.measure_members(), strict=True)]
    group.say(f"CPU seconds of each member in that time: {', '.join(used)}")


def time_move(count, is_secure):
    """Kills a follower without a rollout, whose versions alone can keep the clients' processes busy."""
    with tempfile.TemporaryDirectory() as directory, Fleet(directory) as fleet:
        group = Group(fleet, is_secure)
        group.start_clients(count)
        eventually(lambda: sum(state["streaming"] for state in group.ask_clients()) == count, seconds=600)
        kill_follower(group, count)


def run(count, is_secure):
    """Prints the course of the run. Returns whether no version went back and no election took place."""
    logging.getLogger("slotkeeper").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as directory, Fleet(directory) as fleet:
        group = Group(fleet, is_secure)
        terms = group.read_terms()
        group.start_clients(count)
        context = group.ca_file and ssl.create_default_context(cafile=group.ca_file)
        caches = [fleet.cache(ssl_context=context) for _ in range(SDK_CLIENTS)]
        eventually(lambda: sum(state["streaming"] for state in group.ask_clients()) == count, seconds=600)
        group.say(f"{count} clients and {SDK_CLIENTS} Python caches are connected")
        report_idle_cost(group)

        first_epoch = caches[0].topology.version.epoch
        plan = fleet.roll_out("plan", "create", "--add", Node("127.0.1.1", 7000 + SHARDS))
        group.say("the rollout has started")
        time.sleep(KILL_AFTER_SECONDS)
        kill_follower(group, count)
        assert not fleet.has_succeeded(plan), "the rollout ended before the clients had moved"
        path = f"/v1/clusters/default/plans/{plan}/rollout?wait=5s&known_state=running"
        eventually(lambda: group.get(group.running[0], path)["state"] == "done", seconds=600)
        ended_at = time.monotonic()
        epoch = fleet.cli("cluster", "show")["epoch"]
        eventually(lambda: all(state["epoch"] == epoch for state in group.ask_clients()))
        eventually(lambda: all(cache.topology.version.epoch == epoch for cache in caches))
        states = group.ask_clients()
        lag = max(state["updated_at"] for state in states) - ended_at
        group.say(f"all clients have the last of {epoch - first_epoch} epochs, {max(lag, 0):.1f} s after the rollout")
        eventually(lambda: sum(state["streaming"] for state in group.ask_clients()) == count)
        report_idle_cost(group)

        events = sum((state["events"] for state in group.ask_clients()), Counter())
        elections = max(group.read_terms()) - min(terms)
        group.say(f"{events['wrong version']} wrong versions, {elections} elections; events: {dict(events)}")
        return not events["wrong version"] and not elections
