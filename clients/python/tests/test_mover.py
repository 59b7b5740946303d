"""Runs `Mover` against real controllers, with handlers that only record their leases."""

import threading
import time
from queue import Queue

import pytest

from fleet import TIMEOUT, eventually, free_port
from slotkeeper import Node
from slotkeeper._http import Endpoint
from slotkeeper.mover import LeaseLostError, Mover

SOURCE = Node("127.0.0.1", 1)
TARGET = Node("127.0.0.1", 2)
LEASE_TIMEOUT_SECONDS = 3


@pytest.fixture
def plan(fleet):
    """A running plan that moves the slots 0 to 3 in two actions."""
    fleet.start_controllers()
    fleet.configure("--driver=manual", "--slots-per-move=2", f"--lease-timeout={LEASE_TIMEOUT_SECONDS}s")
    fleet.assign(SOURCE, TARGET)
    return fleet.roll_out("plan", "create", "--move-slots=0-3", f"--to={TARGET}")


def start_mover(fleet, reconcile=None, **handlers):
    """Starts a mover whose first endpoint is down."""
    token = fleet.cli("token", "create", "mover", "--role=mover")["secret"]
    mover = Mover([f"http://127.0.0.1:{free_port()}", *fleet.urls], token=token, handlers=handlers, reconcile=reconcile)
    thread = threading.Thread(target=mover.run, daemon=True)
    thread.start()
    fleet.callback(thread.join, TIMEOUT)
    fleet.callback(mover.stop)


def wait_for_cause(fleet, plan, code):
    eventually(lambda: (fleet.cli("rollout", "show", plan).get("cause") or {}).get("code") == code)


def test_slow_handler_keeps_its_lease_and_reports_progress(fleet, plan):
    def move(lease):
        if lease.slots == [0, 1]:
            time.sleep(LEASE_TIMEOUT_SECONDS * 2)
        lease.add_progress(keys=5)

    start_mover(fleet, move_slots=move)
    eventually(lambda: fleet.has_succeeded(plan))
    assert fleet.cli("rollout", "show", plan)["progress"]["keys_moved"] == 10


def test_failure_is_retried_and_a_rollback_swaps_the_nodes(fleet, plan):
    leases = []

    def move(lease):
        leases.append(lease)
        if lease.slots == [2, 3]:
            raise OSError("a long text\nwith \0 and " + "ü" * 2000)

    start_mover(fleet, move_slots=move)
    wait_for_cause(fleet, plan, "action-waiting")
    eventually(lambda: len(leases) >= 3)
    fleet.cli("rollout", "rollback", plan)
    eventually(lambda: fleet.cli("rollout", "show", plan)["state"] == "rolled_back")
    ends = [(lease.slots, lease.source, lease.target, lease.is_reverting) for lease in (leases[0], leases[-1])]
    assert ends == [([0, 1], SOURCE, TARGET, False), ([0, 1], TARGET, SOURCE, True)]
    fences = [lease.fence for lease in leases]
    assert fences == sorted(set(fences))


def test_lost_lease_interrupts_the_handler(fleet, plan):
    errors = []

    def move(lease):
        if errors:
            return
        admin = Endpoint(fleet.urls[0], fleet.token_file.read_text(), None)
        path = f"/v1/clusters/default/plans/{plan}/rollout/actions/{lease.action['id']}/failed"
        admin.post(path, {"error": "taken away", "retry": True}, TIMEOUT)
        admin.disconnect()
        with pytest.raises(LeaseLostError) as caught:
            eventually(lease.add_progress)
        errors.append(caught.value)

    start_mover(fleet, move_slots=move)
    eventually(lambda: fleet.has_succeeded(plan))
    assert len(errors) == 1


def test_action_without_a_handler_fails_and_reconciling_continues(fleet, plan):
    topologies = Queue()

    def reconcile(topology):
        topologies.put(topology)
        raise OSError("the storage is down")

    start_mover(fleet, reconcile)
    wait_for_cause(fleet, plan, "mover-failed")
    for _ in range(3):
        assert topologies.get(timeout=TIMEOUT).node(0) == SOURCE
