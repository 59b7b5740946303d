"""Usage: screenshots.py FILE.png   the review page of a plan for real servers, for the README
screenshots.py DIR        every page with 3, 30 and 1,000 shards, in both themes
"""

import subprocess
import sys
from pathlib import Path

from browser import Browser
from servers import Servers, eventually, redis_cli

PORT = 7379
KEYS = 1_000_000
VALUE_BYTES = 500


def propose_redis_plan(servers):
    """Fills three shards with one replica each, and proposes a fourth. Returns the plan's path below /ui."""
    hosts = [f"127.0.1.{number}" for number in range(1, 9)]
    addresses = [f"{host}:{PORT}" for host in hosts]
    for host in hosts:
        (servers.directory / host).mkdir()
        network = ["--port", PORT, "--bind", host, "--bind-source-addr", host, "--protected-mode", "no"]
        servers.spawn(host, "redis-server", *network, "--cluster-enabled", "yes", "--dir", host, "--maxmemory", "256mb")
        servers.wait_for_output(host, "Ready to accept")
    create = ["redis-cli", "--cluster", "create", *addresses[:6], "--cluster-replicas", "1", "--cluster-yes"]
    subprocess.run(create, check=True, capture_output=True)

    def run_cli(host, *arguments, stdin=""):
        command = ["redis-cli", "-h", host, "-p", str(PORT), *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, text=True).stdout

    writes = "".join(f"SETRANGE session:{number} {VALUE_BYTES - 1} x\r\n" for number in range(KEYS))
    for host in hosts[:3]:
        eventually(lambda: "state=online" in run_cli(host, "info", "replication"), "the replica")
        eventually(lambda: "cluster_state:ok" in run_cli(host, "cluster", "info"), "the cluster")
        # Each primary accepts the keys of its own slots and rejects the others.
        run_cli(host, "--pipe", stdin=writes)

    servers.api("/clusters", {"name": "sessions", "driver": "redis"})
    servers.api("/clusters/sessions/adopt", {"seed": addresses[0]})
    nodes = [{"host": hosts[6], "port": PORT}, {"host": hosts[7], "port": PORT, "replica_of": addresses[6]}]
    request = {"add": nodes, "reason": "Add a fourth shard before the spring sale."}
    change = servers.api("/clusters/sessions/plans", request, token=servers.token("olga", "operator"))
    return change["plan"]["href"].removeprefix("/v1")


def tour(servers, browser, sizes):
    """Opens every page and yields its name."""
    ui = f"{servers.url}/ui"
    browser.sign_in(ui, "wrong")
    yield "sign-in"
    browser.submit("#sign-in", token=servers.admin)
    for shards in sizes:
        cluster = f"fleet-{shards}"
        first = servers.plan(cluster, shards, add=1 if shards < 8 else 2)
        browser.get(ui + first)
        yield f"review-{shards}"
        browser.get(f"{ui}/clusters/{cluster}/new-plan")
        browser.submit("#preview", drain_shards="10.0.0.2:6379", reason="Replace a failing host")
        yield f"new-plan-{shards}"
        browser.submit("#propose")
        plan = browser.current_url.removeprefix(ui)
        browser.get(f"{ui}{first}/diff/{plan.split('/')[-1]}")
        yield f"diff-{shards}"
        browser.get(f"{ui}/clusters/{cluster}")
        yield f"cluster-{shards}"
        browser.submit("#find", key="user:42")
        yield f"slot-{shards}"
        servers.start_rollout(plan)
        servers.block_rollout(plan, error="connection refused by the target")
        browser.get(f"{ui}{plan}/rollout")
        browser.expect("#state", "Stopped (blocked)")
        yield f"rollout-{shards}"
    servers.plan("sessions")
    first, second = servers.redis_cluster("orders")
    redis_cli(first, "cluster", "setslot", 5, "migrating", redis_cli(second, "cluster", "myid"))
    servers.api("/clusters/orders/plans", {"repair": True})
    browser.get(f"{ui}/clusters/orders")
    browser.expect("#drift", "slot")
    yield "urgent-review"
    for name, path in {
        "confirm": f"{plan}/abort",
        "overview": "",
        "node": f"/clusters/{cluster}/nodes/10.0.0.1:6379",
        "empty": "/clusters/default",
        "audit": "/audit",
        "admin": "/admin",
        "error": "/clusters/missing",
    }.items():
        browser.get(ui + path)
        assert browser.count("#problem, #error") == (name == "error"), browser.text()
        yield name


def main(output):
    with Servers() as servers, Browser() as browser:
        servers.start_group(1)
        if output.suffix == ".png":
            browser.resize(1280, 940, scale=1.5)
            plan = propose_redis_plan(servers)
            browser.sign_in(f"{servers.url}/ui{plan}", servers.token("amir", "approver"))
            browser.expect("#connection", "Live")
            output.write_bytes(browser.get_screenshot_as_png())
            return
        output.mkdir(parents=True, exist_ok=True)
        for name in tour(servers, browser, [3, 30, 1000]):
            for theme in "dark", "light":
                browser.theme(theme)
                browser.save_page(output / f"{name}-{theme}.png")


if __name__ == "__main__":
    main(Path(sys.argv[1])) if len(sys.argv) == 2 else sys.exit(__doc__)
