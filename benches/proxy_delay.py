"""Measures how soon HAProxy and nginx route by a new table, and their throughput: `make bench-proxies`.

A delay runs from just before the request that moves a slot to the first response from its new owner. It therefore
includes the controller's own work, which the long poll shows. One nginx process plays all workers.
"""

import http.client
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/service"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from deployment import CLUSTER, Deployment, eventually, free_port, send
from proxies.proxies import KINDS, TEMPORARY_PATHS, create_directory, find_program, spawn_proxy, start_proxy

KEY, SLOT = "123456789", 12739
CHANGES = 20
REQUEST_PAUSE_SECONDS = 0.002
TIMEOUT_SECONDS = 20
LOAD_ROUNDS = 3
# Each request has another key, so that the load reaches all workers.
LOAD_SCRIPT = """
local requests, turn = {}, 0
function init() for n = 1, 5000 do requests[n] = wrk.format("GET", "/counters/user:" .. n * 7919 .. "/a") end end
function request() turn = turn % #requests + 1 return requests[turn] end
"""


def start_workers(deployment: Deployment, count: int) -> list[str]:
    """Each worker responds with its address."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    listeners = " ".join(f"listen {address};" for address in addresses)
    configuration = deployment.directory / "workers.conf"
    configuration.write_text(
        "daemon off; master_process off; pid workers.pid; events { worker_connections 8192; }"
        f"http {{ access_log off; keepalive_requests 1000000; {TEMPORARY_PATHS}"
        f"server {{ {listeners} return 200 $server_addr:$server_port; }} }}"
    )
    deployment.spawn("workers", find_program("nginx"), "-p", deployment.directory, "-e", "stderr", "-c", configuration)
    eventually(lambda: send(addresses[-1], "GET", "/"), "the workers")
    return addresses


def await_route(proxy: str, owner: str) -> float:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with closing(http.client.HTTPConnection(proxy, timeout=TIMEOUT_SECONDS)) as connection:
        while time.monotonic() < deadline:
            connection.request("GET", f"/counters/{KEY}")
            if connection.getresponse().read().decode() == owner:
                return time.monotonic()
            time.sleep(REQUEST_PAUSE_SECONDS)
    raise TimeoutError(f"{proxy} does not route to {owner}")


def await_poll(endpoint: str, token: str, version: str, owner: str) -> float:
    while True:
        path = f"{CLUSTER}/topology?after={version}&wait=10s"
        body = send(endpoint, "GET", path, headers={"Authorization": f"Bearer {token}"})[1]
        received, topology = time.monotonic(), json.loads(body)
        shard = next(it for it in topology["shards"] if any(first <= SLOT <= last for first, last in it["ranges"]))
        if f"{shard['primary']['host']}:{shard['primary']['port']}" == owner:
            return received
        version = topology["version"]


def measure_delays(deployment: Deployment, token: str, proxies: dict[str, str], workers: list[str]) -> None:
    delays: dict[str, list[float]] = {name: [] for name in ("long poll", *proxies)}
    first_owner = send(proxies["haproxy"], "GET", f"/counters/{KEY}")[1].decode()
    owners = [next(worker for worker in workers if worker != first_owner), first_owner]
    with ThreadPoolExecutor(len(delays)) as pool:
        for change in range(CHANGES):
            owner, version = owners[change % 2], deployment.read_topology()["version"]
            waits = {kind: pool.submit(await_route, proxy, owner) for kind, proxy in proxies.items()}
            waits["long poll"] = pool.submit(await_poll, deployment.endpoints[0], token, version, owner)
            # The pauses differ, so that the changes do not keep step with the proxies' timers.
            time.sleep(0.05 + change / 1000)
            started = time.monotonic()
            deployment.finish(deployment.request(move_slots={"ranges": [[SLOT, SLOT]], "to": owner}))
            for name, wait in waits.items():
                delays[name].append((wait.result() - started) * 1000)
    for name, values in delays.items():
        line = (
            f"{len(workers):3} workers  {name:9}  median {statistics.median(values):4.0f} ms, max {max(values):4.0f} ms"
        )
        if name in proxies:
            lags = [value - poll for value, poll in zip(values, delays["long poll"], strict=True)]
            line += f"; after the long poll: median {statistics.median(lags):3.0f} ms, max {max(lags):3.0f} ms"
        print(line, flush=True)


def make_static(workers: list[str], text: str) -> str:
    """Removes all Lua and the rules that use it from a configuration, and lists the workers for round robin."""
    text = re.sub(r"access_by_lua_block \{.*?\}", "", text, flags=re.DOTALL)
    text = re.sub(r"(?m)^.*(lua|txn\.|is_resolved|server owner).*$", "", text)
    text = re.sub("server-template .*", "\n".join(f"server {n} {at}" for n, at in enumerate(workers)), text)
    return text.replace("server 127.0.0.1:1;", " ".join(f"server {address};" for address in workers))


def run_load(script: Path, proxy: str) -> float:
    command = [find_program("wrk"), "-t1", "-c32", "-d1s", "-s", script, f"http://{proxy}"]
    output = subprocess.check_output(command, text=True)
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"requests to {proxy} have failed:\n{output}")
    return float(re.findall(r"Requests/sec: *(\S+)", output)[0])


def measure_throughput(deployment: Deployment, proxies: dict[str, str], workers: list[str]) -> None:
    script = deployment.directory / "load.lua"
    script.write_text(LOAD_SCRIPT)
    edit = partial(make_static, workers)
    for kind, proxy in proxies.items():
        static = spawn_proxy(deployment, f"static-{kind}", kind, create_directory(deployment), edit)
        # The samples alternate, so that background load affects both.
        samples = [(run_load(script, proxy), run_load(script, static)) for _ in range(LOAD_ROUNDS)]
        routed, plain = map(statistics.median, zip(*samples, strict=True))
        rates = f"{routed:6.0f} requests/s, static upstream {plain:6.0f}, ratio {routed / plain:.2f}"
        print(f"{len(workers):3} workers  {kind:9}  {rates}", flush=True)


def main() -> None:
    for count in (3, 100):
        with tempfile.TemporaryDirectory() as directory, Deployment(directory) as deployment:
            deployment.start_cluster("none")
            workers = start_workers(deployment, count)
            deployment.finish(deployment.request(add=workers))
            token = deployment.create_token("proxy", "client")
            proxies = {kind: start_proxy(deployment, kind, token) for kind in KINDS}
            measure_delays(deployment, token, proxies, workers)
            measure_throughput(deployment, proxies, workers)


if __name__ == "__main__":
    main()
