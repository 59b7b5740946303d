"""Tests that a form keeps what a person has written, and acts only once."""

from urllib.parse import urlencode

from servers import send
from shared_case import A, B, C, SharedCase


class Forms(SharedCase):
    def test_operator_sees_the_comment_of_the_approver(self):
        self.create_table(A, B)
        plan = self.propose(add=[C])
        self.open(plan, self.amir)
        self.browser.submit("#approve", reason="only after 22:00")
        self.assertEqual(self.value("reason"), "")
        # Later records push the approval out of the end of the log.
        for number in range(140):
            self.api(f"{self.cluster}/nodes/{A}", {"zone": f"zone-{number}"}, "PATCH")
        self.open(plan, self.olga)
        self.assertIn("only after 22:00", self.browser.text("#decision"))
        self.browser.submit("#start")
        self.assertEqual(self.browser.texts(".comment > *"), ["amir approved with a comment:", "only after 22:00"])
        self.browser.submit("#confirm", reason="It is 22:05")
        self.assertEqual((self.path(), self.browser.text("#state")), (plan, "Done"))
        self.assertIn("only after 22:00", self.browser.text("#history"))
        self.open(f"{plan}/start", self.olga)
        self.assertEqual(self.path(), plan)

    def test_text_that_has_no_effect_is_kept_with_a_message(self):
        self.create_table(A, B)
        plan = self.propose(add=[C], reason="Sprnig sale")
        self.open(f"{self.cluster}/new-plan", self.olga)
        self.browser.submit("#propose", add=C, reason="Spring sale")
        self.assertIn(f"{plan.rsplit('/', 1)[1]} already has this request", self.browser.text("#error"))
        self.assertEqual(self.value("reason"), "Spring sale")

        self.open(f"{plan}/reject", self.amir)
        self.api(f"{plan}/rejection", {"reason": "Too early"}, token=self.servers.token("anna", "approver"))
        self.browser.submit("#confirm", reason="Wrong host")
        self.assertIn("not recorded, because anna has already rejected the plan", self.browser.text("#error"))
        self.assertEqual(self.value("reason"), "Wrong host")

    def test_comment_outlasts_other_steps(self):
        self.create_table(A, B)
        plan = self.propose(add=[C])
        self.open(plan, self.amir)
        self.browser.find("#field-reason").send_keys("Ask the on-call")
        self.browser.find("#shards .chip").click()
        self.browser.expect("#map:has(.selected)", C)
        self.assertEqual(self.value("reason"), "Ask the on-call")
        self.browser.submit("#reject")
        self.browser.submit("#cancel")
        self.assertEqual((self.path(), self.value("reason")), (plan, "Ask the on-call"))
        self.run_plan(add=["10.0.0.4:9000"], token=self.servers.token("otto", "operator"))
        self.browser.expect("#stale", "This plan is stale")
        self.assertEqual(self.value("reason"), "Ask the on-call")
        self.api(f"{plan}/refresh", {})
        self.browser.expect("#state", "superseded")
        self.assertEqual(self.value("reason"), "Ask the on-call")

    def test_long_comment_reaches_the_rejection(self):
        self.create_table(A, B)
        self.open(self.propose(add=[C]), self.amir)
        self.browser.execute_script("document.querySelector('#field-reason').value = arguments[0]", "否" * 1000)
        self.browser.submit("#reject")
        self.assertEqual(self.value("reason"), "否" * 1000)
        self.browser.submit("#confirm")
        self.assertIn("longer than 1024 bytes", self.browser.text("#group-reason .error"))
        self.assertEqual(self.value("reason"), "否" * 1000)

    def test_token_is_created_once(self):
        def count(name):
            return [token["principal"]["name"] for token in self.api("/tokens")["items"]].count(name)

        self.open("/admin")
        self.browser.find("#field-role").send_keys("maintainer")
        self.browser.submit("#create", name="restarter", token=self.admin)
        secret = self.browser.text("#secret")
        self.servers.token("latecomer", "viewer")
        self.browser.expect("#tokens", "latecomer")
        self.assertEqual(self.browser.text("#secret"), secret)
        self.assertIn("maintainer", str(self.api("/whoami", token=secret)["grants"]))
        self.browser.refresh()
        self.assertEqual((count("restarter"), self.browser.count("#secret, #error")), (1, 0))

        # A browser without JavaScript sends the form again.
        key = self.browser.find("[name=key]").get_property("value")
        form = urlencode({"key": key, "name": "twice", "role": "viewer", "lifetime": "1d", "token": self.admin})
        headers = {"Origin": self.servers.url, **self.servers.cookie(self.admin)}
        statuses = [send(f"{self.servers.url}/ui/admin", "POST", form, headers).status for _ in range(2)]
        self.assertEqual((statuses, count("twice")), ([200, 409], 1))

    def test_preview_goes_with_an_edit_and_back_returns_to_the_form(self):
        self.create_table(A, B, C)
        self.open(f"{self.cluster}/new-plan")
        self.browser.submit("#preview", drain_shards=B)
        self.assertIn(f"Drain {B}", self.browser.text("#result"))
        self.browser.find("#field-drain_shards").send_keys(" ")
        self.assertNotIn(B, self.browser.text("#result"))
        self.assertIn("Choose Preview", self.browser.text("#result"))
        self.browser.submit("#preview", drain_shards=C, reason="Old host")
        self.browser.submit("#propose")
        self.assertEqual(self.browser.text("h1"), f"Drain {C}")
        self.browser.back()
        self.browser.expect("h1", "New plan", seconds=10)
        self.assertEqual((self.value("drain_shards"), self.value("reason")), (C, "Old host"))
        self.assertEqual(len(self.plans()), 2)

    def test_viewer_gets_no_form(self):
        plan = self.servers.plan(self.name)
        viewer = self.servers.token("vera", "viewer")
        node = f"{self.cluster}/nodes/10.0.0.1:6379/remove"
        for page in *(f"{plan}/{op}" for op in ("start", "reject", "abort")), node, "/admin/members/1/remove":
            if page.endswith("abort"):
                self.servers.start_rollout(plan)
            self.open(page, viewer)
            self.assertIn("The viewer role cannot", self.browser.text("#disabled"), page)
            self.assertEqual(self.browser.count("main :is(button, textarea, input)"), 0, page)
