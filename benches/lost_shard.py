#!/usr/bin/env python3
"""Measures how long a cluster stays down after the start of the command that gives up a dead shard.

One of three primaries without replicas is killed, and its address drops packets, as that of a deleted pod does.
The script needs root, because it runs in a network namespace of its own. It exits with status 1 if slotkeeper is slower
than `redis-cli --cluster fix`.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))

from processes import BINARY, Processes, eventually

IN_NAMESPACE = "--in-namespace"
PORT = 6379
SURVIVORS = ["127.0.0.2", "127.0.0.3"]
DEAD = "127.0.0.4"
SEED = f"{SURVIVORS[0]}:{PORT}"
OUTAGE_SECONDS_MAX = 600
COMMANDS = {
    "slotkeeper": [BINARY, "apply", f"--seed={SEED}", f"--drain={DEAD}:{PORT}", "--lost", "--ack=data-loss", "--yes"],
    "redis-cli": ["sh", "-c", f"yes yes | redis-cli --cluster fix {SEED} --cluster-fix-with-unreachable-masters"],
}


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def all_report(hosts, state):
    return all(f"cluster_state:{state}" in run("redis-cli", "-h", host, "CLUSTER", "INFO") for host in hosts)


def create_cluster(processes):
    hosts = [*SURVIVORS, DEAD]
    for host in hosts:
        options = ["--bind", host, "--bind-source-addr", host, "--cluster-config-file", f"{host}.conf"]
        processes.spawn(host, "redis-server", "--cluster-enabled", "yes", "--protected-mode", "no", *options)
    eventually(lambda: all_report(hosts, "fail"), ignore=subprocess.CalledProcessError)
    run("redis-cli", "--cluster", "create", *(f"{host}:{PORT}" for host in hosts), "--cluster-yes")
    eventually(lambda: all_report(hosts, "ok"))


def measure_outage(command):
    """Returns the seconds from the start of `command` until both survivors serve again."""
    with tempfile.TemporaryDirectory() as directory:
        with Processes(directory, {"PATH": os.environ["PATH"], "HOME": directory}) as processes:
            create_cluster(processes)
            run("nft", f"table ip cut {{ chain cut {{ type filter hook input priority 0; ip daddr {DEAD} drop; }}; }}")
            processes.callback(run, "nft", "delete table ip cut")
            processes.processes[DEAD].kill()
            eventually(lambda: all_report(SURVIVORS, "fail"), "the outage")
            started = time.monotonic()
            processes.spawn("tool", *command)
            eventually(lambda: all_report(SURVIVORS, "ok"), "the end of the outage", OUTAGE_SECONDS_MAX)
            return time.monotonic() - started


def main():
    if sys.argv[1:] != [IN_NAMESPACE]:
        os.execvp("unshare", ["unshare", "--net", sys.executable, __file__, IN_NAMESPACE])
    run("ip", "link", "set", "lo", "up")
    # A connection attempt now fails after 3 s. By default, redis-cli 7.0 would wait two minutes for the dead server.
    Path("/proc/sys/net/ipv4/tcp_syn_retries").write_text("1")
    seconds = {}
    for tool, command in COMMANDS.items():
        seconds[tool] = measure_outage(command)
        print(f"{tool}: the cluster serves again after {seconds[tool]:.1f} s", flush=True)
    ratio = seconds["slotkeeper"] / seconds["redis-cli"]
    print(f"slotkeeper takes {ratio:.2f} times as long")
    return 1 if ratio >= 1 else 0


if __name__ == "__main__":
    sys.exit(main())
