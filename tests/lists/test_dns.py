"""Tests sync-from-dns, with a stand-in for `getent` that answers as several DNS caches do."""

from controller import CLUSTER_URL, EXAMPLE, ControllerTest, ipv4

THREE = [ipv4(number) for number in (1, 2, 3)]
FOUR = [*THREE, ipv4(4)]
FIVE = [*FOUR, ipv4(5)]


class DnsTest(ControllerTest):
    def setUp(self):
        super().setUp()
        self.workers = self.start_workers(FIVE)
        token = self.cli("token create platform --role operator")["secret"]
        self.env |= {"OPERATOR_TOKEN": token, "CURL_CA_BUNDLE": "ca.pem", "TMPDIR": str(self.directory)}
        self.command = [EXAMPLE / "sync-from-dns", "workers", "9000", CLUSTER_URL]
        self.sync(FOUR, 0)
        self.assert_workers(FOUR)

    def sync(self, hosts, seconds):
        """Returns the number of slots that this answer has moved."""
        before = self.read_owners()
        self.set_time(seconds)
        lines = [f"echo {host} {kind}" for host in hosts for kind in ("STREAM workers", "DGRAM", "RAW")]
        self.replace_command("getent", "\n".join(lines))
        self.execute(*self.command)
        after = self.read_owners()
        return sum(before[slot] != after[slot] for slot in before)

    def stop_worker(self, host):
        self.workers[host].is_healthy = False
        self.wait_for_health(host, "unhealthy")

    def test_new_worker_takes_its_share_once(self):
        moves = [self.sync(hosts, 20 * step) for step, hosts in enumerate([FIVE, FOUR, FOUR, FIVE, FOUR, FOUR, FIVE])]
        self.assertEqual(moves, [16384 // 5, 0, 0, 0, 0, 0, 0])

    def test_removed_worker_that_passes_probes_leaves_once(self):
        answers = [(THREE, 0), (FOUR, 20), (THREE, 30), (FOUR, 50), (THREE, 51), (THREE, 110), (THREE, 111)]
        self.assertEqual([self.sync(*answer) for answer in answers], [0, 0, 0, 0, 0, 0, 16384 // 4])
        self.assert_workers(THREE)

    def test_stopped_worker_leaves_at_once_and_stays_out(self):
        self.stop_worker(ipv4(4))
        for hosts, seconds in [(THREE, 0), (FOUR, 1), (THREE, 30), (FOUR, 59)]:
            self.sync(hosts, seconds)
            self.assert_workers(THREE)
        self.workers[ipv4(4)].is_healthy = True
        self.sync(FOUR, 60)
        self.assert_workers(FOUR)

    def test_removed_worker_returns_at_once_if_no_other_is_left(self):
        self.stop_worker(ipv4(4))
        self.sync(THREE, 0)
        self.workers[ipv4(4)].is_healthy = True
        for host in THREE:
            self.workers[host].is_healthy = False
        for host in THREE:
            self.wait_for_health(host, "unhealthy")
        self.sync([ipv4(4)], 1)
        self.assert_workers([ipv4(4)])

    def test_failed_or_empty_lookup_drains_nobody(self):
        for script, error in [("exit 2", "cannot resolve workers"), ("exit 0", "no worker is ready")]:
            self.replace_command("getent", script)
            for seconds in (0, 100):
                self.set_time(seconds)
                result = self.attempt(*self.command)
                self.assertEqual(result.returncode, 1)
                self.assertIn(error, result.stderr)
        self.assert_workers(FOUR)

    def test_refusal_of_the_controller_is_shown(self):
        result = self.attempt(*self.command, env=self.env | {"OPERATOR_TOKEN": "wrong"})
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, 'cannot read the nodes of .*"status":401')
