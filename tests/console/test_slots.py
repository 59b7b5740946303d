"""Tests the page that says why a key is on its node."""

from shared_case import A, B, SharedCase


class Slots(SharedCase):
    def test_key_or_slot_leads_to_its_moves(self):
        self.create_table(A)
        plan = self.propose(add=[B], drain=[A], reason="Retire <b>node-1</b>")
        self.api(f"{plan}/approvals", {"digest": self.api(plan)["digest"]}, token=self.amir)
        self.api(f"{plan}/rollout", {})
        self.open(self.cluster, self.olga)
        # Redis gives this key the slot 12739.
        self.browser.submit("#find", key="123456789")
        self.assertEqual(self.browser.text("h1"), "Slot 12739")
        self.assertEqual(self.browser.text("#owner").strip(), f'The key "123456789" is in this slot, which is on {B}.')
        drain, assignment = self.browser.texts("#moves tbody tr")
        self.assertRegex(drain, rf"{A} {B} Drain p-\w+ Retire <b>node-1</b> olga \(.*\) amir \(.*\)$")
        self.assertIn(f"Unassigned {A} Assignment", assignment)
        self.assertEqual(self.browser.accessibility_findings(), [])

        self.browser.submit("#find-slot", slot="16384")
        self.assertIn("16383", self.browser.text("#group-slot .error"))
        self.browser.submit("#find-slot", slot=" 7 ")
        self.assertEqual((self.browser.text("h1"), self.browser.count("#moves tbody tr")), ("Slot 7", 2))
        self.browser.submit("#moves a")
        self.assertIn(f"moved 0-16383 from {A} to {B} (drain)", self.browser.text("table.audit"))
