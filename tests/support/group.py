"""A controller group and Redis servers for the upgrade and soak tests. Needs only the standard library."""

import json
import subprocess
import urllib.error
import urllib.request
import uuid

from .processes import eventually, free_port

HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class ApiError(OSError):
    """A problem document."""

    def __init__(self, request, status, problem):
        super().__init__(f"{request} returned {status}: {problem}")
        self.status, self.code = status, problem.get("code")


class Member:
    """The process and the API of one controller."""

    def __init__(self, process, address, token_file):
        self.process, self.address, self.token_file = process, address, token_file

    def open(self, path, body=None, key=None):
        """Sends a GET, or a POST if there is a body. `{}` sends an empty POST. `key` is the idempotency key."""
        headers = {"Authorization": f"Bearer {self.token_file.read_text().strip()}"}
        if body is not None:
            headers |= {"Content-Type": "application/json", "Idempotency-Key": key or str(uuid.uuid4())}
            body = json.dumps(body).encode() if body else b""
        try:
            return HTTP.open(urllib.request.Request(f"http://{self.address}{path}", body, headers), timeout=90)
        except urllib.error.HTTPError as error:
            raise ApiError(path, error.code, json.loads(error.read() or "{}")) from None

    def call(self, path, body=None):
        """Returns the JSON response. Repeats the request while the group is unavailable, as during an election."""
        key = str(uuid.uuid4())

        def attempt():
            try:
                with self.open(path, body, key) as response:
                    return [json.load(response)]
            except ApiError as error:
                if error.status != 503:
                    raise
            return None

        return eventually(attempt, f"a response to {path}")[0]

    def wait_until_ready(self):
        def is_ready():
            status = self.process.child.poll()
            assert status is None, f"the member exited with code {status}:\n{self.process.log.read_text()[-2000:]}"
            return self.open("/readyz").read() and self.call("/v1/clusters")

        eventually(is_ready, f"the member at {self.address}", ignore=OSError)


def start_group(processes, binary, *options):
    """Starts three members with the cluster `default`, and waits until they are ready."""
    addresses = processes.spawn_group(binary, 3, *options)
    members = [Member(processes.processes[name], address, processes.token_file) for name, address in addresses.items()]
    for member in members:
        member.wait_until_ready()
    members[0].call("/v1/clusters", {"name": "default", "driver": "redis"})
    return members


def redis(port, *args, stdin=""):
    command = ["redis-cli", "-e", "-p", str(port), *map(str, args)]
    return subprocess.run(command, input=stdin, text=True, capture_output=True, timeout=120, check=True).stdout


def start_redis(processes):
    """Starts an empty cluster node and returns its port."""
    port = free_port()
    options = ["--cluster-enabled", "yes", "--cluster-port", free_port(), "--cluster-config-file", f"{port}.conf"]
    options += ["--save", "", "--dbfilename", f"{port}.rdb", "--repl-diskless-sync-delay", 0]
    processes.spawn(port, "redis-server", "--bind", "127.0.0.1", "--port", port, *options)
    eventually(lambda: redis(port, "PING"), "a Redis server", ignore=subprocess.CalledProcessError)
    return port
