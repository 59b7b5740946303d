"""Starts controllers and Redis servers on loopback, and calls the REST API. Needs only the standard library."""

import hashlib
import http.client
import json
import os
import ssl
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/support"))

from processes import BINARY, ROOT, Processes, eventually, free_port


def send(url, method="GET", body=None, headers=None, ca=None):
    """Returns the response with its body in `data`. Follows no redirects."""
    parts = urlsplit(url)
    if ca:
        connection = http.client.HTTPSConnection(
            parts.netloc, timeout=60, context=ssl.create_default_context(cafile=ca)
        )
    else:
        connection = http.client.HTTPConnection(parts.netloc, timeout=60)
    try:
        connection.request(method, url.split(parts.netloc, 1)[1], body, headers or {})
        response = connection.getresponse()
        response.data = response.read()
        return response
    finally:
        connection.close()


def redis_cli(port, *command, stdin=""):
    command = ["redis-cli", "-c", "-p", str(port), *map(str, command)]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=120).stdout.strip()


class Servers(Processes):
    """A context manager that owns processes and their temporary directory."""

    def __init__(self, binary=BINARY):
        temporary = tempfile.TemporaryDirectory()
        super().__init__(temporary.name)
        self.enter_context(temporary)
        self.binary, self.urls, self.admin, self.ca = binary, {}, None, None
        self.cookies = {}

    def kill(self, name):
        self.processes[name].kill()

    def wait_for_output(self, name, text):
        def output():
            log = self.processes[name].log.read_text()
            assert self.processes[name].child.poll() is None, log
            return text in log and log

        return eventually(output, f"{text!r} from {name}")

    def start_sample(self):
        """Starts `dev --sample` and returns its banner."""
        self.url = f"http://127.0.0.1:{free_port()}"
        self.spawn("dev", self.binary, "dev", "--sample", "--listen", urlsplit(self.url).netloc)
        return self.wait_for_output("dev", "Ctrl-C")

    def start_group(self, size, config="", has_public_url=False):
        (self.directory / "config.toml").write_text(config)
        addresses = self.spawn_group(self.binary, size, "--config", "config.toml", has_public_url=has_public_url)
        for member, address in addresses.items():
            self.url = self.urls[member] = f"{'https' if self.ca else 'http'}://{address}"
        for member in range(1, size + 1):
            self.wait_for_output(member, "serving")
        self.admin = eventually(self.read_admin_token, "the admin token")
        self.api("/clusters", {"name": "default", "driver": "redis"})

    def read_admin_token(self):
        """Returns the token once the group has committed it."""
        token = self.token_file.read_text()
        response = send(f"{self.url}/v1/whoami", headers={"Authorization": f"Bearer {token}"}, ca=self.ca)
        return response.status == 200 and token

    def start_redis(self):
        port, bus = free_port(), free_port()
        (self.directory / str(port)).mkdir()
        self.spawn(
            port,
            os.environ.get("REDIS_SERVER", "redis-server"),
            "--port",
            port,
            "--cluster-port",
            bus,
            "--bind",
            "127.0.0.1",
            "--cluster-enabled",
            "yes",
            "--dir",
            port,
            "--save",
            "",
        )
        self.wait_for_output(port, "Ready to accept")
        return port, bus

    def redis_cluster(self, name):
        """Forms a cluster of two Redis servers, imports it and returns the ports."""
        (first, bus), (second, _) = self.start_redis(), self.start_redis()
        for index, port in enumerate([first, second]):
            redis_cli(port, "cluster", "set-config-epoch", index + 1)
            redis_cli(port, "cluster", "addslotsrange", 8192 * index, 8192 * index + 8191)
        redis_cli(second, "cluster", "meet", "127.0.0.1", first, bus)
        for port in first, second:
            eventually(lambda: "cluster_state:ok" in redis_cli(port, "cluster", "info"), "the Redis cluster")
        self.api("/clusters", {"name": name, "driver": "redis"})
        self.api(f"/clusters/{name}/adopt", {"seed": f"127.0.0.1:{first}"})
        return first, second

    def api(self, path, body=None, method=None, token=None):
        """Calls the API, by default as the admin. Retries while there is no leader."""
        method = method or ("GET" if body is None else "POST")
        headers = {"Content-Type": "application/json", "Idempotency-Key": os.urandom(8).hex()}
        if token := token or self.admin:
            headers["Authorization"] = f"Bearer {token}"

        def attempt():
            response = send(
                f"{self.url}/v1{path}", method, None if body is None else json.dumps(body), headers, self.ca
            )
            return response.status not in (503, 504) and response

        response = eventually(attempt, f"{method} {path}")
        assert response.status < 300, f"{method} {path}: {response.data}"
        return json.loads(response.data)

    def cookie(self, token):
        """Returns the `Cookie` header of a session of `token`. It signs in only once."""

        def sign_in():
            response = send(f"{self.url}/ui/sign-in", "POST", f"token={token}", {"Origin": self.url}, self.ca)
            return response.status == 303 and response.headers["Set-Cookie"].split(";")[0]

        if token not in self.cookies:
            self.cookies[token] = eventually(sign_in, "a sign-in")
        return {"Cookie": self.cookies[token]}

    def token(self, name, role, **fields):
        return self.api("/tokens", {"name": name, "role": role, **fields})["secret"]

    def plan(self, cluster, shards=3, add=1, reason="Add capacity", driver="manual", **fields):
        """Imports fictitious nodes and proposes a scale-out. Returns the plan's path below /v1 and /ui."""
        hosts = [f"10.0.{n // 250}.{n % 250 + 1}" for n in range(shards + add)]
        lines = [
            f"{hashlib.sha1(host.encode()).hexdigest()} {host}:6379@16379 {'' if n else 'myself,'}master - 0 0 "
            f"{n + 1} connected {16384 * n // shards}-{16384 * (n + 1) // shards - 1}\n"
            for n, host in enumerate(hosts[:shards])
        ]
        zones = {host: f"zone-{'abc'[n % 3]}" for n, host in enumerate(hosts[:shards])}
        policy = {"author_may_approve": True, "limits": {"slots_per_move": 1024, "overlap": "0s"}}
        # The tests play the mover, at the pace of a browser.
        policy["lease_timeout"] = "5m"
        # With plain keys, a rollback shows its acknowledgement.
        policy["plain_keys"] = driver == "cache"
        policy["health"] = {"probe": "off"}
        self.api("/clusters", {"name": cluster, "driver": driver, "policy": policy})
        self.api(f"/clusters/{cluster}/adopt", {"nodes_text": "".join(lines), "zones": zones})
        body = {"add": [{"host": host, "port": 6379} for host in hosts[shards:]], "reason": reason, **fields}
        return self.api(f"/clusters/{cluster}/plans", body)["plan"]["href"].removeprefix("/v1")

    def start_rollout(self, plan):
        self.api(f"{plan}/approvals", {"digest": self.api(plan)["digest"]})
        self.api(f"{plan}/rollout", {})

    def actions(self, plan):
        return [action for wave in self.api(plan)["waves"] for action in wave]

    def block_rollout(self, plan, error):
        """Completes all actions but the last two, which fail."""
        actions = self.actions(plan)
        for action in actions:
            self.run_action(plan, action, error if action in actions[-2:] else None)

    def run_action(self, plan, action, error=None):
        """Acts as the mover of the manual driver."""
        path = f"{plan}/rollout/actions/{action}"
        self.api(f"{path}/begin", {})
        return self.api(f"{path}/failed", {"error": error}) if error else self.api(f"{path}/done", {})
