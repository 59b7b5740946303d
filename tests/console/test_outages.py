"""Tests the pages that people use while Redis servers are in maintenance or have failed."""

from servers import eventually, redis_cli
from shared_case import SharedCase


class Outages(SharedCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # The leader reports the shards without a replica after 30 s, in which the other tests run.
        cls.risky_ports = cls.create_cluster("risky")

    @classmethod
    def create_cluster(cls, name):
        """Adopts three primaries, of which the first has a replica. Returns the ports, the replica's last."""
        servers = [cls.servers.start_redis() for _ in range(4)]
        ports = [port for port, _ in servers]
        for index, (first, last) in enumerate([(0, 5000), (5001, 10000), (10001, 16383)]):
            redis_cli(ports[index], "cluster", "set-config-epoch", index + 1)
            redis_cli(ports[index], "cluster", "addslotsrange", first, last)
        for index, port in enumerate(ports):
            redis_cli(port, "config", "set", "repl-diskless-sync-delay", 0)
            for other in servers[:index]:
                redis_cli(port, "cluster", "meet", "127.0.0.1", *other)
        primary = redis_cli(ports[0], "cluster", "myid")
        eventually(lambda: redis_cli(ports[3], "cluster", "replicate", primary) == "OK", "the replica")
        eventually(lambda: all("state:ok" in redis_cli(port, "cluster", "info") for port in ports), "the cluster")
        eventually(lambda: all("slave" in redis_cli(port, "cluster", "nodes") for port in ports), "the gossip")
        eventually(lambda: "link_status:up" in redis_cli(ports[3], "info", "replication"), "the replication")
        cls.api("/clusters", {"name": name, "driver": "redis"})
        cls.api(f"/clusters/{name}/adopt", {"seed": f"127.0.0.1:{ports[0]}"})
        return ports

    def begin(self, port, **fields):
        self.open(f"{self.cluster}/nodes/127.0.0.1:{port}", self.olga)
        self.browser.submit("#maintenance")
        self.assertEqual(self.value("name"), f"127.0.0.1:{port}")
        self.browser.submit("#begin", **fields)

    def test_maintenance_page_stays_true(self):
        browser = self.browser
        primary, lone, _, replica = self.create_cluster(self.name)
        self.begin(primary, duration="3h", reason="New disk")
        self.assertIn("waits for 1 approval", browser.text(".pending"))
        self.assertEqual(self.value("reason"), "")
        self.begin(primary, reason="New disks")
        self.assertIn("text was not recorded", browser.text("#error"))

        # The page has not noticed the cancellation yet.
        browser.execute_script("document.querySelector('#list').setAttribute('data-input', '')")
        self.api(f"{self.cluster}/maintenance/end", {"target": {"node": f"127.0.0.1:{primary}"}})
        browser.submit("#continue")
        self.assertIn("was cancelled", browser.text("#error"))
        self.assertEqual(self.api(self.cluster).get("maintenance", []), [])

        self.begin(primary)
        plan = f"{self.cluster}/plans/{self.api(self.cluster)['maintenance'][0]['plan']}"
        self.api(f"{plan}/approvals", {"digest": self.api(plan)["digest"]})
        browser.expect(".pending", "It waits for Continue")
        self.open(plan)
        self.assertIn("waits for Continue", browser.text("#maintenance"))
        self.open(f"{self.cluster}/maintenance")
        self.assertEqual(browser.text(".maintenance #disabled"), "Only olga can continue it.")
        self.open(f"{self.cluster}/maintenance", self.olga)

        def continue_until_granted():
            browser.submit("#continue")
            return not browser.count("#continue")

        eventually(continue_until_granted, "the grant")
        self.begin(lone)
        self.assertIn("it has no replica", browser.text("#error"))
        browser.expect(".maintenance", "May be stopped")
        self.servers.kill(replica)
        browser.expect(".maintenance", "Must keep running")
        browser.expect(".maintenance", f"127.0.0.1:{replica} is not healthy")
        self.assertEqual(self.api(self.cluster)["maintenance"][0]["state"], "requested")

    def test_outage_comes_first_with_its_remedy(self):
        browser = self.browser
        ports = self.create_cluster(self.name)
        primary, dead, _, _ = ports
        # The slot of "c" is 7365.
        redis_cli(dead, "eval", "for n = 1, 10018 do redis.call('set', KEYS[1] .. n, n) end", 1, "{c}")
        node = f"{self.cluster}/nodes/127.0.0.1:{dead}"
        eventually(lambda: self.api(node)["status"].get("server", {}).get("load", {}).get("keys") == 10018, "a poll")
        self.begin(primary)
        for port in ports:
            redis_cli(port, "config", "set", "cluster-node-timeout", 2000)
        self.servers.kill(dead)

        self.open(self.cluster)
        browser.expect("#give-up", "Propose giving up lost nodes")
        self.assertLess(browser.find("#drift").rect["y"], browser.find("#attention").rect["y"])
        self.open("")
        titles = [text for text in browser.texts("#attention li") if self.name in text]
        self.assertIn("Unhealthy nodes", titles[0])
        self.assertIn("Promote", titles[1])

        self.open(node, self.olga)
        self.assertEqual(browser.count("#drain, #remove, #review"), 0)
        browser.submit("#give-up")
        self.assertEqual(self.path(), self.cluster)
        self.assertIn("end the maintenance first", browser.text("#error"))
        self.assertEqual(browser.count("#shards a[href*=drain]"), 2)
        browser.submit("#maintenance")
        browser.submit("#end")
        drain = self.propose(drain=[f"127.0.0.1:{dead}"])
        self.open(drain)
        self.assertIn("Failed", browser.text("#checks"))
        self.open(node, self.olga)
        browser.submit("#give-up")
        plan = self.path()
        self.assertIn("the last count was 10018 keys", browser.text("#loss"))
        self.assertNotIn("0 keys", browser.text("#summary"))
        self.open(node)
        self.assertEqual(browser.count("#give-up"), 0)
        browser.submit("#review")
        self.assertEqual(self.path(), plan)

        view = self.api(plan)
        self.api(f"{plan}/approvals", {"digest": view["digest"], "acks": view["required_acks"]})
        self.api(f"{plan}/rollout", {})
        browser.expect("#state", "Done")
        for page in plan, f"{plan}/rollout":
            self.open(page)
            self.assertIn("10018 keys", browser.text("#loss"))
        self.open(drain, self.olga)
        self.assertNotIn("Failed", browser.text("#checks"))
        browser.submit("#refresh")
        self.assertEqual(browser.text("#state"), "No longer needed")

    def test_risk_is_the_same_on_every_page(self):
        self.cluster = "/clusters/risky"
        eventually(lambda: self.api(self.cluster).get("problems"), "the problem")
        moves = {"ranges": [[0, 999]], "to": f"127.0.0.1:{self.risky_ports[1]}"}
        plan = self.propose(move_slots=moves, limits={"slots_per_second": 1, "slots_per_move": 1})
        view = self.api(plan)
        self.api(f"{plan}/approvals", {"digest": view["digest"], "acks": view["required_acks"]})
        self.api(f"{plan}/rollout", {})
        for page, badge in (self.cluster, "#state"), (f"{plan}/rollout", "#cluster-health .badge"):
            self.open(page)
            self.browser.expect(badge, "At risk", seconds=20)
        self.assertIn("replica", self.browser.text("#cluster-health"))
