"""Runs the worker of crates/client/README.md with a real controller. Needs `make build-service`."""

import os
import re
import signal
import socket
import subprocess
import tempfile
import time
import unittest
from http.client import HTTPConnection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[4]
DEBUG = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug"
README = (ROOT / "crates/client/README.md").read_text()
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("SLOTKEEPER_")}
ENVIRONMENT["PATH"] = f"{DEBUG}:{os.environ['PATH']}"


def find_block(language):
    return re.search(f"```{language}\n(.*?)```", README, re.DOTALL)[1]


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def send(address, method, path):
    connection = HTTPConnection(address, timeout=60)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except ConnectionRefusedError:
        return None, ""
    finally:
        connection.close()


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


class ReadmeTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)
        self.controller = free_address()
        self.url = f"http://{self.controller}"

    def spawn(self, log, *command, **variables):
        with (self.directory / log).open("a") as stderr:
            process = subprocess.Popen(
                command, cwd=self.directory, env=ENVIRONMENT | variables, stdout=subprocess.DEVNULL, stderr=stderr
            )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def read(self, log):
        return (self.directory / log).read_text()

    def run_cli(self, *arguments):
        process = self.spawn("cli", "slotkeeper", *arguments, "--yes", SLOTKEEPER_ENDPOINT=self.url)
        self.assertEqual(process.wait(60), 0, self.read("cli"))

    def start_controller(self):
        self.spawn("controller", "slotkeeper", "dev", "--driver", "none", "--listen", self.controller)
        eventually(lambda: send(self.controller, "GET", "/v1/clusters/default")[0] == 200)

    def start_pair(self):
        """Returns the process and the address of the owner of `visits`, and the address of the other worker."""
        self.start_controller()
        self.run_cli("cluster", "set", "--probe", "http", "--approvals", "0", "--release-timeout", "5s")
        other, owner = sorted([free_address(), free_address()])
        self.other_process = self.spawn(other, DEBUG / "examples/worker", self.url, other)
        process = self.spawn(owner, DEBUG / "examples/worker", self.url, owner)
        eventually(lambda: send(other, "GET", "/")[0] == send(owner, "GET", "/")[0] == 200)
        self.run_cli("apply", "--add", other, "--add", owner)
        self.assertEqual(send(other, "POST", "/counters/%76isits"), (200, "1\n"))
        return process, owner, other

    def test_readme_has_the_example(self):
        example = (Path(__file__).parents[1] / "examples/worker.rs").read_text()
        self.assertEqual(find_block("rust"), example.split("\n\n", 1)[1])

    def test_commands_print_the_counts(self):
        script = re.sub("(?m)^cargo .*", "", find_block("bash")).replace("target/debug/", f"{DEBUG}/examples/")
        ports = sorted(free_address().split(":")[1] for _ in range(3))
        ports = dict(zip(["7373", "9001", "9002"], ports, strict=True))
        script = "trap 'kill -9 $(jobs -p)' EXIT\n" + re.sub("|".join(ports), lambda old: ports[old[0]], script)
        result = subprocess.run(
            ["bash", "-ec", script], cwd=self.directory, env=ENVIRONMENT, capture_output=True, timeout=120, check=False
        )
        self.assertEqual((result.returncode, result.stdout.split()[-3:]), (0, [b"1", b"2", b"3"]), result.stderr)

    def test_interrupt_saves_the_state(self):
        process, _, other = self.start_pair()
        process.send_signal(signal.SIGINT)
        self.assertEqual(process.wait(60), 0)
        self.assertEqual(sum(file.name.isdigit() for file in self.directory.iterdir()), 1)
        self.assertEqual(send(other, "POST", "/counters/visits"), (200, "2\n"))

    def test_lost_state_fails_the_process(self):
        process, owner, _ = self.start_pair()
        for slot in range(16384):
            (self.directory / f"{slot}.{process.pid}").symlink_to("missing/file")
        process.terminate()
        self.assertEqual(process.wait(60), 1)
        self.assertIn("a callback of the worker has failed", self.read(owner))
        # Only the slot of the key "visits" has state to save.
        self.assertRegex(self.read(owner), r"the state of these slots is lost .*\D12263\D")
        self.assertIn("without saving 1 slot: the release has failed: No such file", self.read(owner))

    def test_stop_finishes_a_forwarded_request(self):
        _, _, other = self.start_pair()
        connection = HTTPConnection(other, timeout=60)
        self.addCleanup(connection.close)
        # The missing body keeps the request open until the worker has closed its listener.
        connection.request("POST", "/counters/visits", headers={"Content-Length": "1"})
        self.other_process.terminate()
        eventually(lambda: self.is_closed(other))
        connection.send(b"5")
        self.assertEqual(connection.getresponse().read(), b"2\n")
        self.assertEqual(self.other_process.wait(60), 0)

    def is_closed(self, address):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(address.split(":")[1]))) != 0

    def test_wrong_settings_are_logged(self):
        self.start_controller()
        for log, url, token, cause in [
            ("endpoint", f"http://{free_address()}", "", "refused"),
            ("token", self.url, "sk_wrong_token", "token"),
        ]:
            self.spawn(log, DEBUG / "examples/worker", url, free_address(), SLOTKEEPER_TOKEN=token)
            eventually(lambda log=log, cause=cause: re.search(f"cannot get the topology.*{cause}", self.read(log)))


if __name__ == "__main__":
    unittest.main()
