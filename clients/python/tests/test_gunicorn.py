"""Tests a topology cache that gunicorn creates before it forks its gevent workers."""

import signal
import sys
from pathlib import Path

import pytest

import slotkeeper
from fleet import TIMEOUT, eventually, free_port
from slotkeeper import Node

WORKERS = 4
PATCH = "from gevent import monkey; monkey.patch_all()"
IMPORT = "import slotkeeper"
CREATE = "cache = slotkeeper.TopologyCache(os.environ['URL'], token=os.environ['TOKEN'], wait=55, timeout=60)"
# A lost response would delay the update by `wait + timeout` and log a warning.
APPLICATION = """
import os
{steps}
cache.ready(120)

def app(environ, start_response):
    start_response("200 OK", [])
    return []
"""
HOOKS = """
import os, sys, gevent

def post_worker_init(worker):
    gevent.spawn(report)

def report():
    cache = sys.modules["application"].cache
    topology = cache.ready()
    while True:
        open(f"{topology.version}-{os.getpid()}.seen", "w").close()
        topology = cache.wait_for_change(topology.version)
"""


@pytest.mark.parametrize(
    "steps",
    [(PATCH, IMPORT, CREATE), (IMPORT, PATCH, CREATE), (IMPORT, CREATE, PATCH), (IMPORT, CREATE)],
    ids=["patch first", "patch after import", "patch after creation", "patch in worker"],
)
def test_every_preloaded_gevent_worker_follows_the_topology(fleet, steps):
    fleet.start_controllers()
    (fleet.directory / "application.py").write_text(APPLICATION.format(steps="\n".join(steps)))
    (fleet.directory / "gunicorn.conf.py").write_text(HOOKS)
    package = Path(slotkeeper.__file__).parents[1]
    fleet.env |= {"URL": fleet.urls[0], "TOKEN": fleet.client_token, "PYTHONPATH": str(package)}
    options = ["--preload", "--worker-class=gevent", f"--workers={WORKERS}", f"--bind=127.0.0.1:{free_port()}"]
    server = fleet.spawn("gunicorn", sys.executable, "-m", "gunicorn", *options, "--timeout=0", "application:app")

    # The workers notice a killed master only after a second.
    fleet.callback(lambda: (server.child.send_signal(signal.SIGINT), server.child.wait(TIMEOUT)))

    def wait_for_workers():
        version = fleet.cli("topology", "show")["version"]
        eventually(lambda: len(list(fleet.directory.glob(f"{version}-*.seen"))) == WORKERS, seconds=45)

    wait_for_workers()
    for port in 1, 2, 3:
        fleet.assign(Node("127.0.0.1", port))
        wait_for_workers()
    assert "Traceback" not in server.log.read_text()
    assert "refresh failed" not in server.log.read_text()
