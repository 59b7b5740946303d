"""Tests the web console in Chromium against real processes. Run with `make test-console`."""

import json
import os
import re
import subprocess
import unittest
from binascii import crc_hqx
from itertools import count
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

from browser import Browser
from screenshots import tour
from servers import BINARY, ROOT, Servers, eventually, free_port, redis_cli, send

MARKUP = '</textarea>"><img id=injected src=x onerror=alert(1)><script>alert(2)</script>'


def setUpModule():
    global browser
    os.environ["SLOTKEEPER_TIMEOUT"] = "100s"
    browser = unittest.enterModuleContext(Browser())


def cli(*arguments, check=True):
    return subprocess.run([BINARY, *arguments], capture_output=True, text=True, check=check, timeout=120)


def moved_slots(plan):
    return {slot for move in plan["moves"] for first, last in move["ranges"] for slot in range(first, last + 1)}


class Case(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.servers = self.enterContext(Servers())
        self.api = self.servers.api

    def tearDown(self):
        browser.get("about:blank")
        browser.resize(1280, 800)
        self.assertEqual(browser.errors(), [])

    def url(self, path=""):
        return f"{self.servers.url}/ui{path}"

    def flags(self):
        return "--endpoint", self.servers.url, "--token-file", self.servers.directory / "admin.token"

    def post(self, path, user, headers=None, **fields):
        headers = {"Origin": self.servers.url} if headers is None else headers
        headers = {**self.servers.cookie(user), **headers} if user else headers
        return send(self.url(path), "POST", urlencode(fields), headers, self.servers.ca)


class ThreeMembers(Case):
    def write(self, selector, **fields):
        """Submits a form, and again if an election made it fail."""

        def attempt():
            browser.submit(selector, **fields)
            status = browser.execute_script("return performance.getEntriesByType('navigation')[0].responseStatus")
            return status not in (503, 504) or not browser.count(selector)

        eventually(attempt, "a leader")

    def test_scale_out_is_reviewed_and_survives_the_leader(self):
        servers = self.servers
        servers.start_group(3, "[redis]\nbig_key_bytes = 1048576\n")
        old, (new, _) = servers.redis_cluster("shop"), servers.start_redis()
        alice, bob = servers.token("alice", "admin"), servers.token("bob", "approver")
        self.api("/clusters/shop/plans", {"reweight": {f"127.0.0.1:{port}": 63 for port in old}})
        redis_cli(old[0], stdin="".join(f"set key:{n} {n}\n" for n in range(1000)))
        # A large key in a slot that will move causes a warning that needs an acknowledgement.
        add = {"add": [{"host": "127.0.0.1", "port": new, "weight": 2}]}
        moved = moved_slots(self.api("/clusters/shop/plans?dry_run=true", add, token=alice)["plan"])
        slots = redis_cli(old[0], stdin="".join(f"cluster keyslot key:{n}\n" for n in range(1000))).split()
        big = next(f"key:{n}" for n, slot in enumerate(slots) if int(slot) in moved)
        redis_cli(old[0], "setrange", big, 2_000_000, "x")
        self.api("/clusters/shop", {"policy": {"limits": {"slots_per_move": 4}}}, "PATCH")

        browser.sign_in(self.url("/clusters/shop"), alice)
        browser.expect("#state", "Healthy")
        browser.submit("#new-plan")
        browser.find("summary").click()
        self.write("#preview", add=f"127.0.0.1:{new}", weight="2", slots_per_second="4", reason="Holiday traffic")
        # 2 / (63 + 63 + 2) of 16,384 slots.
        browser.expect("#summary", "The lower bound is 256.")
        self.assertEqual(self.api("/clusters/shop/plans")["items"], [])
        self.write("#propose")
        plan = browser.current_url.removeprefix(self.url())
        self.assertFalse(browser.find("#approve").is_enabled())
        self.assertIn("You are an author", browser.text("#disabled"))
        digest = self.api(plan)["digest"]
        self.assertIn(b'id="error"', self.post(plan, alice, op="approve", digest=digest, acks="big-key").data)
        self.assertIn(b'id="error"', self.post(plan, bob, op="approve", digest=digest).data)
        self.assertEqual(self.api(plan)["approvals"], [])

        browser.sign_in(self.url(), bob)
        browser.submit("#attention a[href*=plans]")
        for selector in "h1", ".reason", "#summary", "#checks", "#approve", "#reject":
            box = browser.find(selector).rect
            self.assertLess(box["y"] + box["height"], 800, selector)
        self.assertEqual(browser.accessibility_findings(), [])
        self.assertIn("big-key", browser.text(".ack"))
        browser.find(".ack input").send_keys(" ")
        self.write("#approve")
        browser.expect("#state", "Approved")
        self.assertFalse(browser.find("#start").is_enabled())

        browser.sign_in(self.url(plan), alice)
        browser.submit("#start")
        self.write("#confirm")
        browser.get(self.url(f"{plan}/rollout"))
        self.write("#throttle", slots_per_second="1")
        eventually(lambda: int(browser.text("#slots-done")) > 0, "live progress")
        self.write("#pause")
        browser.expect("#state", "Stopped (paused)")
        self.write("#resume")
        if browser.count("#confirm"):
            self.write("#confirm")
        leader = eventually(lambda: self.api("/status")["leader"], "a leader")
        servers.kill(leader)
        survivor, other = sorted(servers.urls.keys() - {leader})
        # The session works on every member.
        for member in other, survivor:
            servers.url = servers.urls[member]
            browser.get(self.url(f"{plan}/rollout"))
            browser.expect("#state", "Running")
        self.write("#throttle", slots_per_second="")
        browser.execute_script("window.notReloaded = true")
        self.assertLess(int(browser.text("#slots-done")), 256)
        browser.expect("#state", "Done", seconds=600)
        self.assertEqual(browser.text("#slots-done"), "256")
        self.assertTrue(browser.execute_script("return window.notReloaded"))
        self.assertEqual(sum(int(redis_cli(port, "dbsize")) for port in (*old, new)), 1000)
        self.assertIn(big, redis_cli(new, "keys", "*").split())

        browser.get(self.url())
        servers.kill(new)
        browser.expect("#attention", "Unhealthy nodes in shop")
        browser.get(self.url("/clusters/shop"))
        browser.expect("#shards", "Unreachable")
        servers.kill(other)
        browser.expect("#no-leader", "may be outdated")
        for page in "", plan, f"{plan}/rollout":
            browser.get(self.url(page))
            browser.expect("#no-leader", "may be outdated")
        servers.kill(survivor)
        browser.expect("#offline:not([hidden])", "Connection lost")

    def test_admin_transfers_leadership_and_removes_a_member(self):
        self.servers.start_group(3)
        browser.sign_in(self.url("/admin"), self.servers.admin)

        def transfer():
            self.post("/admin/members/3/transfer-leadership", self.servers.admin)
            return self.api("/status")["leader"] == 3

        def remove():
            browser.get(self.url("/admin/members/1/remove"))
            # An attempt that timed out may have succeeded since.
            if browser.count("#confirm"):
                browser.submit("#confirm")
            return [member["id"] for member in self.api("/members")["items"]] == [2, 3]

        self.assertEqual(browser.accessibility_findings(), [])
        eventually(transfer, "the transfer")
        eventually(remove, "the removal")


class OneMember(Case):
    def setUp(self):
        super().setUp()
        self.servers.start_group(1, 'public_url = "https://slots.example.org/"')
        self.admin = self.servers.admin
        self.plan = self.servers.plan("shop")
        self.approval = {"op": "approve", "digest": self.api(self.plan)["digest"]}

    def propose(self, cluster="shop", **request):
        return self.api(f"/clusters/{cluster}/plans", request)["plan"]["href"].removeprefix("/v1")

    def test_every_page_is_accessible_and_fits_a_phone(self):
        for name in tour(self.servers, browser, [9]):
            with self.subTest(name):
                self.assertEqual(browser.errors(), [])
                self.assertEqual(browser.accessibility_findings(), [])
                browser.resize(360, 740)
                self.assertEqual(browser.execute_script("return document.documentElement.scrollWidth"), 360)
            browser.resize(1280, 800)

    def test_checkers_detect_violations(self):
        browser.get(self.url())
        browser.execute_script("document.body.insertAdjacentHTML('beforeend', '<input style=\"color: red\">')")
        self.assertIn("Content Security Policy", eventually(browser.errors, "a violation")[0])
        self.assertIn("label", [finding[1] for finding in browser.accessibility_findings()])
        browser.errors()

    def test_pictures_match_the_plan(self):
        browser.sign_in(self.url(self.plan), self.admin)
        before, after = browser.execute_script("""
            return [...document.querySelectorAll(".map")].map((map) => {
              const paths = [...map.querySelectorAll("path:not(.unmoved)")];
              return Array.from({length: 16384}, (_, slot) => paths.find((path) =>
                path.isPointInFill(new DOMPoint(slot % 128 + .5, (slot >> 7) + .5)))?.textContent.trim());
            });""")
        self.assertTrue(
            before
            == ["10.0.0.1:6379: 5,461 slots"] * 5461
            + ["10.0.0.2:6379: 5,461 slots"] * 5461
            + ["10.0.0.3:6379: 5,462 slots"] * 5462
        )
        moved = moved_slots(self.api(self.plan))
        self.assertTrue(after == ["10.0.0.4:6379: 4,096 slots" if slot in moved else None for slot in range(16384)])
        browser.find("#shards .chip").click()
        browser.expect("#map:has(.selected)", "10.0.0.4:6379")
        self.assertIn("10.0.0.4:6379", browser.find(".map .selected").get_attribute("textContent"))

    def test_open_page_notices_a_stale_plan(self):
        browser.sign_in(self.url(self.plan), self.admin)
        self.assertTrue(browser.find("#approve").is_enabled())
        late = self.propose(add=[{"name": "late", "address": "10.0.0.9:6379"}])
        self.servers.start_rollout(late)
        browser.expect("#stale", "late")
        # The refresh plans for the cluster that the running rollout will leave.
        self.assertFalse(browser.find("#approve").is_enabled())
        self.assertEqual(self.post(self.plan, self.admin, **self.approval).status, 409)
        browser.submit("#refresh")
        self.assertIn("10.0.0.9:6379", browser.text())
        browser.submit("#review")
        refreshed = browser.current_url.removeprefix(self.url())
        self.assertIn(b'id="error"', self.post(refreshed, self.admin, **self.approval).data)
        browser.submit("#approve")
        browser.expect("#state", "Approved")

    def test_scheduled_plan_waits_for_its_turn_and_keeps_its_approval(self):
        running = self.propose(move_slots={"ranges": [[200, 200]], "to": "10.0.0.3:6379"})
        self.servers.start_rollout(running)
        queued = self.propose(move_slots={"ranges": [[100, 100]], "to": "10.0.0.2:6379"}, start=True)
        browser.sign_in(self.url(queued), self.admin)
        browser.submit("#approve")
        browser.expect("#decision", "waits in the queue")
        self.assertEqual(browser.count("#start, .carried"), 0)
        browser.expect("#waiting", running.rsplit("/", 1)[1])
        browser.get(self.url("/clusters/shop"))
        browser.expect("#plans", "Waits for the rollout of plan")

        # The cluster is then not as the queued plan has expected, so the leader refreshes that.
        self.api(f"{running}/rollout/abort", {})
        eventually(lambda: self.api(f"{queued}/outcome")["plan"]["state"] == "running", "the queued plan")
        browser.get(self.url(queued))
        browser.submit("#decision .primary")
        browser.expect("#state", "Running")
        self.assertEqual(browser.count(".carried"), 1)

    def test_cluster_page_lists_every_open_plan(self):
        for number in range(5):
            self.propose(add=[f"10.0.1.{number}:6379"])
        browser.sign_in(self.url("/clusters/shop"), self.admin)
        self.assertEqual(browser.texts("#plans .badge"), ["Proposed"] * 6)
        self.assertEqual(browser.count("#shards .chip"), 3)

    def test_failed_verdict_is_shown_instead_of_a_success(self):
        (dead, _), (added, _) = self.servers.start_redis(), self.servers.start_redis()
        address = f"127.0.0.1:{dead}"
        options = "--driver=cache --probe=tcp --healing=report --approvals=0 --overlap=0s --slots-per-second=100000"
        cli("cluster", "create", "cache", *options.split(), *self.flags())
        first = self.propose("cache", add=[address], start=True)
        eventually(lambda: self.api(f"{first}/outcome")["state"] == "done", "the first node")
        self.servers.kill(dead)
        eventually(lambda: self.api(f"/clusters/cache/nodes/{address}")["health"]["status"] == "unhealthy", "the probe")
        plan = self.propose("cache", add=[address, f"127.0.0.1:{added}"], start=True)
        browser.sign_in(self.url(f"{plan}/rollout"), self.admin)

        def has_verdict():
            self.assertNotEqual(browser.text("#state"), "Done")
            return browser.count("#failures")

        eventually(has_verdict, "the verdict")
        for page in f"{plan}/rollout", plan:
            browser.get(self.url(page))
            self.assertEqual(browser.text("#state"), "Failed (not serving)")
            self.assertIn(address, browser.text("#failures"))
        self.assertEqual(browser.accessibility_findings(), [])
        browser.get(self.url("/clusters/cache"))
        self.assertEqual(browser.texts("#plans .badge"), ["Failed (not serving)", "Done"])
        browser.submit("#new-plan")
        browser.submit("#propose", add=address)
        self.assertIn(address, browser.text("#failures"))
        self.assertEqual(browser.count("#result .good"), 0)

    def test_finished_plan_links_to_its_follow_up(self):
        nodes = [f"127.0.0.1:{port}" for port in self.servers.redis_cluster("real")]
        self.api("/clusters/real", {"policy": {"author_may_approve": True}}, "PATCH")
        plan = self.propose("real", desired={"shards": [{"nodes": nodes}], "prune": True})
        self.servers.start_rollout(plan)
        browser.sign_in(self.url(f"{plan}/rollout"), self.admin)
        browser.expect("#state", "Continued", seconds=600)
        browser.submit("#continued a")
        browser.expect("#state", "Proposed")
        browser.get(self.url("/clusters/real"))
        self.assertEqual(browser.texts("#plans .badge"), ["Proposed", "Continued"])

    def test_event_stream_needs_a_session_and_reports_changes(self):
        self.assertEqual(send(self.url("/events")).status, 401)
        request = Request(self.url("/events"), headers=self.servers.cookie(self.admin))
        with build_opener(ProxyHandler({})).open(request, timeout=60) as stream:
            self.servers.start_rollout(self.plan)
            eventually(lambda: stream.readline() == b"event: rollout\n", "a rollout event")

    def test_viewer_cannot_write(self):
        viewer = self.servers.token("vera", "viewer")
        browser.sign_in(self.url(self.plan), viewer)
        self.assertIn("viewer role cannot", browser.text("#disabled"))
        self.servers.cookie(viewer)  # The sign-in has an audit record.
        audit = self.api("/audit")
        for page in "", "/reject", "/withdraw", "/start":
            self.assertEqual(self.post(self.plan + page, viewer, **self.approval).status, 403, page)
        self.assertEqual(self.post("/clusters/shop/new-plan", viewer, op="propose").status, 403)
        for entered in "", viewer, self.admin:
            self.assertEqual(self.post("/admin", viewer, name="vera", role="admin", token=entered).status, 403)
        self.assertEqual(self.api("/audit"), audit)

    def test_scoped_token_sees_only_its_cluster(self):
        hidden = self.servers.plan("payroll")
        token = self.servers.token("sam", "admin", clusters=["shop"])
        browser.sign_in(self.url(), token)
        for page in "", "/audit":
            browser.get(self.url(page))
            self.assertIn("shop", browser.text())
            self.assertNotIn("payroll", browser.page_source)
        for page in hidden, "/clusters/payroll", "/clusters/%70ayroll", "/admin":
            self.assertEqual(send(self.url(page), headers=self.servers.cookie(token)).status, 403, page)
        self.assertEqual(self.post(f"{hidden}/reject", token).status, 403)
        self.assertEqual(self.post(f"{self.plan}/reject", token).status, 303)

    def test_cross_origin_post_is_refused(self):
        for headers in {}, {"Origin": "null"}, {"Origin": "http://evil.example"}, {"Origin": "http://127.0.0.1:1"}:
            for page in self.plan, "/sign-in", "/sign-out":
                self.assertEqual(self.post(page, self.admin, headers, token=self.admin, **self.approval).status, 403)
        cookie = self.servers.cookie(self.admin)
        self.assertEqual(send(self.url(f"{self.plan}?{urlencode(self.approval)}"), headers=cookie).status, 200)
        self.assertEqual(send(f"{self.servers.url}/v1{self.plan}/rejection", "POST", headers=cookie).status, 401)
        self.assertEqual(self.api(self.plan)["state"], "proposed")
        proxied = {"Origin": "https://slots.example.org"}
        self.assertEqual(self.post(self.plan, self.admin, proxied, **self.approval).status, 303)
        response = self.api(f"{self.plan}/withdrawal", {})
        self.assertEqual(response["review_url"], f"https://slots.example.org/ui{self.plan}")

    def test_link_from_another_site_keeps_the_session(self):
        browser.sign_in(self.url(), self.admin)
        browser.get(f"data:text/html,<a href='{self.url(self.plan)}'>plan</a>")
        browser.submit("a")
        browser.expect("h1", "Add 10.0.0.4:6379")
        browser.submit("header button")
        browser.get(self.url(self.plan))
        self.assertEqual(browser.text("h1"), "Sign in")

    def test_revoked_token_ends_the_open_session(self):
        browser.sign_in(self.url("/admin"), self.admin)
        browser.find("#field-role").send_keys("approver")
        browser.submit("#create", name="rita", lifetime="30d", clusters="shop")
        self.assertIn("cannot create tokens", browser.text("#group-token .error"))
        browser.submit("#create", token=self.admin)
        secret = browser.text("#secret")
        self.assertIn("rita", browser.text("#tokens"))
        self.servers.cookie(secret)  # This session, too, must end.
        browser.sign_in(self.url(self.plan), secret)
        self.assertTrue(browser.find("#approve").is_enabled())
        token = next(token for token in self.api("/tokens")["items"] if token["id"] == secret.split("_")[1])
        self.assertEqual(self.post(f"/admin/tokens/{token['id']}/revoke", self.admin, reason="left us").status, 303)
        browser.expect("h1", "Sign in")
        self.assertIn("/ui/sign-in", self.post(self.plan, secret, **self.approval).headers["Location"])
        self.assertEqual(self.api(self.plan)["approvals"], [])

    def test_markup_is_shown_as_text(self):
        plan = self.servers.plan("markup", reason=MARKUP)
        self.servers.start_rollout(plan)
        self.servers.block_rollout(plan, error=MARKUP)
        browser.sign_in(self.url(), self.admin)
        for page in plan, f"{plan}/rollout", "", "/audit", f"/clusters/shop/slot?{urlencode({'key': MARKUP})}":
            browser.get(self.url(page))
            browser.expect("main", MARKUP)
            self.assertEqual(browser.count("#injected, main script"), 0, page)

    def test_load_plan_keeps_its_measure(self):
        ports = self.servers.redis_cluster("sessions")
        redis_cli(ports[0], stdin="".join(f"set key:{n} {n}\n" for n in range(3000)))
        browser.sign_in(self.url("/clusters/sessions/new-plan"), self.admin)
        browser.find("summary").click()
        browser.find("#field-rebalance").send_keys("keys")
        browser.submit("#preview", reweight=f"127.0.0.1:{ports[0]}=3")
        self.assertNotIn("Minimal", browser.text("#summary"))
        browser.submit("#propose")
        refreshed = self.api(f"{browser.current_url.removeprefix(self.url())}/refresh", {})["plan"]["id"]
        self.assertEqual(self.api(f"/clusters/sessions/plans/{refreshed}")["load"]["metric"], "keys")

    def test_console_repairs_drift_and_removes_a_drained_node(self):
        first, second = self.servers.redis_cluster("real")
        self.api("/clusters/real", {"policy": {"approvals": 0, "limits": {"slots_per_move": 1024}}}, "PATCH")
        redis_cli(first, stdin="".join(f"set key:{n} {n}\n" for n in range(1000)))
        redis_cli(first, "cluster", "setslot", 5, "migrating", redis_cli(second, "cluster", "myid"))
        browser.sign_in(self.url("/clusters/real"), self.admin)
        browser.expect("#drift", "Hint: choose Propose repair")
        browser.expect("#load", "1k")
        self.assertEqual(browser.texts("#shards .badge.warn"), ["No replica"] * 2)
        self.assertEqual(browser.accessibility_findings(), [])

        def roll_out():
            browser.submit("#start")
            browser.submit("#confirm")
            browser.expect("#state", "Done")

        browser.submit("#repair")
        browser.expect("h1", "Repair 1 slot")
        roll_out()

        keys = int(redis_cli(second, "dbsize"))
        browser.get(self.url(f"/clusters/real/nodes/127.0.0.1:{second}"))
        browser.expect("#load", str(keys))
        self.assertFalse(browser.find("#remove").is_enabled())
        self.assertEqual(browser.accessibility_findings(), [])
        browser.submit("#drain")
        browser.find("#field-drained").send_keys("keep")
        browser.submit("#propose")
        browser.expect("#shards", "Memory after")
        roll_out()
        self.assertEqual(browser.text("#keys-moved"), str(keys))

        browser.get(self.url("/clusters/real"))
        browser.expect("#plans", f"Drain 127.0.0.1:{second}")
        self.assertEqual(browser.count("#plans time"), 2)
        browser.submit("#shards a[href$=remove]")
        browser.submit("#confirm")
        browser.expect("h1", f"Remove node 127.0.0.1:{second}")
        roll_out()
        browser.get(self.url("/clusters/real"))
        browser.expect("main", "1 shard · 1 node")
        self.assertEqual(len(redis_cli(first, "cluster", "nodes").splitlines()), 1)
        browser.submit("#hot-slots")
        browser.expect("#no-cpu", "lists the largest slots")
        self.assertEqual(browser.count("#slots tbody tr"), 20)
        self.assertEqual(browser.accessibility_findings(), [])

    def test_urgent_review_comes_first_and_no_button_competes_with_it(self):
        first, second = self.servers.redis_cluster("real")
        self.servers.start_rollout(self.plan)
        self.servers.block_rollout(self.plan, error="disk full")
        self.propose("real", reweight={f"127.0.0.1:{first}": 2})
        redis_cli(first, "cluster", "setslot", 5, "migrating", redis_cli(second, "cluster", "myid"))
        browser.sign_in(self.url("/clusters/real"), self.admin)
        browser.expect("#drift", "Hint: choose Propose repair")
        browser.submit("#repair")
        review = browser.current_url

        browser.get(self.url("/clusters/real"))
        self.assertEqual(browser.texts("#attention a"), ["Repair 1 slot", f"Reweight 127.0.0.1:{first}"])
        self.assertNotIn("Propose repair", browser.text("#drift"))
        self.assertEqual(browser.count("#repair, #shards .links, .primary#new-plan"), 0)
        self.assertEqual(browser.accessibility_findings(), [])
        browser.get(self.url(f"/clusters/real/nodes/127.0.0.1:{first}"))
        self.assertEqual(browser.count("#drain, #remove"), 0)
        browser.submit("#review")
        self.assertEqual(browser.current_url, review)
        browser.get(self.url())
        self.assertEqual(browser.texts("#attention .badge"), ["Proposed", "Stopped (blocked)", "Drift", "Proposed"])
        self.assertEqual(browser.texts("#attention a")[0], "Repair 1 slot")

        self.api(review.removeprefix(self.url()) + "/rejection", {})
        browser.get(self.url("/clusters/real"))
        browser.expect("#repair", "Propose repair")

    def test_maintenance_is_reviewed_granted_and_ended(self):
        first, second = self.servers.redis_cluster("real")
        replica, _ = self.servers.start_redis()
        self.api("/clusters/real", {"policy": {"approvals": 0}}, "PATCH")
        node = {"host": "127.0.0.1", "port": replica, "replica_of": f"127.0.0.1:{first}"}
        rollout = f"/clusters/real/plans/{self.api('/clusters/real/nodes', node)['plan']['id']}/rollout"
        self.api(rollout, {})
        eventually(lambda: self.api(rollout)["state"] == "done", "the replica")
        self.api("/clusters/real", {"policy": {"approvals": 1, "author_may_approve": True}}, "PATCH")

        def begin(port):
            browser.sign_in(self.url(f"/clusters/real/nodes/127.0.0.1:{port}"), self.admin)
            browser.submit("#maintenance")
            browser.submit("#begin")

        begin(second)
        browser.expect("main", "it has no replica")
        begin(first)
        browser.expect(".pending", "waits for 1 approval")
        browser.expect(".maintenance", "Must keep running")
        plan = f"/clusters/real/plans/{self.api('/clusters/real')['maintenance'][0]['plan']}"
        self.api(f"{plan}/approvals", {"digest": self.api(plan)["digest"]})

        def continue_until_granted():
            browser.submit("#continue")
            return "May be stopped" in browser.text(".maintenance")

        eventually(continue_until_granted, "the grant")
        self.assertEqual(redis_cli(first, "role").split()[0], "slave")
        self.assertEqual(browser.accessibility_findings(), [])
        browser.resize(360, 740)
        self.assertEqual(browser.execute_script("return document.documentElement.scrollWidth"), 360)
        browser.submit("#end")
        browser.expect("#list", "No node is in maintenance")

    def test_failed_form_keeps_its_input(self):
        browser.sign_in(self.url("/clusters/shop/new-plan"), self.admin)
        for field, value in (
            ("add", MARKUP),
            ("zone", "<b>"),
            ("weight", "10001"),
            ("reweight", "nowhere:1=2"),
        ):
            browser.submit(
                "#propose", **{"add": "10.0.0.8:6379", "zone": "", "weight": "7", "reason": "a\nb", field: value}
            )
            self.assertTrue(browser.text(f"#group-{field} .error"), browser.text("#error"))
            self.assertEqual(browser.find(f"#field-{field}").get_attribute("value"), value)
            self.assertEqual(browser.find("#field-reason").get_attribute("value"), "a\nb")
        self.assertEqual(len(self.api("/clusters/shop/plans")["items"]), 1)

    def test_errors_of_the_api_appear_beside_their_field(self):
        for page, field, value in (
            ("/admin", "name", ""),
            ("/admin", "clusters", "shop a!"),
            ("/admin", "lifetime", "0s"),
            ("/admin", "token", "sk_first_wrong"),
            ("/clusters/shop/new-plan", "drain", "nowhere"),
        ):
            fields = {"name": "rita", "role": "viewer", "token": self.admin, field: value}
            html = self.post(page, self.admin, **fields).data.decode()
            self.assertNotIn(fields["token"], html)
            self.assertEqual(re.findall(r'name="(\w+)"[^>]*aria-invalid', html), [field])

    def test_link_cannot_acknowledge_a_lost_node(self):
        node = self.api("/clusters/shop/nodes")["items"][0]["id"]
        self.servers.start_rollout(self.plan)
        self.api(f"{self.plan}/rollout/pause", {})
        browser.sign_in(self.url(f"{self.plan}/resume?acks=lost-node:{node}&ack=lost-node:{node}"), self.admin)
        browser.submit("#confirm")
        browser.expect("#state", "Running")
        self.assertFalse(self.api(self.plan).get("acks"))

    def test_link_cannot_tick_an_acknowledgement(self):
        output = cli("plan", "create", "--drain=10.0.0.2:6379", "--lost", "--cluster", "shop", *self.flags()).stdout
        plan = re.search(r"/clusters/shop/plans/\S+", output)[0]
        browser.sign_in(self.url(f"{plan}?acks=data-loss"), self.admin)
        self.assertFalse(browser.find(".ack input").is_selected())
        # A rejection needs no acknowledgement, and keeps the comment.
        browser.submit("#reject", reason="The disk is intact")
        self.assertEqual(self.api(plan)["state"], "proposed")
        browser.submit("#confirm")
        self.assertEqual(self.api(plan)["ended"]["reason"], "The disk is intact")

    def test_overview_flags_a_failed_action_of_a_running_rollout(self):
        self.servers.start_rollout(self.plan)
        browser.sign_in(self.url(), self.admin)
        browser.expect("#attention", "Nothing needs attention")
        self.servers.run_action(self.plan, self.servers.actions(self.plan)[0], error="disk full")
        browser.expect("#attention", "An action has failed")
        self.assertIn("disk full", browser.text("#attention"))
        browser.submit("#attention a")
        browser.expect("#state", "Running")

    def test_overview_blames_only_the_running_plan(self):
        self.propose(add=["10.0.0.9:6379"])
        self.servers.start_rollout(self.plan)
        self.servers.block_rollout(self.plan, error="disk full")
        browser.sign_in(self.url(), self.admin)
        browser.expect("#attention", "Stopped (blocked)")
        self.assertEqual(["disk full" in text for text in browser.texts("#attention li")], [True, False])

    def test_aborted_plan_is_continued_and_keeps_its_own_progress(self):
        servers = self.servers
        servers.start_rollout(self.plan)
        done = servers.run_action(self.plan, servers.actions(self.plan)[0])["rollout"]["progress"]["slots_done"]
        self.api(f"{self.plan}/rollout/abort", {})
        browser.sign_in(self.url(self.plan), self.admin)
        browser.submit("#continue")
        browser.expect("#summary", f"{4096 - done:,}")
        rest = browser.current_url.removeprefix(self.url())
        servers.start_rollout(rest)
        for action in servers.actions(rest):
            servers.run_action(rest, action)
        for plan, slots in (self.plan, done), (rest, 4096 - done):
            browser.get(self.url(f"{plan}/rollout"))
            self.assertEqual(sum(int(text.split()[0].replace(",", "")) for text in browser.texts("#moves td.n")), slots)

    def test_new_plan_form_states_its_effect(self):
        browser.sign_in(self.url("/clusters/shop/new-plan"), self.admin)
        browser.submit("#preview", add="10.0.0.9:6379")
        self.assertIn(self.plan.split("/")[-1], browser.text(".note"))
        self.api(f"{self.plan}/withdrawal", {})
        # Only the replica of a cache shard without slots needs no plan, and only if there are no reviews.
        cli("cluster", "delete", "shop", "--yes", *self.flags())
        plan = self.servers.plan("shop", driver="cache")
        self.api(f"{plan}/withdrawal", {})
        self.servers.api("/clusters/shop", {"policy": {"approvals": 0}}, method="PATCH")
        self.api("/clusters/shop/nodes", {"host": "10.0.0.8", "port": 6379, "weight": 0})
        browser.get(self.url("/clusters/shop/new-plan?replica_of=10.0.0.8:6379"))
        for button, answer, text, nodes in (
            ("#preview", "#result", "saves these changes at once", 4),
            ("#propose", "#saved", "were saved", 5),
        ):
            browser.submit(button, add="10.0.0.9:6379")
            self.assertIn(text, browser.text(answer))
            self.assertEqual(browser.count(".note"), 0)
            self.assertEqual(self.api("/clusters/shop")["nodes"], nodes)

    def test_form_adds_shards_with_their_replicas(self):
        self.api(f"{self.plan}/withdrawal", {})
        browser.sign_in(self.url("/clusters/shop/new-plan"), self.admin)
        primaries = "10.0.1.1:6379\n10.0.2.1:6379"
        browser.submit("#propose", add=primaries, replicas="10.0.1.2:6379")
        self.assertTrue(browser.text("#group-replicas .error"))
        browser.submit("#propose", add=primaries, replicas="10.0.1.2:6379 10.0.1.3:6379 10.0.2.2:6379 10.0.2.3:6379")
        self.servers.start_rollout(browser.current_url.removeprefix(self.url()))
        shards = {node["address"].split(":")[0]: node["shard"] for node in self.api("/clusters/shop/nodes")["items"]}
        for net in 1, 2:
            hosts = sorted(host for host, shard in shards.items() if shard == shards[f"10.0.{net}.1"])
            self.assertEqual(hosts, [f"10.0.{net}.{number}" for number in (1, 2, 3)])

    def test_form_moves_named_slots(self):
        self.api(f"{self.plan}/withdrawal", {})
        browser.sign_in(self.url("/clusters/shop/new-plan"), self.admin)
        browser.submit("#propose", add="10.0.1.1:6379", move_slots="866 0-99", to="10.0.1.1:6379")
        self.assertEqual([plan["slots"] for plan in self.api("/clusters/shop/plans?state=proposed")["items"]], [101])

    def test_long_reason_and_host_names_leave_the_facts_visible(self):
        add = [{"host": f"sessions-redis-cluster-{n}.redis.production.svc.cluster.local", "port": 6379} for n in (1, 2)]
        plan = self.api("/clusters/shop/plans", {"add": add, "reason": "line\n" * 100})["plan"]["href"]
        browser.sign_in(self.url(plan.removeprefix("/v1")), self.admin)
        for selector in "#checks", "#approve":
            box = browser.find(selector).rect
            self.assertLess(box["y"] + box["height"], 800, selector)
        self.assertIn("…redis-cluster-2:6379", [text.split()[0] for text in browser.texts(".flows text")])
        self.assertEqual(browser.accessibility_findings(), [])
        for width in 1280, 360:
            browser.resize(width, 800)
            self.assertLess(browser.find("#shards table").rect["width"], browser.find("#shards").rect["width"])

    def test_large_tables_list_changing_shards_first(self):
        first = self.servers.plan("large", shards=260)
        second = self.propose("large", add=["10.0.1.11:6379"], drain=["10.0.0.200:6379"])
        self.servers.start_rollout(second)
        browser.sign_in(self.url("/clusters/large"), self.admin)
        hosts = [text.split(":")[0] for text in browser.texts("#shards .chip")]
        self.assertEqual(hosts, ["10.0.0.200", "10.0.1.11", *(f"10.0.0.{n}" for n in range(1, 15))])
        browser.get(self.url(f"{first}/diff/{second.split('/')[-1]}"))
        self.assertEqual(browser.text(".chip"), "10.0.0.200:6379")

    def test_admin_promotes_a_learner(self):
        peer, token = f"127.0.0.1:{free_port()}", self.servers.directory / "join.token"
        cli("member", "add", "--advertise-peer-address", peer, "--join-token-file", token, *self.flags())
        command = f"serve --data-dir learner --listen 127.0.0.1:{free_port()} --peer-listen {peer}"
        join = "--peer-secret-file", "peer.secret", "--join", self.servers.url, "--join-token-file", token
        self.servers.spawn(2, BINARY, *command.split(), *join)
        self.servers.wait_for_output(2, "serving")
        browser.sign_in(self.url("/admin"), self.admin)

        def promote():
            # The promotion fails until the learner has caught up.
            browser.get(self.url("/admin"))
            if browser.count("a[href$=promote]"):
                browser.submit("a[href$=promote]")
                self.assertIn(f"Member 2 at {peer}", browser.text())
                browser.submit("#confirm")
            return [member["role"] for member in self.api("/members")["items"]] == ["voter", "voter"]

        eventually(promote, "the promotion")

    def test_data_loss_is_shown_and_acknowledged(self):
        (source, other), (target, _) = self.servers.redis_cluster("real"), self.servers.start_redis()
        self.api("/clusters/real", {"policy": {"author_may_approve": True}}, "PATCH")
        self.api("/clusters/real/plans", {"reweight": {f"127.0.0.1:{port}": 1000 for port in (source, other)}})
        body = {"add": [{"host": "127.0.0.1", "port": target, "weight": 1}], "limits": {"bytes_per_second": 65536}}
        plan = self.api("/clusters/real/plans", body)["plan"]["href"].removeprefix("/v1")
        slot = min(moved_slots(self.api(plan)))
        tag = next(n for n in count() if crc_hqx(b"%d" % n, 0) % 16384 == slot)
        # At the byte rate limit, this slot takes ten minutes to move.
        script = "for n = 1, 40000 do redis.call('set', KEYS[1] .. n, string.rep('x', 1000)) end"
        redis_cli(source, "config", "set", "rdbcompression", "no")
        redis_cli(source, "eval", script, 1, f"{{{tag}}}")
        self.servers.start_rollout(plan)
        eventually(lambda: redis_cli(target, "dbsize") != "0", "the first keys")
        # Without the statistics, no command explains the missing keys.
        redis_cli(source, stdin="multi\nflushall\nconfig resetstat\nexec\n")

        browser.sign_in(self.url(f"{plan}/rollout"), self.admin)
        browser.expect("#state", "Stopped (blocked)")
        browser.expect("main", f"Affected slots: {slot}")
        self.assertIn(b'id="error"', self.post(f"{plan}/resume", self.admin).data)
        browser.submit("#resume")
        self.assertIn(f"Data loss cannot be excluded in slots {slot}", browser.text("#cause"))
        self.assertEqual(browser.count("#field-ack"), 0)
        browser.find(".ack input").send_keys(" ")
        browser.submit("#confirm")
        browser.expect("#state", "Failed (possible data loss)")

    def test_live_update_keeps_input_focus_and_errors(self):
        self.servers.start_rollout(self.plan)
        browser.sign_in(self.url(f"{self.plan}/rollout"), self.admin)
        browser.submit("#throttle", slots_per_second="0")
        browser.find("#field-slots_per_second").send_keys("0")
        self.servers.block_rollout(self.plan, error="disk full")
        browser.expect("#cause", "disk full")
        self.assertEqual(browser.switch_to.active_element.get_attribute("value"), "00")
        self.assertEqual(browser.count("#error, .field .error"), 2)
        browser.submit("#abort")
        self.assertEqual(self.api(f"{self.plan}/rollout")["state_reason"], "blocked")
        browser.submit("#confirm")
        browser.expect("#state", "Aborted")

    def test_forms_work_without_javascript(self):
        plan = self.servers.plan("cache", driver="cache", limits={"slots_per_second": 5, "slots_per_move": 5})
        with Browser(javascript=False) as plain:
            plain.sign_in(self.url(plan), self.admin)
            for button in "#approve", "#start", "#confirm", "#pause", "#rollback":
                plain.submit(button)
            plain.find(".ack input").click()
            plain.submit("#confirm")
            self.assertIn("As of", plain.text("#connection"))
        eventually(lambda: self.api(plan)["state"] == "rolled_back", "the rollback")

    def test_audit_filters_and_pages(self):
        for n in range(55):
            self.servers.token(f"user-{n}", "viewer")
        self.post(self.plan, self.servers.token("bob", "approver"), reason="Looks right", **self.approval)
        browser.sign_in(self.url("/audit"), self.admin)
        shown = browser.text()
        browser.submit("#older")
        numbers = [int(number) for number in re.findall(r"#(\d+)", shown + browser.text())]
        self.assertEqual(numbers, [record["seq"] for record in reversed(self.api("/audit")["items"])])
        for fields, rows in ({"plan": self.plan.split("/")[-1]}, 2), ({"actor": "bob"}, 1), ({"cluster": "default"}, 0):
            browser.submit("#filter", **fields)
            self.assertEqual(browser.count("tbody time"), rows, fields)


class OtherSetups(Case):
    def test_cookie_is_secure_under_tls(self):
        cli("init", "--certs-only", "--dir", self.servers.directory / "tls", "--host", "localhost")
        self.servers.ca = self.servers.directory / "tls/ca.pem"
        self.servers.start_group(1, 'tls_cert_file = "tls/server.pem"\ntls_key_file = "tls/server.key"')
        headers = self.post("/sign-in", "", token=self.servers.admin, next="//evil.example/ui/").headers
        self.assertEqual(
            set(headers["Set-Cookie"].split("; ")[1:]), {"HttpOnly", "SameSite=Strict", "Secure", "Path=/ui"}
        )
        self.assertEqual(headers["Location"], "/ui")

    def test_invalid_public_url_is_rejected(self):
        for url in "example.org", "ftp://example.org", "https://example.org/slots", "https://user@example.org":
            result = cli("serve", "--data-dir", self.servers.directory / "data", "--public-url", url, check=False)
            self.assertEqual(result.returncode, 2)
            self.assertIn("expected a URL without a path", result.stderr)

    def test_sample_needs_no_sign_in_and_checks_the_host(self):
        link = re.search(r"http\S+/plans/\S+", self.servers.start_sample())[0]
        browser.get(self.servers.url)
        browser.submit("#attention a")
        self.assertEqual(browser.current_url, link)
        self.assertEqual(send(link, headers={"Host": "evil.example"}).status, 403)
        self.assertEqual(send(f"{link}/reject", "POST", headers={"Origin": "http://localhost:1"}).status, 403)
        browser.submit("#approve")
        self.servers.kill("dev")
        self.assertIn(link.split("/")[-1], self.servers.start_sample())
        self.assertEqual([plan["state"] for plan in self.api("/clusters/default/plans")["items"]], ["approved"])
        self.api(f"{link.split('/ui')[1]}/rollout", {})

    def test_every_view_shows_a_changed_address_and_old_plans_keep_theirs(self):
        self.servers.start_sample()
        plans, flags = "/clusters/default/plans", ("--endpoint", self.servers.url)
        old = self.api(plans)["items"][0]["id"]
        self.api("/clusters/default/nodes/10.0.1.1:6379", {"host": "203.0.113.66"}, "PATCH")
        limits = {"slots_per_second": 10, "windows": ["sat 02:00-04:00"]}
        new = self.api(plans, {"add": ["10.0.1.6:6379"], "limits": limits})["plan"]["id"]
        browser.get(self.url(f"{plans}/{old}/diff/{new}"))
        self.assertEqual(browser.accessibility_findings(), [])
        api_diff = str(self.api(f"{plans}/{old}/diff/{new}")["fields"])
        for view in browser.text("#fields"), cli("plan", "diff", old, new, *flags).stdout, api_diff:
            for difference in "10.0.1.1:6379", "203.0.113.66:6379", "sat 02:00-04:00", "lots per second":
                self.assertIn(difference, view)
        browser.get(self.url(f"{plans}/{old}"))
        self.assertEqual(browser.text("h1"), "Add 10.0.1.5:6379")
        self.assertIn("does not move or copy all values", browser.text("#keys"))
        self.assertNotIn("203.0.113.66", browser.text("main") + cli("plan", "show", old, *flags).stdout)
        items = self.api(plans)["items"]
        self.assertEqual([item["title"] for item in items], ["Add 10.0.1.6:6379", "Add 10.0.1.5:6379"])

    def test_commands_print_the_review_link(self):
        self.servers.start_group(1)
        self.servers.plan("shop")
        flags = "--cluster", "shop", *self.flags()
        for command in "plan create --drain 10.0.0.1:6379", "plan create --add 10.0.0.8:6379":
            output = cli(*command.split(), "--yes", *flags).stdout
            plan = self.api("/clusters/shop/plans")["items"][0]["id"]
            self.assertIn(self.url(f"/clusters/shop/plans/{plan}"), output)
        self.check_export(cli("plan", "show", plan, "-o", "html", *flags).stdout)
        self.assertEqual(cli("plan", "withdraw", plan, "-o", "html", *flags, check=False).returncode, 2)
        self.assertEqual(self.api(f"/clusters/shop/plans/{plan}")["state"], "proposed")

    def test_offline_plan_exports_one_read_only_file(self):
        create = "plan", "create", "--offline", ROOT / "docs/examples/three.nodes.txt", "--add", "1", "--reason", MARKUP
        self.check_export(cli(*create, "-o", "html").stdout)
        self.assertIn(MARKUP, browser.text())
        self.assertEqual(browser.accessibility_findings(), [])

    def check_export(self, page):
        file = self.servers.directory / "plan.html"
        file.write_text(page)
        browser.get(file.as_uri())
        self.assertIn("10.0.0.1:6379", browser.text("#shards"))
        self.assertEqual(browser.count("form, button, script, [src], [href]"), 0)
        self.assertEqual(browser.find(".map .unmoved").value_of_css_property("opacity"), "0.2")
