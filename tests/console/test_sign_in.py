"""Tests sessions, and sign-in with a real OpenID Connect provider. Run with `make test-console`."""

import json
import os
import re
import subprocess
import unittest
from pathlib import Path
from urllib.parse import parse_qs, urlencode, urlsplit

from browser import Browser
from servers import BINARY, ROOT, Servers, eventually, free_port, send

PEOPLE = {
    "u1": {"name": "alice", "email": "alice@example.org", "email_verified": True, "groups": ["staff", "platform"]},
    "u2": {"preferred_username": "bob", "groups": ["shop"]},
    "u3": {"preferred_username": "guest", "groups": ["contractors"]},
    "u4": {"preferred_username": "ungrouped"},
}
GROUPS = """
[[oidc.groups]]
name = "platform"
role = "engineer"
[[oidc.groups]]
name = "shop"
role = "engineer"
clusters = ["shop"]
[[oidc.groups]]
name = "staff"
role = "viewer"
"""


def setUpModule():
    global browser
    browser = unittest.enterModuleContext(Browser())


class SignIn(unittest.TestCase):
    def setUp(self):
        self.servers = self.enterContext(Servers())
        self.api = self.servers.api

    def tearDown(self):
        browser.get("about:blank")
        self.assertEqual(browser.errors(), [])

    def start(self, size, settings="", mapping=GROUPS, **provider):
        """Starts a provider and a group. The console and the provider are different sites."""
        self.provider_port, self.cli_port = free_port(), free_port()
        self.configure_provider(**provider)
        secret = self.servers.directory / "client.secret"
        secret.touch(0o600)
        secret.write_text("the secret/+\n")
        issuer = f"http://localhost:{self.provider_port}"
        table = f'[oidc]\nissuer = "{issuer}"\nclient_id = "slotkeeper"\nclient_secret_file = "client.secret"\n'
        self.servers.start_group(size, settings + table + mapping, has_public_url=True)
        self.start_provider()

    def start_provider(self):
        redirects = [f"{url}/ui/sign-in/callback" for url in self.servers.urls.values()]
        script, tools = Path(__file__).with_name("provider.mjs"), ROOT / "target/tools/browser"
        command = ["node", script, tools, self.provider_port, *redirects, f"http://localhost:{self.cli_port}/callback"]
        self.provider = f"provider-{len(self.servers.processes)}"
        self.servers.spawn(self.provider, *command)
        self.servers.wait_for_output(self.provider, "listening")

    def configure_provider(self, **settings):
        (self.servers.directory / "provider.json").write_text(json.dumps({"people": PEOPLE, **settings}))

    def open(self, url):
        browser.get("about:blank")
        browser.execute_cdp_cmd("Network.clearBrowserCookies", {})
        browser.get(url)

    def begin(self, page=""):
        self.open(f"{self.servers.url}/ui{page}")
        browser.submit("#sign-in-provider")

    def sign_in(self, subject, name, page=""):
        """Returns the secret of the session."""
        self.begin(page)
        browser.submit("#continue", login=subject)
        browser.expect(".user", name, 30)
        self.assertEqual(urlsplit(browser.current_url).path, f"/ui{page}")
        return browser.get_cookie("slotkeeper_session")["value"]

    def status(self, token):
        return send(f"{self.servers.url}/v1/whoami", headers={"Authorization": f"Bearer {token}"}).status

    def request_page(self, secret, page="", url=None, form=None):
        """Returns the status of a console page for the cookie `secret`. Without a session, it is 303."""
        url = url or self.servers.url
        headers = {"Cookie": f"slotkeeper_session={secret}", "Origin": url}
        return send(f"{url}/ui{page}", "POST" if form else "GET", form and urlencode(form), headers).status

    def assert_ended(self, secret):
        for url in self.servers.urls.values():
            eventually(lambda: self.request_page(secret, url=url) == 303, f"the end of the session on {url}")

    def read_logs(self):
        return "".join(self.servers.processes[member].log.read_text() for member in self.servers.urls)

    def test_two_people_propose_and_approve_across_a_leader_change(self):
        self.start(3)
        servers = self.servers
        self.api(servers.plan("shop") + "/withdrawal", {})
        self.api("/clusters/shop", {"policy": {"author_may_approve": False}}, "PATCH")
        alice = self.sign_in("u1", "alice", "/clusters/shop/new-plan")
        browser.submit("#preview", add="10.0.9.1:6379", reason="Holiday traffic")
        browser.submit("#propose")
        plan = urlsplit(browser.current_url).path.removeprefix("/ui")
        approval = {"op": "approve", "digest": self.api(plan)["digest"]}

        leader = eventually(lambda: self.api("/status")["leader"], "a leader")
        servers.kill(leader)
        del servers.urls[leader]
        servers.url = min(servers.urls.values())
        # Alice takes Bob's name and signs in again, while the group elects a leader.
        self.configure_provider(people={**PEOPLE, "u1": {**PEOPLE["u1"], "name": "bob"}})
        renamed = self.sign_in("u1", "bob <alice@example.org>", plan)
        self.assertIn("You are an author", browser.text("#disabled"))
        for secret in alice, renamed:
            self.assertEqual(self.request_page(secret, plan, form=approval), 403)

        bob = self.sign_in("u2", "bob", plan)
        browser.submit("#approve")
        browser.expect("#state", "Approved")
        self.assertEqual([approval["by"]["subject"] for approval in self.api(plan)["approvals"]], ["u2"])
        browser.expect("#history", "alice <alice@example.org> proposed")
        browser.expect("#history", "bob <subject u2> approved")
        self.assertEqual([self.request_page(bob, "/clusters/default"), self.request_page(alice, "/admin")], [403, 403])
        summaries = [record["summary"] for record in self.api("/audit")["items"] if record["action"] == "session.create"]
        self.assertEqual(len(summaries), 3)
        self.assertRegex(summaries[2], r"^bob <subject u2> signed in from 127\.0\.0\.1 with role engineer on shop$")
        self.assertRegex(self.read_logs(), r"request refused client=127\.0\.0\.1:\d+ name=alice <alice@example.org> route=\S+/approvals")

        browser.submit("form[action$=sign-out] button")
        self.assert_ended(bob)
        self.api(f"/tokens/{alice.split('_')[1]}", method="DELETE")
        self.assert_ended(alice)

        # Without a leader, a token still opens the console, and still stays out of the cookie.
        servers.kill(next(member for member, url in servers.urls.items() if url != servers.url))
        browser.sign_in(f"{servers.url}/ui", servers.admin)
        browser.expect("#no-leader", "may be outdated")
        cookie = browser.get_cookie("slotkeeper_session")["value"]
        self.assertNotIn(servers.admin.split("_")[2], cookie)
        browser.submit("form[action$=sign-out] button")
        response = send(f"{servers.url}/ui", headers={"Cookie": f"slotkeeper_session={cookie}"})
        self.assertIn("/ui/sign-in", response.headers["Location"])

    def test_invalid_response_and_unmapped_person_get_nothing(self):
        self.start(1, has_groups_in_token=True)
        for subject, forge, expected in [
            ("u1", {"claims": {"iss": "https://evil.example"}}, "wrong issuer"),
            ("u1", {"claims": {"aud": "another-client"}}, "wrong audience"),
            ("u1", {"claims": {"aud": ["slotkeeper", "another-client"], "azp": "another-client"}}, "wrong audience"),
            ("u1", {"claims": {"nonce": "replayed"}}, "wrong nonce"),
            ("u1", {"claims": {"exp": 1_700_000_000}}, "has expired"),
            ("u1", {"other_key": True}, "invalid signature"),
            ("u1", {"unsigned": True}, "invalid signature"),
            ("u3", None, 'none of the groups ["contractors"] is mapped'),
            ("u4", None, 'sent no claim "groups"'),
            ("u4", {"claims": {"_claim_names": {"groups": "src1"}}}, "group overage"),
        ]:
            self.configure_provider(forge=forge)
            self.begin()
            browser.submit("#continue", login=subject)
            browser.expect("#error", expected, 10)
        self.assertEqual(browser.accessibility_findings(), [])
        self.assertIn("sign-in refused name=guest <subject u3> source=127.0.0.1", self.read_logs())

        # Two sign-ins of one browser do not share a state, and a browser that began none accepts no response.
        callback = browser.current_url
        self.begin()
        browser.get(callback)
        browser.expect("#error", "wrong state", 10)
        self.open(callback)
        browser.expect("#error", "did not begin in this browser", 10)
        self.assertEqual([token["principal"]["name"] for token in self.api("/tokens")["items"]], ["admin"])

        # The forgery alone is accepted, so each fault above was refused for its own reason.
        self.configure_provider(forge={"claims": {"aud": ["slotkeeper", "account"], "azp": "slotkeeper"}})
        self.sign_in("u1", "alice")

    def test_nested_claim_and_verified_address_grant_roles_that_add_up(self):
        mapping = """groups_claim = "realm_access.roles"
            groups = [{name = "shop", role = "engineer", clusters = ["shop"]}]
            emails = [{name = "lead@example.org", role = "admin"}]
            domains = [{name = "example.org", role = "viewer"}]
        """
        people = {
            "u1": {"name": "José", "email": "jose@example.org", "email_verified": True, "realm_access": {"roles": ["shop"]}},
            "u2": {"name": "admin", "email": "lead@example.org", "email_verified": True},
            "u3": {"name": "admin", "email": "lead@example.org", "email_verified": False},
        }
        self.start(1, mapping=mapping, people=people)
        plan = self.servers.plan("shop")
        self.begin()
        browser.submit("#continue", login="u3")
        browser.expect("#error", "no verified email address", 10)

        lead = self.sign_in("u2", "admin <lead@example.org>")
        self.assertEqual(self.request_page(lead, "/admin", form={"name": "bot", "role": "approver"}), 403)
        self.log_in("u2")
        token = json.loads(self.run_command("token", "create", "bot", "--role", "approver", "-o", "json").stdout)["secret"]
        self.api(f"{plan}/approvals", {"digest": self.api(plan)["digest"]}, token=token)

        jose = self.sign_in("u1", "José <jose@example.org>", plan)
        browser.expect("#history", "bot (token created by admin <lead@example.org>) approved")
        self.assertEqual(browser.accessibility_findings(), [])
        grants = [{"role": "engineer", "clusters": ["shop"]}, {"role": "viewer", "clusters": None}]
        (session,) = (token for token in self.api("/tokens")["items"] if token["id"] == jose.split("_")[1])
        self.assertEqual(session["grants"], grants)
        for cluster, disabled in ("shop", 0), ("default", 1):
            browser.get(f"{self.servers.url}/ui/clusters/{cluster}/new-plan")
            self.assertEqual(browser.count("#propose[disabled]"), disabled, cluster)

    def test_sessions_and_tokens_outlast_the_provider_and_its_key(self):
        self.start(1)
        alice = self.sign_in("u1", "alice")
        self.servers.kill(self.provider)
        self.assertEqual([self.request_page(alice), self.status(alice)], [200, 401])
        browser.sign_in(f"{self.servers.url}/ui", self.servers.admin)
        browser.expect(".user", "admin")
        begun = self.api("/oidc/begin", {})
        query = f"code=1&state={parse_qs(urlsplit(begun['url']).query)['state'][0]}"
        body = json.dumps({"attempt": begun["attempt"], "query": query})
        response = send(f"{self.servers.url}/v1/oidc/finish", "POST", body, {"Content-Type": "application/json"})
        self.assertEqual(response.status, 409)
        self.assertIn(b"cannot use the identity provider", response.data)
        self.start_provider()
        self.sign_in("u2", "bob")

    def test_session_of_a_token_expires_and_is_not_the_token(self):
        self.servers.start_group(1, 'session_lifetime = "8s"')
        browser.sign_in(f"{self.servers.url}/ui", self.servers.admin)
        self.assertEqual(browser.count("#sign-in-provider"), 0)
        secret = browser.get_cookie("slotkeeper_session")["value"]
        self.assertNotEqual(secret.split("_")[2], self.servers.admin.split("_")[2])
        browser.expect("h1", "Sign in")
        self.assertEqual([self.request_page(secret), self.status(self.servers.admin)], [303, 200])

    def build_environment(self):
        return {"PATH": os.environ["PATH"], "HOME": self.servers.directory, "SLOTKEEPER_ENDPOINT": self.servers.url}

    def run_command(self, *arguments):
        environment = self.build_environment()
        return subprocess.run([BINARY, *arguments], env=environment, capture_output=True, text=True, timeout=60)

    def log_in(self, subject):
        """Returns the output of `slotkeeper login`."""
        command = [BINARY, "login", "--port", str(self.cli_port)]
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        login = self.enterContext(subprocess.Popen(command, env=self.build_environment(), text=True, **pipes))
        self.addCleanup(login.kill)
        self.open(next(line for line in login.stderr if re.match(r" +http", line)).strip())
        self.assertEqual(send(f"http://127.0.0.1:{self.cli_port}/callback?state=old&code=1").status, 200)
        browser.submit("#continue", login=subject)
        return login.stdout.read()

    def test_logout_names_the_token_that_remains(self):
        self.start(1)
        run = self.run_command
        token_file = self.servers.directory / "remaining.token"
        token_file.touch(0o600)
        token_file.write_text(self.servers.admin)
        self.log_in("u2")
        (self.servers.directory / ".config/slotkeeper/client.toml").write_text(f'token_file = "{token_file}"')
        self.assertEqual(json.loads(run("whoami", "-o", "json").stdout)["principal"]["subject"], "u2")

        # The second logout finds no session.
        for expected_code in 0, 5:
            logout = run("logout", "--quiet")
            self.assertEqual(logout.returncode, expected_code)
            self.assertIn(f"admin (admin) with the token in {token_file}", logout.stderr)
            self.assertNotIn(self.servers.admin, logout.stderr)
        self.assertEqual(json.loads(run("whoami", "-o", "json").stdout)["principal"]["kind"], "program")

        # A session that the group could not end stays stored, so that the next logout can end it.
        self.log_in("u2")
        self.servers.kill(next(iter(self.servers.urls)))
        self.assertEqual(run("logout", "--timeout", "1s").returncode, 6)
        self.assertEqual(len(list((self.servers.directory / ".config/slotkeeper/sessions").iterdir())), 1)

    def test_command_line_signs_in_and_out(self):
        self.start(1)
        run = self.run_command
        self.log_in("u1")
        self.assertIn("Signed in as bob <subject u2> (engineer on shop) until", self.log_in("u2"))
        self.assertEqual(run("whoami").stdout.strip(), "bob <subject u2> (engineer on shop)")

        (stored,) = (self.servers.directory / ".config/slotkeeper/sessions").iterdir()
        secret = stored.read_text()
        self.assertEqual(stored.stat().st_mode & 0o777, 0o600)
        other_url = self.servers.url.replace("127.0.0.1", "localhost")
        self.assertIn("missing token", run("whoami", "--endpoint", other_url).stderr)
        self.assertEqual(run("logout").stderr, "Signed out.\n")
        self.assertEqual(self.status(secret), 401)
        self.assertFalse(any(token["is_session"] for token in self.api("/tokens")["items"]), "login ends the old session")
        self.assertIn("slotkeeper login", run("whoami").stderr)
