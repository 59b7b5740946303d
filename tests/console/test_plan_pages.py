"""Tests that the pages of a plan say what is true of it, and lead on."""

import re

from shared_case import A, B, C, SharedCase

GENERATED_ID = r"\b(node|shard)-\d+\b|\b[0-9a-f]{40}\b"


def move(first, last, to):
    return {"move_slots": {"ranges": [[first, last]], "to": to}}


class PlanPages(SharedCase):
    def drawn_before(self):
        return sorted(self.browser.texts(".maps figure:first-child path"))

    def test_old_plan_does_not_draw_a_later_table(self):
        self.create_table(A, B)
        first, second = (A, B) if self.api(f"{self.cluster}/slots/0")["primary"]["address"] == A else (B, A)
        plan = self.propose(**move(0, 9, second))
        self.open(plan)
        self.assertEqual(self.drawn_before(), [f"{A}: 8,192 slots", f"{B}: 8,192 slots"])
        self.servers.start_rollout(plan)
        # These leave each node with as many slots as before.
        self.run_plan(**move(2000, 5999, second))
        self.run_plan(**move(10000, 13999, first))
        self.open(plan)
        self.assertEqual(self.drawn_before(), [f"{first}: 10 slots"])

    def test_plan_that_another_has_made_needless(self):
        self.create_table(A, B, C)
        plan = self.propose(drain=[C])
        self.run_plan(token=self.servers.token("otto", "operator"), drain=[C])
        self.open(plan, self.olga)
        self.browser.submit("#refresh")
        self.assertEqual(self.browser.text("#state"), "No longer needed")
        self.assertNotIn("Slots moved", self.browser.text())
        self.open(self.cluster)
        self.assertEqual(self.browser.texts("#plans .badge"), ["Done", "No longer needed", "Done"])

    def test_refresh_names_who_asked_and_why_it_needs_a_review(self):
        self.create_table(A, B)
        plan = self.propose(add=[C])
        self.api(f"{plan}/approvals", {"digest": self.api(plan)["digest"]}, token=self.amir)
        self.run_plan(add=["10.0.0.4:9000"], token=self.servers.token("otis", "operator"))
        self.open(plan, self.amir)
        self.assertIn("Ask its author or another operator to refresh it", self.browser.text("#stale"))
        self.assertIn("10.0.0.4:9000 was added", self.browser.text("#stale"))
        self.assertNotRegex(self.browser.text(), GENERATED_ID + r"|\b[Aa]-\d+:")
        self.open(plan, self.servers.token("rita", "operator"))
        self.browser.submit("#refresh")
        self.assertNotRegex(self.browser.text(), GENERATED_ID)
        self.browser.submit("#review")
        old = plan.rsplit("/", 1)[1]
        self.assertRegex(self.browser.text("#history li"), rf"^rita.* refreshed plan {old} of olga")
        self.assertIn(f"the cluster has changed since plan {old} was approved", self.browser.text("#waiting"))

    def test_rollback_shows_its_own_direction(self):
        plan = self.servers.plan(self.name)
        self.servers.start_rollout(plan)
        moves = [action for action in self.api(plan)["actions"] if action["kind"] == "move_slots"]
        for action in self.servers.actions(plan):
            self.servers.run_action(plan, action)
            if action == moves[0]["id"]:
                break
        slots = sum(last - first + 1 for first, last in moves[0]["ranges"])
        self.open(f"{plan}/rollback")
        self.browser.submit("#confirm", reason="Wrong host")
        self.assertEqual(self.browser.text("h1"), "Rollback of: Add 10.0.0.4:6379")
        self.assertEqual(self.browser.text(".heading .reason"), "Reason for the rollback: Wrong host")
        source, target, left = self.browser.texts("#moves tbody td")
        self.assertEqual((source, left), ("10.0.0.4:6379", f"{slots:,}"))
        self.assertRegex(target, r"^10\.0\.0\.[123]:6379$")
        self.assertEqual(self.browser.text("#slots-left"), f"{slots:,}")
        self.assertEqual(self.browser.texts("figcaption"), ["Left to move back", "After the rollback"])
        self.assertNotIn("10.0.0.4", " ".join(self.browser.texts(".maps figure:last-of-type path")))

    def test_plain_table_has_only_nodes_and_addresses(self):
        first = self.create_table(A, B, C)
        drain = self.propose(drain=[C], reweight={A: 2})
        node = f"{self.cluster}/nodes/{A}"
        pages = first, f"{first}/rollout", drain, f"{drain}/start", self.cluster, node, f"{self.cluster}/new-plan"
        for page in pages:
            self.open(page)
            # Folded sections count too, except the one in which a node's page has its ID.
            self.browser.execute_script("document.querySelectorAll('details:not(.more)').forEach(d => d.open = true)")
            text = self.browser.text()
            self.assertNotRegex(text, GENERATED_ID, page)
            self.assertNotRegex(text, r"(?i)shard|wave|estimated|roll ?back|\bdata\b|replica|\b0 slots", page)
        self.open(first)
        self.assertEqual(self.browser.text("h1"), "Add 3 nodes")
        self.assertEqual(self.browser.texts("#summary div"), ["Slots assigned16,384"])
        self.open(f"/audit?cluster={self.name}")
        self.assertIn(C, self.browser.text())
        self.assertNotRegex(self.browser.text(), GENERATED_ID)

    def test_one_of_300_nodes_is_found_with_its_moves(self):
        nodes = [f"10.0.{n // 250}.{n % 250 + 1}:9000" for n in range(300)]
        self.open(self.create_table(*nodes))
        self.assertLess(self.browser.find("#map").rect["y"], 800)
        drain = self.propose(drain=[nodes[0]])
        self.open(drain)
        plan = self.api(drain)
        smallest = next(shard for shard in plan["shards"] if shard["id"] == plan["moves"][-1]["to"])["addresses"][0]
        self.assertNotIn(smallest, self.browser.text("#moves"))
        self.browser.find("#field-find").send_keys(smallest + "\n")
        self.browser.expect("#moves tbody tr", smallest)
        self.assertIn(smallest, self.browser.text("#shards tbody tr"))
        self.assertIn(smallest, " ".join(self.browser.texts(".flows text")))
        self.assertEqual(self.browser.accessibility_findings(), [])
        self.open(f"{self.cluster}?find=10.0.1.50")
        self.assertIn("10.0.1.50:9000", self.browser.text("#shards tbody tr"))
        self.open(f"{self.cluster}?find=10.9.9.9")
        self.assertIn("No node has this address", self.browser.text("#search"))

    def test_long_host_names_get_distinct_labels(self):
        hosts = [f"worker.{zone}.pool-{n}.production.example.org:9000" for zone in ("east", "west") for n in (1, 2)]
        self.create_table(*hosts[:3])
        self.open(self.propose(add=hosts[3:]))
        labels = [re.split(r"\s", text)[0] for text in self.browser.texts(".flows text")]
        self.assertEqual(sorted(labels), ["…east…1…", "…east…2…", "…west…1…", "…west…2…"])

    def test_author_is_told_of_a_rejection_that_races_a_refresh(self):
        self.create_table(A, B)
        plan = self.propose(add=[C])
        self.open(plan, self.amir)
        self.browser.submit("#reject", reason="Not before the sale")
        self.run_plan(add=["10.0.0.4:9000"], token=self.servers.token("omar", "operator"))
        new = self.api(f"{plan}/refresh", {})["plan"]["href"].removeprefix("/v1")
        self.browser.submit("#confirm")
        self.assertEqual(self.path(), new)
        self.assertEqual(self.browser.texts("#rejection > *"), ["amir rejected the plan.", "Not before the sale"])
        self.open(self.cluster, self.amir)
        self.assertEqual(self.browser.count("#attention"), 0)
        for page in "", self.cluster:
            self.open(page, self.olga)
            self.assertIn("Rejected by amir: Not before the sale", self.browser.text("#attention"))
        self.propose(add=["10.0.0.5:9000"])
        self.open(self.cluster, self.olga)
        self.assertNotIn("Rejected", self.browser.text("#attention"))
