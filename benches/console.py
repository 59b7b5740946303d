"""Usage: console.py BINARY

Measures the review page of 1,000-shard plans and the delay until progress appears in the browser. Exits with 1 if a
target is missed. Use a release build, or run `make bench-console`.
"""

import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/console"))

from browser import Browser
from servers import Servers, send


def report(name, value, target, unit):
    print(f"{name:58} {value:7.1f} {unit} (target {target}){'' if value < target else '  MISSED'}", flush=True)
    return value < target


def measure_page(servers, name, path):
    headers = {**servers.cookie(servers.admin), "Accept-Encoding": "gzip"}
    times = []
    for _ in range(15):
        start = time.perf_counter()
        response = send(f"{servers.url}/ui{path}", headers=headers)
        times.append(1000 * (time.perf_counter() - start))
        assert response.status == 200
    assets = sum(len(send(f"{servers.url}/ui/{file}").data) for file in ["console.css", "console.js", "icon.svg"])
    yield report(f"{name}: median response time", statistics.median(times), 100, "ms")
    yield report(f"{name}: transfer with assets", (len(response.data) + assets) / 1000, 300, "KB")


def measure_progress(servers, plan):
    servers.start_rollout(plan)
    delays = []
    with Browser() as browser:
        browser.sign_in(f"{servers.url}/ui{plan}/rollout", servers.admin)
        browser.expect("#connection", "Live")
        for action in servers.api(plan)["waves"][0][:10]:
            done = servers.run_action(plan, action)["rollout"]["progress"]["slots_done"]
            start = time.perf_counter()
            browser.expect("#slots-done", f"{done:,}")
            delays.append(1000 * (time.perf_counter() - start))
    return report("progress in the browser: longest delay", max(delays), 1000, "ms")


def main(binary):
    results = []
    with Servers(binary) as servers:
        servers.start_group(1)
        for add in 1, 100:
            plan = servers.plan(f"add-{add}", 1000, add)
            results += measure_page(servers, f"1000 + {add} shards", plan)
            results += measure_page(servers, f"1000 + {add} shards, all rows", f"{plan}?all=1")
        results.append(measure_progress(servers, plan))
    return 0 if all(results) else 1


sys.exit(main(Path(sys.argv[1]).resolve()) if len(sys.argv) == 2 else __doc__)
