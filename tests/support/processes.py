"""Starts and polls processes on loopback for tests, demos and benchmarks. Needs only the standard library."""

import fcntl
import os
import random
import secrets
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ.get("SLOTKEEPER") or ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/slotkeeper"
TIMEOUT = 120
# These ports lie below the ephemeral range, so no outgoing connection takes the port of a restarting server. They lie
# above the ports of the Rust tests.
_PORT_BLOCKS = range(27000, 32000, 50)
_ports = []


def _reserve_ports():
    """Returns a block of ports that no other suite uses until this process exits."""
    directory = Path(tempfile.gettempdir(), f"slotkeeper-test-ports-{os.geteuid()}")
    directory.mkdir(exist_ok=True)
    for first in random.sample(_PORT_BLOCKS, len(_PORT_BLOCKS)):
        lock = os.open(directory / str(first), os.O_CREAT | os.O_WRONLY, 0o600)
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return range(first, first + _PORT_BLOCKS.step)
        os.close(lock)
    raise RuntimeError(f"all port blocks in {directory} are locked")


def free_port():
    while True:
        if not _ports:
            _ports.extend(_reserve_ports())
        port = _ports.pop()
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def eventually(poll, description="the condition", seconds=TIMEOUT, *, interval=0.1, ignore=()):
    """Calls `poll` until it returns a true value, and returns that value. Exceptions in `ignore` count as false."""
    deadline = time.monotonic() + seconds
    while True:
        is_last, error = time.monotonic() >= deadline, None
        try:
            if result := poll():
                return result
        except ignore as caught:
            error = caught
        if is_last:
            raise AssertionError(f"timed out after {seconds} s waiting for {description}") from error
        time.sleep(interval)


class Process:
    """A background process that runs in the directory of its log file."""

    def __init__(self, command, log, env):
        self.command, self.log, self.env = [str(part) for part in command], log, env
        # The log of an earlier process with this name would end a wait for output too early.
        self.log.unlink(missing_ok=True)
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(self.command, stdout=log, stderr=log, cwd=self.log.parent, env=self.env)

    def kill(self):
        self.child.kill()
        self.child.wait()

    def stop(self):
        """Sends SIGSTOP and waits until it has stopped every thread."""
        self.child.send_signal(signal.SIGSTOP)
        # Only one thread receives the signal. Until that thread runs, the others still answer requests.
        self.wait_until_stopped()

    def wait_until_stopped(self):
        flags = os.WSTOPPED | os.WNOHANG | os.WNOWAIT
        eventually(lambda: os.waitid(os.P_PID, self.child.pid, flags), f"{self.log.stem} to stop", interval=0.001)

    @contextmanager
    def stopped(self):
        """Keeps the process stopped until the context ends."""
        self.stop()
        try:
            yield
        finally:
            self.child.send_signal(signal.SIGCONT)


class Processes(ExitStack):
    """Processes that share a directory. Leaving the context kills them."""

    def __init__(self, directory, env=None):
        super().__init__()
        self.directory, self.env = Path(directory), env
        self.token_file = self.directory / "admin.token"
        self.processes = {}

    def spawn(self, name, *command):
        """Starts a process that logs to NAME.log."""
        process = self.processes[name] = Process(command, self.directory / f"{name}.log", self.env)
        self.callback(process.kill)
        return process

    def spawn_group(self, binary, size, *options, has_public_url=False, proxy=None):
        """Starts controllers named 1 to `size`, without waiting for them. Returns the API address of each by name.

        `proxy(member, peer_address)` returns the address through which the other members reach a member.
        """
        secret = self.directory / "peer.secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        # Members that generate the token cannot share its file: a deposed leader would overwrite its successor's.
        self.token_file.touch(0o600)
        self.token_file.write_text(f"sk_first_{secrets.token_hex(32)}")
        peers = {member: f"127.0.0.1:{free_port()}" for member in range(1, size + 1)}
        addresses = {member: f"127.0.0.1:{free_port()}" for member in peers}
        advertised = {member: proxy(member, peer) if proxy else peer for member, peer in peers.items()}
        options += ("--initial-members", ",".join(f"{member}={peer}" for member, peer in advertised.items()))
        options += ("--peer-secret-file", secret, "--initial-admin-token-file", self.token_file)
        for member, peer in peers.items():
            identity = ["--data-dir", f"member-{member}", "--member-id", member, "--listen", addresses[member]]
            if has_public_url:
                identity += ["--public-url", f"http://{addresses[member]}"]
            self.spawn(member, binary, "serve", *identity, "--peer-listen", peer, *options)
        return addresses
