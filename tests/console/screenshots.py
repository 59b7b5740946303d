"""Usage: screenshots.py FILE.png   the review page of `dev --sample`, for the README
screenshots.py DIR        every page with 3, 30 and 1,000 shards, in both themes
"""

import re
import sys
from pathlib import Path

from browser import Browser
from servers import Servers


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
        browser.submit("a[href*=diff]")
        yield f"diff-{shards}"
        browser.get(f"{ui}/clusters/{cluster}?key=user:42")
        yield f"cluster-{shards}"
        servers.start_rollout(plan)
        servers.block_rollout(plan, error="connection refused by the target")
        browser.get(f"{ui}{plan}/rollout")
        browser.expect("#state", "Blocked")
        yield f"rollout-{shards}"
    servers.plan("sessions")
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
        if output.suffix == ".png":
            browser.resize(1280, 800, scale=1.5)
            browser.get(re.search(r"http\S+/plans/\S+", servers.start_sample())[0])
            browser.expect("#connection", "Live")
            output.write_bytes(browser.get_screenshot_as_png())
            return
        output.mkdir(parents=True, exist_ok=True)
        servers.start_group(1)
        for name in tour(servers, browser, [3, 30, 1000]):
            for theme in "dark", "light":
                browser.theme(theme)
                browser.save_page(output / f"{name}-{theme}.png")


if __name__ == "__main__":
    main(Path(sys.argv[1])) if len(sys.argv) == 2 else sys.exit(__doc__)
