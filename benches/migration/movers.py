"""The programs that move slots."""

import re
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import network

POLL_SECONDS = 0.02
PROGRESS_SECONDS = 10
APPLY_TIMEOUT_SECONDS = 3600
# The plan's estimate starts a line or follows a bar. The estimate of a running rollout follows a comma.
PLAN_ESTIMATE = re.compile(r"(?:^|\|) *ETA (\S*\w(?: or more)?)", re.MULTILINE)


@dataclass
class Run:
    seconds: float
    is_complete: bool
    peak_rss_kib: int
    estimate: str


@dataclass
class Slotkeeper:
    flags: list

    def __str__(self):
        return " ".join(["slotkeeper", *self.flags])

    def move(self, cluster, change, options):
        command = [options.binary, "apply", "--yes", "--seed", cluster.seed.address]
        command += ["--state-dir", cluster.directory / "state", *change.apply_flags, *self.flags]
        run = execute(command, cluster, APPLY_TIMEOUT_SECONDS, options.verbose)
        if not run.is_complete:
            raise RuntimeError(f"{self} did not finish in {APPLY_TIMEOUT_SECONDS} s")
        return run


@dataclass
class RedisCli:
    pipeline: int

    def __str__(self):
        return f"`redis-cli`, pipeline {self.pipeline}"

    def move(self, cluster, change, options):
        command = [find_program("redis-cli", cluster.scenario, options), "--cluster", "rebalance", cluster.seed.address]
        command += ["--cluster-weight", *(f"{primary.id}={weight}" for primary, weight in change.weights.items())]
        command += ["--cluster-use-empty-masters", "--cluster-threshold", "0.001", "--cluster-pipeline", self.pipeline]
        return execute(command, cluster, options.limit, options.verbose)


def find_program(name, scenario, options):
    return options.tools / scenario.product / "bin" / name if scenario.product else name


def read_peak_rss_kib(pid):
    """Returns 0 for a process that has exited. `ru_maxrss` would include this program's memory from before `exec`."""
    match = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(match[1]) if match else 0


def execute(command, cluster, limit_seconds, verbose):
    """Runs a mover until it exits or reaches the time limit. Raises RuntimeError if the mover fails."""
    log = cluster.directory / "mover.log"
    seconds = 0
    peak_rss_kib = 0
    next_progress_seconds = PROGRESS_SECONDS
    started = time.monotonic()
    with (
        log.open("wb") as output,
        log.open(errors="replace") as new_output,
        network.spawn(*command, stdout=output, stderr=subprocess.STDOUT) as process,
    ):
        status = None
        while status is None and seconds < limit_seconds:
            if seconds >= next_progress_seconds:
                keys = " / ".join(f"{primary.client.dbsize():,}" for primary in cluster.primaries)
                print(f"  {seconds:.0f} s: the shards have {keys} keys", file=sys.stderr)
                next_progress_seconds += PROGRESS_SECONDS
            time.sleep(POLL_SECONDS)
            peak_rss_kib = max(peak_rss_kib, read_peak_rss_kib(process.pid))
            status = process.poll()
            seconds = time.monotonic() - started
            if verbose:
                print(new_output.read(), end="", file=sys.stderr, flush=True)
    text = log.read_text(errors="replace")
    if status:
        raise RuntimeError(f"{command[0]} exited with {status}:\n{text[-2000:]}")
    estimate = PLAN_ESTIMATE.search(text)
    return Run(seconds, status == 0, peak_rss_kib, estimate[1] if estimate else "")
