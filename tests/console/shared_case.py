"""A base for tests that share one controller and one browser. Each test works on a cluster of its own."""

import unittest

from browser import Browser
from servers import Servers

A, B, C = "10.0.0.1:9000", "10.0.0.2:9000", "10.0.0.3:9000"


class SharedCase(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.servers = cls.enterClassContext(Servers())
        cls.servers.start_group(1)
        cls.browser = cls.enterClassContext(Browser())
        cls.api = cls.servers.api
        cls.admin = cls.servers.admin
        cls.olga = cls.servers.token("olga", "operator")
        cls.amir = cls.servers.token("amir", "approver")

    def setUp(self):
        self.name = self._testMethodName.removeprefix("test_").replace("_", "-")[:40].strip("-")
        self.cluster = f"/clusters/{self.name}"

    def tearDown(self):
        self.browser.get("about:blank")
        self.assertEqual(self.browser.errors(), [])

    def open(self, path, token=None):
        """Opens a page in a session of `token`, by default the admin's."""
        name, value = self.servers.cookie(token or self.admin)["Cookie"].split("=", 1)
        cookie = {"name": name, "value": value, "url": self.servers.url, "path": "/ui"}
        self.browser.execute_cdp_cmd("Network.setCookie", cookie)
        self.browser.get(f"{self.servers.url}/ui{path}")

    def path(self):
        return self.browser.current_url.removeprefix(f"{self.servers.url}/ui")

    def value(self, field):
        return self.browser.find(f"#field-{field}").get_property("value")

    def propose(self, token=None, **request):
        """Proposes a plan, by default as the operator. Returns its path below /v1 and /ui."""
        return self.api(f"{self.cluster}/plans", request, token=token or self.olga)["plan"]["href"].removeprefix("/v1")

    def run_plan(self, **request):
        plan = self.propose(**request)
        self.servers.start_rollout(plan)
        return plan

    def create_table(self, *nodes):
        """Creates a plain table, and returns the plan that has added `nodes`."""
        self.api("/clusters", {"name": self.name, "driver": "none", "policy": {"approvals": 1}})
        return self.run_plan(add=nodes) if nodes else None

    def plans(self):
        return self.api(f"{self.cluster}/plans")["items"]
