"""A real controller with mock workers, in the network namespace that `run` creates."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

from processes import BINARY, ROOT, TIMEOUT, Processes, eventually

EXAMPLE = ROOT / "examples/workers"
# The name that the chart gives the controllers. `run` maps it to the loopback address.
HOST = "slotkeeper.slotkeeper.svc.cluster.local"
CLUSTER_URL = f"https://{HOST}:7373/v1/clusters/counter"


class Probe(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.server.is_healthy else 503)
        self.end_headers()

    def log_message(self, *_):
        pass


class MockWorker(ThreadingHTTPServer):
    is_healthy = True

    def __init__(self, host):
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, 9000), Probe)
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


def ipv4(number):
    return f"10.1.0.{number}"


def ipv6(number):
    return f"fd00::{number}"


def create_certificate(directory, names):
    """Writes ca.pem, and server.pem with server.key."""
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    server = f"-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName={names}"
    for name, options in [("ca", ""), ("server", server)]:
        command = f"{request} -subj /CN={name} -keyout {name}.key -out {name}.pem {options}"
        subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


class ControllerTest(unittest.TestCase):
    """Each test gets an empty cluster. The scripts see a clock that only `set_time` moves."""

    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.directory / "bin").mkdir()
        (self.directory / "bin/slotkeeper").symlink_to(Path(BINARY).absolute())
        self.env = {"PATH": f"{self.directory}/bin:{os.environ['PATH']}", "HOME": str(self.directory)}
        self.processes = self.enterContext(Processes(self.directory, dict(self.env)))
        create_certificate(self.directory, f"DNS:{HOST}")
        options = "--data-dir=data --admin-token-file=admin.token --tls-cert-file=server.pem --tls-key-file=server.key"
        self.processes.spawn("controller", "slotkeeper", "serve", "--listen=127.0.0.1:7373", *options.split())
        self.env |= {"SLOTKEEPER_ENDPOINT": f"https://{HOST}:7373", "SLOTKEEPER_CLUSTER": "counter"}
        self.env |= {"SLOTKEEPER_CACERT": "ca.pem", "SLOTKEEPER_TOKEN_FILE": str(self.processes.token_file)}
        eventually(lambda: self.attempt("slotkeeper", "cluster", "list").returncode == 0, "the controller")
        self.cli("cluster create counter --driver none --probe http --healing automatic --approvals 0")
        self.set_time(0)

    def attempt(self, *command, env=None, text=None):
        options = {"capture_output": True, "text": True, "timeout": TIMEOUT, "input": text}
        return subprocess.run(command, cwd=self.directory, env=env or self.env, **options)

    def execute(self, *command, **options):
        result = self.attempt(*command, **options)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def cli(self, arguments):
        return json.loads(self.execute("slotkeeper", *arguments.split(), "-o", "json"))

    def read(self, path):
        header = f"Authorization: Bearer {self.processes.token_file.read_text().strip()}"
        return json.loads(self.execute("curl", "-fsS", "--cacert", "ca.pem", "-H@-", CLUSTER_URL + path, text=header))

    def replace_command(self, name, script):
        path = self.directory / "bin" / name
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)

    def set_time(self, seconds):
        self.replace_command("date", f"echo {1_800_000_000 + seconds}")

    def start_workers(self, hosts):
        return {host: self.enterContext(MockWorker(host)) for host in hosts}

    def wait_for_health(self, host, status):
        def poll():
            return (f"{host}:9000", status) in [(n["address"], n["health"]["status"]) for n in self.read_nodes()]

        eventually(poll, f"{host} to be {status}")

    def read_nodes(self):
        return self.read("/nodes")["items"]

    def read_owners(self):
        """Waits until all plans have ended, and returns the host of each slot."""
        eventually(lambda: not self.read("").get("queue"), "the end of the plans")
        shards = self.read("/topology?consistency=linearizable")["shards"]
        return {n: s["primary"]["host"] for s in shards for first, last in s["ranges"] for n in range(first, last + 1)}

    def assert_workers(self, hosts):
        """Checks that the cluster has exactly these workers, and that each has slots."""
        self.assertEqual(set(self.read_owners().values()), set(hosts))
        self.assertEqual(len(self.read_nodes()), len(set(hosts)))
