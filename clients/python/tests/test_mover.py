"""Tests docs/how-to/manual-driver.md and its example mover with a real controller."""

import json
import os
import re
import signal
import subprocess
import sys

import pytest

from fleet import BINARY, ROOT, TIMEOUT, eventually

MOVER = ROOT / "deploy/examples/mover/mover.py"
SOURCE, TARGET = "1" * 40, "2" * 40
TABLE = f"""\
{SOURCE} 10.0.0.1:9000@1 myself,master - 0 0 1 connected 0-11
{TARGET} 10.0.0.2:9000@1 master - 0 0 2 connected 12-16383
"""
# Runs the unchanged mover, and runs a statement before the first rename to a path with the given ending.
LAUNCHER = """
import os, runpy, signal, sys, time
ending, statement = sys.argv[1:3]
def intercept(event, arguments):
    global ending
    if ending and event == "os.rename" and str(arguments[1]).endswith(ending):
        ending = None
        exec(statement)
sys.addaudithook(intercept)
sys.argv = sys.argv[3:]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
STOP = "os.kill(os.getpid(), signal.SIGSTOP)"
# Delays each read of the source, so that the rest of an action takes longer than the claim timeout.
SLOW_DOWN = f"sys.addaudithook(lambda e, a: e == 'open' and '{SOURCE}' in str(a[0]) and time.sleep(0.15))"


class Drain:
    """A rollout that moves 12 slots from SOURCE to TARGET in three actions."""

    def __init__(self, fleet):
        self.fleet, self.root, self.expected = fleet, fleet.directory / "data", {}
        fleet.start_controllers()
        fleet.configure("--driver=manual", "--claim-timeout=1s", "--slots-per-move=4")
        fleet.cli("cluster", "import", "-", "--replace", stdin=TABLE)
        for slot in range(12):
            for name in ("a", "b", "nested/c"):
                self.write(SOURCE, f"{slot}/{name}", f"{name} of {slot}")
        self.plan = fleet.roll_out("node", "drain", SOURCE)

    def write(self, node, name, text):
        path = self.root / node / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        self.expected[name] = text

    def start_mover(self, name, ending="", statement=""):
        token = self.fleet.cli("token", "create", name, "--role=mover")["secret"]
        command = [sys.executable, "-c", LAUNCHER, ending, statement, MOVER, self.root]
        mover = self.fleet.spawn(name, "env", f"SLOTKEEPER_TOKEN={token}", *command, "--endpoint", self.fleet.urls[0])
        if statement == STOP:
            mover.wait_until_stopped()
        return mover

    def show(self):
        return self.fleet.cli("rollout", "show", self.plan)

    def wait_for(self, state):
        eventually(lambda: self.show()["state"] == state)

    def read_audit_log(self):
        return json.dumps(self.fleet.cli("audit", "list"))

    def read_owned_files(self):
        """Reads each slot from the node that the topology names."""
        files = {}
        for shard in self.fleet.cli("topology", "show")["shards"]:
            node = self.root / shard["primary"]["id"]
            for slot in range(12):
                if any(first <= slot <= last for first, last in shard["ranges"]):
                    paths = filter(os.path.isfile, (node / str(slot)).rglob("*"))
                    files.update({str(path.relative_to(node)): path.read_text() for path in paths})
        return files


@pytest.fixture
def drain(fleet):
    return Drain(fleet)


def continue_until_fenced(mover):
    offset = len(mover.log.read_text())
    mover.child.send_signal(signal.SIGCONT)
    eventually(lambda: "stopped working" in mover.log.read_text()[offset:])


def test_a_slow_mover_takes_over_from_a_killed_and_a_stopped_mover(drain):
    drain.start_mover("killed", f"{TARGET}/2", STOP).kill()
    assert (drain.root / TARGET / "1/b").exists()
    eventually(lambda: "the claim of killed on a-1 expired" in drain.read_audit_log())
    drain.write(SOURCE, "0/a", "written after the expiry")
    (drain.root / SOURCE / "1/b").unlink()
    del drain.expected["1/b"]

    stopped = drain.start_mover("stopped", "/1.replaced", STOP)
    drain.start_mover("slow", f"{TARGET}/8", SLOW_DOWN)
    drain.wait_for("succeeded")
    drain.write(TARGET, "1/a", "written on the new owner")

    continue_until_fenced(stopped)
    assert drain.read_owned_files() == drain.expected
    eventually(lambda: not any((drain.root / SOURCE).iterdir()) and not any((drain.root / ".work").iterdir()))


def test_a_rollback_returns_new_writes_and_a_stopped_mover_does_not_delete_them(drain):
    stopped = drain.start_mover("stopped", "/5.moved", STOP)
    drain.write(TARGET, "5/a", "written on the new owner")
    drain.fleet.cli("rollout", "rollback")
    drain.start_mover("killed", f"{SOURCE}/1", STOP).kill()
    drain.start_mover("third")
    drain.wait_for("rolled_back")

    continue_until_fenced(stopped)
    assert drain.read_owned_files() == drain.expected
    assert (drain.root / SOURCE / "5/a").read_text() == "written on the new owner"


def test_only_the_action_in_flight_finishes_after_a_pause_or_an_abort(drain):
    drain.fleet.configure("--claim-timeout=1h")
    first = drain.start_mover("first", f"{TARGET}/2", STOP)
    drain.fleet.cli("rollout", "pause")
    first.child.send_signal(signal.SIGCONT)
    eventually(lambda: drain.show()["progress"]["actions_done"] == 1)
    first.kill()
    drain.fleet.cli("rollout", "resume")

    second = drain.start_mover("second", f"{TARGET}/6", STOP)
    drain.fleet.cli("rollout", "abort")
    assert drain.show()["state"] == "aborting"
    second.child.send_signal(signal.SIGCONT)
    drain.wait_for("aborted")
    assert drain.show()["progress"]["actions_done"] == 2
    assert drain.read_owned_files() == drain.expected


def test_a_missing_source_fails_the_action_and_keeps_the_target(drain):
    (drain.root / TARGET).mkdir()
    (drain.root / SOURCE / "0").rename(drain.root / TARGET / "0")
    drain.start_mover("mover")
    drain.wait_for("blocked")
    assert (drain.root / TARGET / "0/a").read_text() == "a of 0"


def test_the_commands_of_the_guide_move_a_file(fleet):
    fleet.start_controllers()
    (fleet.directory / "deploy").symlink_to(ROOT / "deploy")
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/how-to/manual-driver.md").read_text(), re.DOTALL)
    env = fleet.env | {
        "PATH": f"{os.path.dirname(BINARY)}:{fleet.env['PATH']}",
        "SLOTKEEPER_ENDPOINT": fleet.urls[0],
        "SLOTKEEPER_TOKEN_FILE": str(fleet.token_file),
    }
    command = ["timeout", str(TIMEOUT), "bash", "-ec", "trap 'kill $(jobs -p) || true' EXIT\n" + "".join(blocks)]
    result = subprocess.run(command, cwd=fleet.directory, env=env, stdout=subprocess.PIPE, text=True, check=True)
    assert result.stdout.endswith("hello\n")
