#!/usr/bin/env python3
"""A mover for the example service. See docs/reference/service-protocol.md."""

import http.client
import json
import logging
import os
import re
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

ENDPOINTS = os.environ.get("SLOTKEEPER_ENDPOINT", "http://127.0.0.1:7373").split(",")
CLUSTER = os.environ.get("SLOTKEEPER_CLUSTER", "default")
TOKEN = os.environ.get("KV_TOKEN")
SECRET = os.environ.get("KV_SECRET")

POLL_SECONDS = 0.5
CONTROLLER_TIMEOUT_SECONDS = 3
STEP_TIMEOUT_SECONDS = 30
MAX_ERROR_CHARS = 200
UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}
CLAIMABLE_STATES = {"running": "pending", "rolling_back": "done"}

log = logging.getLogger("mover")


class MoverError(Exception):
    """A failure, with the HTTP status if a server has answered."""

    def __init__(self, message, status=None):
        super().__init__(message)
        self.status = status


def send(url, token, body, timeout_seconds):
    """Post the body, or send a GET if there is none."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    try:
        request = urllib.request.Request(url, data, headers)
        try:
            with urllib.request.urlopen(request, timeout=timeout_seconds) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            reason = error.read().decode(errors="replace")
            raise MoverError(f"{url} returned {error.code}: {reason}", error.code) from error
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise MoverError(f"the request to {url} failed: {error}") from error


def call_controller(path, body=None):
    failures = []
    for endpoint in ENDPOINTS:
        base = endpoint.strip().rstrip("/")
        url = f"{base}/v1/clusters/{CLUSTER}{path}"
        try:
            return send(url, TOKEN, body, CONTROLLER_TIMEOUT_SECONDS)
        except MoverError as error:
            # Every controller would refuse the request in the same way.
            if error.status in range(400, 500):
                raise
            failures.append(str(error))
    raise MoverError("; ".join(failures))


def parse_seconds(duration):
    parts = re.findall(r"(\d+)([a-z]+)", duration)
    return sum(int(count) * UNIT_SECONDS[unit] for count, unit in parts)


def format_address(node):
    host, port = node["host"], node["port"]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def find_node(node_id):
    return format_address(call_controller(f"/nodes/{node_id}"))


def find_primary(shard_id):
    topology = call_controller("/topology?consistency=linearizable")
    for shard in topology["shards"]:
        if shard["id"] == shard_id and shard.get("primary"):
            return format_address(shard["primary"])
    raise MoverError(f"the topology has no primary for {shard_id}")


class Claim:
    """The right to execute one action."""

    def __init__(self, path, action):
        self.path = path
        self.action = action
        self.fence = action["fence"]
        self.ended = threading.Event()

    def run(self, timeout_seconds):
        # One step can take longer than the claim timeout.
        renewal = threading.Thread(target=self.renew, args=[timeout_seconds / 3], daemon=True)
        renewal.start()
        try:
            self.execute()
            self.report("done")
            log.info("finished %s", self.path)
        except MoverError as error:
            log.warning("cannot finish %s: %s", self.path, error)
            line = " ".join(str(error).split())
            self.report("failed", error=line[:MAX_ERROR_CHARS], retry=True)
        finally:
            self.ended.set()

    def renew(self, interval_seconds):
        while not self.ended.wait(interval_seconds):
            try:
                self.report("renew")
            except MoverError as error:
                log.warning("cannot renew %s: %s", self.path, error)
                if error.status == http.HTTPStatus.CONFLICT:
                    self.ended.set()

    def report(self, event, **fields):
        call_controller(f"{self.path}/{event}", {"fence": self.fence, **fields})

    def send_step(self, address, step, **fields):
        if self.ended.is_set():
            raise MoverError(f"the claim {self.fence} has ended")
        body = {"step": step, "node": address, "fence": self.fence, **fields}
        return send(f"http://{address}/slotkeeper", SECRET, body, STEP_TIMEOUT_SECONDS)

    def execute(self):
        action = self.action
        match action["kind"], action["state"]:
            case "assign_slots", "begun":
                self.send_step(find_primary(action["to"]), "assign", ranges=action["ranges"])
            case "move_slots", "begun":
                self.move_slots(action["ranges"], action["from"], action["to"])
            case "move_slots", "reverting":
                self.move_slots(action["ranges"], action["to"], action["from"])
            case "join", "begun":
                self.copy_shard(action["replica_of"], action["node"])
            case "join", "reverting":
                pass
            case "set_replica_of", "begun":
                self.copy_shard(action["shard"], action["node"])
            case "set_replica_of", "reverting":
                self.copy_shard(action["came_from"], action["node"])
            case "promote", "begun":
                self.send_step(find_node(action["to"]), "ready")
            case "promote", "reverting":
                self.send_step(find_node(action["from"]), "ready")
            case kind, state:
                raise MoverError(f"the mover has no steps for {kind} in the state {state}")

    def move_slots(self, ranges, source_shard, target_shard):
        source = find_primary(source_shard)
        target = find_primary(target_shard)
        reply = self.send_step(target, "inspect", ranges=ranges)
        self.send_step(source, "export", ranges=ranges, to=target_shard, held=reply["held"])
        while True:
            reply = self.send_step(source, "read")
            self.send_step(target, "write", page=reply["page"])
            if reply["last"]:
                return

    def copy_shard(self, shard_id, node_id):
        primary = find_primary(shard_id)
        replica = find_node(node_id)
        self.send_step(primary, "ready")
        self.send_step(replica, "reset")
        while True:
            reply = self.send_step(primary, "copy", to=replica)
            if reply["last"]:
                return


def list_actions(plan, state):
    query = {"state": state}
    while True:
        page = call_controller(f"/plans/{plan}/actions?{urllib.parse.urlencode(query)}")
        yield from page["items"]
        if not page.get("next"):
            return
        query["cursor"] = page["next"]


def run_actions():
    cluster = call_controller("")
    rollout = cluster.get("rollout") or {}
    state = CLAIMABLE_STATES.get(rollout.get("state"))
    if state is None:
        return
    plan = cluster["active_plan"]
    timeout_seconds = parse_seconds(cluster["policy"]["claim_timeout"])
    for item in list_actions(plan, state):
        path = f"/plans/{plan}/rollout/actions/{item['id']}"
        try:
            reply = call_controller(f"{path}/begin", {})
        except MoverError as error:
            if error.status == http.HTTPStatus.CONFLICT:
                continue
            raise
        action = reply["rollout"]["actions"][0]
        if action.get("fence"):
            Claim(path, action).run(timeout_seconds)


def main():
    if not TOKEN or not SECRET:
        raise SystemExit("cannot start the mover: KV_TOKEN and KV_SECRET must be set")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    while True:
        try:
            run_actions()
        except MoverError as error:
            log.warning("cannot work on the cluster %s: %s", CLUSTER, error)
        time.sleep(POLL_SECONDS)


if __name__ == "__main__":
    main()
