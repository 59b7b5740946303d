#!/usr/bin/env python3
"""Executes the actions of a `manual` cluster on a store that keeps each slot in the directory ROOT/NODE_ID/SLOT.

Reads the token from SLOTKEEPER_TOKEN. See docs/how-to/manual-driver.md.
"""

import argparse
import json
import logging
import os
import re
import shutil
import time
import urllib.error
import urllib.request
import uuid
from contextlib import contextmanager, suppress
from http.client import HTTPException
from pathlib import Path

POLL_SECONDS = 0.5
REQUEST_TIMEOUT_SECONDS = 10
CHUNK_BYTES = 1 << 20
UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}

log = logging.getLogger("mover")


class RequestError(Exception):
    """A request failed. It may still have taken effect."""


class RefusedError(RequestError):
    """The state of the rollout or of the action does not allow the request."""


class ClaimLostError(Exception):
    """Another mover may hold the claim."""


class Controller:
    def __init__(self, endpoint, token):
        self.endpoint = endpoint.rstrip("/")
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def request(self, path, body=None):
        """Sends a GET request, or a POST request if there is a body."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.endpoint + path, data, self.headers)
        try:
            try:
                with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_SECONDS) as response:
                    return json.load(response)
            except urllib.error.HTTPError as error:
                kind = RefusedError if error.code == 409 else RequestError
                raise kind(f"{path} returned {error.code}: {error.read().decode(errors='replace')}") from error
        except (OSError, HTTPException, ValueError) as error:
            raise RequestError(f"cannot request {path}: {error}") from error


class Claim:
    """Claims an action. The response, not the earlier listing, says whether to execute or to revert it."""

    def __init__(self, controller, path, timeout_seconds):
        self.controller, self.path, self.timeout_seconds = controller, path, timeout_seconds
        self.renewed_at = time.monotonic()
        self.state = self.begin()

    def begin(self):
        return self.controller.request(f"{self.path}/begin", {})["rollout"]["actions"][0]["state"]

    def check(self):
        # The controller does not record a renewal in the first tenth of the timeout.
        if time.monotonic() - self.renewed_at > 0.9 * self.timeout_seconds:
            raise ClaimLostError("the claim was not renewed in time")

    def renew(self):
        # After an expiry, `begin` would make a new claim. The checks before and after it exclude that.
        self.check()
        sent_at = time.monotonic()
        if self.begin() != self.state:
            raise ClaimLostError("the action changed its direction")
        self.check()
        self.renewed_at = sent_at

    def keep(self):
        """Renews the claim if that is due. The worker calls this itself, so that a hung worker loses its claim."""
        while time.monotonic() - self.renewed_at > self.timeout_seconds / 3:
            try:
                self.renew()
            except RefusedError:
                raise
            except RequestError as error:
                log.warning("cannot renew the claim: %s", error)
                time.sleep(POLL_SECONDS)

    def report(self, result, **body):
        self.controller.request(f"{self.path}/{result}", body)


def sync(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def copy(source, target, claim):
    """Copies a file or a directory to disk. Does not create the parent of `target`."""
    claim.keep()
    if source.is_dir():
        children = list(source.iterdir())
        target.mkdir()
        for child in children:
            copy(child, target / child.name, claim)
        if children:
            sync(target)
    else:
        with source.open("rb") as reader, target.open("xb") as writer:
            while chunk := reader.read(CHUNK_BYTES):
                writer.write(chunk)
                claim.keep()
        sync(target)


def discard(workspace):
    """Removes a workspace. The rename makes this atomic for the mover that uses it."""
    trash = workspace.with_name(f"trash.{uuid.uuid4()}")
    with suppress(FileNotFoundError):
        workspace.rename(trash)
    shutil.rmtree(trash, ignore_errors=True)


@contextmanager
def fence(root, plan, action, claim):
    """Yields a new workspace, after it has removed those of earlier claims.

    A mover can stall right after it has checked its claim. It therefore replaces and deletes slots only by renaming
    them from or to its workspace, which fails once a later mover has removed that directory.
    """
    workspace = root / ".work" / f"{plan}.{action}.{uuid.uuid4()}"
    workspace.mkdir(parents=True)
    try:
        others = set(workspace.parent.iterdir()) - {workspace}
        # The renewal proves that the listing contains no later claim, and that a later mover sees this workspace.
        claim.renew()
        for other in others:
            if other.name.startswith(f"{plan}.{action}.") or not other.name.startswith(f"{plan}."):
                discard(other)
        yield workspace
    except OSError as error:
        if not workspace.exists():
            raise ClaimLostError("another mover has taken over") from error
        raise
    finally:
        discard(workspace)


def assign_slots(slots, target, claim):
    """Creates empty slots. A rollback leaves them in place, because no other node takes their data."""
    is_revert = claim.state == "reverting"
    if not is_revert:
        target.mkdir(exist_ok=True)
        for slot in slots:
            claim.keep()
            (target / slot).mkdir(exist_ok=True)
        sync(target)
    claim.report("done", undone=is_revert)


def move_slots(slots, source, target, workspace, claim):
    is_revert = claim.state == "reverting"
    if is_revert:
        source, target = target, source
    target.mkdir(exist_ok=True)
    for slot in slots:
        # A missing source is an error, not an empty slot: the target may have the only copy.
        copy(source / slot, workspace / slot, claim)
        # An earlier attempt may have left a copy, which can be out of date.
        if (target / slot).exists():
            (target / slot).rename(workspace / f"{slot}.replaced")
        (workspace / slot).rename(target / slot)
    sync(target)
    claim.report("done", undone=is_revert)
    for slot in slots:
        (source / slot).rename(workspace / f"{slot}.moved")


class Mover:
    def __init__(self, controller, cluster, root):
        self.controller, self.path, self.root = controller, f"/v1/clusters/{cluster}", root

    def list_candidates(self, plan, rollout_state):
        """Returns the next action for each pair of shards."""
        # In all other states, such as `paused` and `aborting`, actions in flight finish and no others begin.
        state = {"running": "pending", "rolling_back": "done"}.get(rollout_state)
        if not state:
            return []
        by_shards = {}
        for action in self.controller.request(f"{self.path}/plans/{plan}/actions?state={state}&limit=1000")["items"]:
            by_shards.setdefault((action.get("from"), action.get("to")), action)
        return list(by_shards.values())

    def execute(self, plan, action, claim):
        if action["kind"] not in ("assign_slots", "move_slots"):
            raise NotImplementedError(f"this mover does not support {action['kind']}")
        shards = self.controller.request(f"{self.path}/topology?consistency=linearizable")["shards"]
        directories = {shard["id"]: self.root / shard["primary"]["id"] for shard in shards}
        slots = [str(slot) for first, last in action["ranges"] for slot in range(first, last + 1)]
        with fence(self.root, plan, action["id"], claim) as workspace:
            if action["kind"] == "assign_slots":
                assign_slots(slots, directories[action["to"]], claim)
            else:
                move_slots(slots, directories[action["from"]], directories[action["to"]], workspace, claim)

    def run_next_action(self):
        """Claims and runs one action. Returns whether it completed one."""
        cluster = self.controller.request(self.path)
        plan = cluster.get("active_plan")
        if not plan:
            return False
        parts = re.findall(r"(\d+)([a-z]+)", cluster["policy"]["claim_timeout"])
        timeout_seconds = sum(int(count) * UNIT_SECONDS[unit] for count, unit in parts)
        for action in self.list_candidates(plan, cluster["rollout"]["state"]):
            path = f"{self.path}/plans/{plan}/rollout/actions/{action['id']}"
            try:
                claim = Claim(self.controller, path, timeout_seconds)
            except RefusedError:
                # Another mover was faster, or a concurrency limit or a time window applies.
                continue
            log.info("%s %s: %s", plan, action["id"], claim.state)
            try:
                self.execute(plan, action, claim)
            except (OSError, NotImplementedError) as error:
                log.error("%s %s failed: %s", plan, action["id"], error)
                claim.report("failed", error=str(error))
                return False
            return True
        return False

    def run(self):
        while True:
            try:
                if self.run_next_action():
                    continue
            except (RequestError, ClaimLostError) as error:
                log.warning("stopped working: %s", error)
            time.sleep(POLL_SECONDS)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="directory that contains one directory per node")
    parser.add_argument("--endpoint", default=os.environ.get("SLOTKEEPER_ENDPOINT", "http://127.0.0.1:7373"))
    parser.add_argument("--cluster", default="default")
    options = parser.parse_args()
    token = os.environ.get("SLOTKEEPER_TOKEN") or parser.error("SLOTKEEPER_TOKEN is not set")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    Mover(Controller(options.endpoint, token), options.cluster, options.root).run()


if __name__ == "__main__":
    main()
