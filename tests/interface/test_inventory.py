"""Plants a removal of each kind in what the present build says about itself, and expects the check to report it."""

import copy
import hashlib
import re
import unittest

from inventory import INVENTORIES, find_lost_names, read_interface, read_inventory
from support.processes import BINARY

PLAN = "GET /v1/clusters/{cluster}/plans/{plan}"
CHECKSUMS = {"0.3.0.txt.gz": "208d72d22919e3813baac39bdfee6bd8db39a46208cb2a4fa5c9d20babef6980"}


def remove(pattern, text):
    changed, count = re.subn(pattern, "", text, flags=re.MULTILINE)
    assert count > 0, f"{pattern} is not in the text"
    return changed


class InventoryTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.intact = read_interface(BINARY)
        cls.recorded = read_inventory(INVENTORIES / "0.3.0.txt.gz")
        cls.already_lost = set(find_lost_names(cls.recorded, cls.intact))

    def setUp(self):
        self.build = copy.deepcopy(self.intact)
        self.paths = self.build.openapi["paths"]
        self.schemas = self.build.openapi["components"]["schemas"]

    def find_lost(self, *excuses):
        return sorted(set(find_lost_names(self.recorded, self.build, *excuses)) - self.already_lost)

    def remove_from_help(self, command, pattern):
        self.build.help_pages[command] = remove(pattern, self.build.help_pages[command])

    def test_inventories_are_unchanged(self):
        paths = INVENTORIES.glob("*.gz")
        self.assertEqual({path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}, CHECKSUMS)

    def test_additions_and_renamed_schemas_pass(self):
        self.paths["/v1/new"] = self.paths["/v1/whoami"]
        self.schemas["Renamed"] = self.schemas.pop("WhoAmI")
        self.schemas["Renamed"]["properties"]["new"] = {"type": "string"}
        content = self.paths["/v1/whoami"]["get"]["responses"]["200"]["content"]["application/json"]
        content["schema"] = {"$ref": "#/components/schemas/Renamed"}
        self.assertEqual(self.find_lost(), [])

    def test_removed_operation(self):
        del self.paths["/v1/tokens"]["post"]
        self.assertIn("operation POST /v1/tokens", self.find_lost())

    def test_removed_parameter(self):
        operation = self.paths["/v1/audit"]["get"]
        operation["parameters"] = [found for found in operation["parameters"] if found["name"] != "limit"]
        self.assertEqual(self.find_lost(), ["field GET /v1/audit query:limit integer"])

    def test_removed_request_field(self):
        del self.schemas["TokenCreate"]["properties"]["expires_at"]
        self.assertEqual(self.find_lost(), ["field POST /v1/tokens request.expires_at string"])

    def test_removed_field_deep_in_a_response(self):
        del self.schemas["ApprovalView"]["properties"]["at"]
        self.assertIn(f"field {PLAN} 200.approvals[].at string", self.find_lost())

    def test_field_with_another_type(self):
        self.schemas["PlanView"]["properties"]["title"] = {"type": "integer"}
        self.assertIn(f"field {PLAN} 200.title string", self.find_lost())

    def test_removed_enum_value(self):
        self.schemas["PlanView"]["properties"]["state"]["enum"].remove("continued")
        self.assertIn(f"value {PLAN} 200.state continued", self.find_lost())

    def test_removed_value_of_an_open_enum(self):
        field = self.schemas["PlanView"]["properties"]["state_reason"]
        field["description"] = remove("`paused`", field["description"])
        self.assertIn(f"value {PLAN} 200.state_reason paused", self.find_lost())

    def test_removed_error_code(self):
        field = self.schemas["Problem"]["properties"]["code"]
        field["description"] = remove(r"^\| `self-approval`.*", field["description"])
        self.assertEqual(self.find_lost(), ["error self-approval 403"])

    def test_removed_command(self):
        del self.build.help_pages["slotkeeper plan reject"]
        self.assertIn("command slotkeeper plan reject", self.find_lost())

    def test_removed_flag_that_the_text_still_mentions(self):
        self.remove_from_help("slotkeeper plan create", r"^      --move-slots .*\n")
        self.assertIn("--move-slots", self.build.help_pages["slotkeeper plan create"])
        self.assertEqual(self.find_lost(), ["flag slotkeeper plan create --move-slots"])

    def test_removed_short_flag(self):
        self.build.help_pages["slotkeeper"] = self.build.help_pages["slotkeeper"].replace("-y, --yes", "    --yes")
        self.assertEqual(self.find_lost(), ["flag slotkeeper -y"])

    def test_removed_flag_values(self):
        self.remove_from_help("slotkeeper", r"^ +- jsonl:.*\n")
        self.remove_from_help("slotkeeper plan create", r"(?<=slots, keys, )memory, ")
        expected = ["flag-value slotkeeper --output jsonl", "flag-value slotkeeper plan create --rebalance memory"]
        self.assertEqual(self.find_lost(), expected)

    def test_removed_variable(self):
        self.remove_from_help("slotkeeper serve", r"\[env: SLOTKEEPER_LISTEN\]")
        self.assertEqual(self.find_lost(), ["variable slotkeeper serve SLOTKEEPER_LISTEN"])

    def test_removed_metric(self):
        self.build.scrape = remove(r"^.*slotkeeper_raft_term.*\n", self.build.scrape)
        self.assertEqual(self.find_lost(), ["metric slotkeeper_raft_term gauge"])

    def test_removed_metric_label(self):
        self.build.metric_labels = remove(r"(?<=^slotkeeper_raft_role gauge) role", self.build.metric_labels)
        self.assertEqual(self.find_lost(), ["metric-label slotkeeper_raft_role role"])

    def test_removed_exit_code(self):
        self.build.exit_codes = remove(r"^\w+ 7\n", self.build.exit_codes)
        self.assertEqual(self.find_lost(), ["exit-code 7"])

    def test_removed_finding(self):
        self.build.findings = remove(r"^\| `big-key`.*\n", self.build.findings)
        self.assertEqual(self.find_lost(), ["finding big-key"])

    def test_retired_flag_passes_only_with_a_changelog_entry(self):
        self.remove_from_help("slotkeeper plan create", r"^      --keep\n")
        retired = ["flag slotkeeper plan create --keep"]
        self.assertEqual(self.find_lost(retired, "Nothing has changed."), retired)
        self.assertEqual(self.find_lost(retired, "`plan create --keep` is gone."), [])

    def test_api_name_cannot_be_retired(self):
        del self.paths["/v1/whoami"]
        self.assertIn("operation GET /v1/whoami", self.find_lost(["operation GET /v1/whoami"], "`GET /v1/whoami`"))
