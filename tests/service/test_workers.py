"""Tests examples/workers in the situations that a seed does not reach."""

import re
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from deployment import BINARY, CLUSTER, ROOT, TIMEOUT, Deployment, RefusedError, eventually, free_port, send
from workers import NAMES, Workers, build_list_request
from workers_history import OverlapError, WrongCountError

OUTAGE_SECONDS = 15


class WorkersTest(unittest.TestCase):
    def start(self, count, **options):
        service = self.enterContext(Workers(self.enterContext(tempfile.TemporaryDirectory())))
        service.start(count, controllers=1, **options)
        return service

    def test_former_owner_overwrites_a_save_without_fencing(self):
        service = self.start(2, is_fenced=False)
        service.outlive_ownership(next(iter(service.workers)))
        self.assertRaisesRegex(WrongCountError, "has replaced", service.check)

    def test_save_of_a_former_owner_is_dropped(self):
        service = self.start(2)
        former, process = next(iter(service.workers.items()))
        service.outlive_ownership(former)
        self.assertEqual([reply.value for reply in service.check()], [1, 2])
        self.assertEqual(process.log.read_text().count("dropped the state of 1 slots"), 1)
        # Without its fault as an excuse, the same run must fail each check.
        service.faults.clear()
        history = service.read_history()
        self.assertRaises(OverlapError, history.check_exclusion)
        self.assertRaises(WrongCountError, history.check_replies)
        self.assertRaisesRegex(WrongCountError, "is lost", history.check_losses)

    def test_kill_loses_only_what_its_victim_has_not_saved(self):
        service = self.start(1)
        for name in NAMES:
            service.increment(name)
        victim = service.start_worker()
        service.settle()
        for name in NAMES:
            service.increment(name)
        names = [name for name in NAMES if str(service.cache.route(name)) == victim]
        service.kill_worker(victim)
        for name in NAMES:
            service.increment_with_retries(name)
        self.assertEqual([(reply.name, reply.value) for reply in service.check()], [(name, 2) for name in names])

    def test_check_notices_a_victim_that_starts_below_the_saved_value(self):
        service = self.start(1)
        service.increment(NAMES[0])
        service.check()
        (victim,) = service.workers
        service.kill_worker(victim)
        service.database.query("DELETE FROM slots")
        service.restart_killed_worker(victim)
        service.increment_with_retries(NAMES[0])
        self.assertRaisesRegex(WrongCountError, "below the saved value 1", service.read_history().check_losses)

    def test_retry_at_any_worker_counts_once_also_after_a_hand_over(self):
        service = self.start(2)
        # PostgreSQL's text cannot hold this name, and a failed save would lose the other counters too.
        name = "%00" + "long" * 1000
        for address in service.workers:
            self.assertEqual(send(address, "PUT", f"/counters/{name}/first"), (200, b"1\n"))
        former, service.workers = service.workers, {}
        successor = service.start_worker()
        service.settle()
        for address in [successor, *former]:
            self.assertEqual(send(address, "PUT", f"/counters/{name}/second"), (200, b"2\n"))
            self.assertEqual(send(address, "PUT", f"/counters/{name}/first"), (200, b"1\n"))

    def test_hand_over_during_an_outage_of_the_database_loses_nothing(self):
        service = self.start(2)
        with service.under_load():
            service.start_worker()
            time.sleep(1)
            service.database.kill()
            service.call("POST", f"{CLUSTER}/plans", build_list_request(service.workers))
            time.sleep(2)
            service.database.start()
            service.settle()
        service.check_planned()

    def test_rolling_restart_hands_over_the_slots_and_fails_no_request(self):
        service = self.start(3)
        with service.under_load():
            for address, process in service.workers.items():
                service.stop_worker(address)
                self.assertEqual(service.count_slots()[address], 0)
                process.start()
                service.wait_until_healthy(address)
            eventually(lambda: sorted(service.count_slots().values()) == [5461, 5461, 5462], "equal shares")
        service.check_planned()
        self.assertEqual(service.check(), [])

    def test_stopping_worker_serves_slots_that_it_had_not_heard_of(self):
        service = self.start(1)
        service.increment(NAMES[0])
        address = service.start_worker()
        with service.links[address].cut():
            service.request(add=[address], drain=list(service.workers)[:1], keep=True)
            eventually(lambda: not service.read_topology().get("releasing"), "the release")
            service.terminate_worker(address)
            time.sleep(0.2)
        # The worker has no successor, so it must not exit yet.
        time.sleep(1)
        self.assertEqual(send(address, "PUT", f"/counters/{NAMES[0]}/second"), (200, b"2\n"))

    def test_crashes_one_after_another_never_suspend_failover(self):
        service = self.start(6)
        *victims, survivor = service.workers
        for address in victims:
            service.workers[address].kill()
            eventually(lambda dead=address: service.count_slots()[dead] == 0, f"the failover of {address}")
        self.assertEqual(service.count_slots()[survivor], 16384)

    def test_list_from_dns_replaces_workers_that_died_together(self):
        service = self.start(3)
        *victims, survivor = service.workers
        for address in victims:
            service.workers[address].kill()
        eventually(lambda: service.call("GET", CLUSTER)["health"]["failover_suspended"])
        url = f"http://{service.endpoints[0]}{CLUSTER}"
        command = [ROOT / "examples/workers/sync-from-dns", "localhost", survivor.split(":")[1], url]
        env = {**service.env, "OPERATOR_TOKEN": service.create_token("platform", "operator")}
        subprocess.run(command, env=env, check=True, stdout=subprocess.DEVNULL)
        eventually(lambda: dict(service.count_slots()) == {survivor: 16384})

    def test_listed_worker_returns_after_it_was_marked_as_lost(self):
        service = self.start(2)
        address = next(iter(service.workers))
        service.call("POST", f"{CLUSTER}/nodes/{address}/drain", {"lost": True, "keep": True, "start": True})
        eventually(lambda: service.count_slots()[address] == 0)
        service.settle()
        self.assertEqual(service.count_slots()[address], 8192)

    def add_partly(self, service):
        """Returns a new worker that has got only some of its slots."""
        address = service.start_worker()
        service.request(add=[address], rebalance={"by": "slots", "max_moves": 16})
        self.assertEqual(service.count_slots()[address], 16)
        return address

    def test_partly_filled_worker_gets_its_share_and_can_take_over(self):
        service = self.start(1)
        second = self.add_partly(service)
        service.workers.pop(next(iter(service.workers))).kill()
        eventually(lambda: service.count_slots()[second] == 16384)
        self.add_partly(service)
        service.settle()
        self.assertEqual(list(service.count_slots().values()), [8192, 8192])

    def test_one_of_three_zones_fails_over_without_a_list(self):
        service = self.start(5)
        zone = list(service.workers)[::3]
        for address in zone:
            self.enterContext(service.workers[address].stopped())
        eventually(lambda: sorted(service.count_slots().values()) == [0, 0, 5461, 5461, 5462], "the failover")

    def test_job_runs_once_although_two_workers_own_its_slot(self):
        service = self.start(2)
        former = next(iter(service.workers))
        name = service.find_name(former)
        with service.former_owner(former, name):
            self.assertEqual(send(former, "PUT", f"/jobs/{name}"), (200, b"ran\n"))
            owner = str(service.cache.route(name))
            eventually(lambda: send(owner, "PUT", f"/jobs/{name}") == (200, b"already taken\n"))
        self.assertEqual(sum(worker.log.read_text().count("running job") for worker in service.workers.values()), 1)

    def test_outage_of_the_controller_moves_no_slots(self):
        service = self.start(6, health={})
        before = service.read_topology()
        service.processes[1].kill()
        # The workers' polls now back off for up to 10 s, and their topologies are no longer current.
        time.sleep(OUTAGE_SECONDS)
        self.assertEqual({send(address, "GET", "/")[0] for address in service.workers}, {503})
        self.assertEqual({send(address, "GET", "/ready")[0] for address in service.workers}, {200})
        service.processes[1].start()
        for _ in range(OUTAGE_SECONDS):
            service.try_post(f"{CLUSTER}/plans", build_list_request(service.workers))
            time.sleep(1)
        self.assertEqual(service.read_topology(), before)

    def test_worker_under_another_name_is_refused(self):
        service = self.start(1)
        address = service.start_worker().replace("127.0.0.1", "localhost")
        with self.assertRaises(RefusedError) as refusal:
            service.request(add=[address])
        self.assertEqual(refusal.exception.code, "node-unreachable")

    def test_only_a_worker_that_chooses_so_lets_go_without_a_controller(self):
        service = self.start(1)
        keeping = next(iter(service.workers))
        releasing = service.start_worker("--release-after=9s")
        service.settle()
        path = f"/counters/{service.find_name(releasing)}/1"
        eventually(lambda: send(releasing, "PUT", path) == (200, b"1\n"))
        with service.processes[1].stopped():
            eventually(lambda: send(releasing, "PUT", path)[0] == 503)
            eventually(lambda: "released slots" in service.workers[releasing].log.read_text())
            eventually(lambda: send(keeping, "GET", "/")[0] == 503)
            service.increment(service.find_name(keeping))
        service.settle()
        eventually(lambda: send(releasing, "PUT", f"{path}-again") == (200, b"2\n"))

    def test_guide(self):
        script = "".join(re.findall(r"```sh\n(.*?)```", (ROOT / "docs/how-to/workers.md").read_text(), re.DOTALL))
        ports = {port: str(free_port()) for port in ("5440", "9001", "9002")}
        script = re.sub("|".join(ports), lambda match: ports[match[0]], script)
        address = f"127.0.0.1:{free_port()}"
        script = script.replace("slotkeeper dev", f"slotkeeper dev --listen {address}")
        script = script.replace("$CHECKOUT/target/debug", str(Path(BINARY).absolute().parent))
        with tempfile.TemporaryDirectory() as directory, Deployment(directory) as guide:
            guide.env |= {"CHECKOUT": str(ROOT), "SLOTKEEPER_ENDPOINT": f"http://{address}"}
            script = f"trap 'kill $(jobs -p); wait' EXIT\n{script}"
            shell = guide.spawn("guide", "timeout", 2 * TIMEOUT, "bash", "-ec", script)
            self.assertEqual(shell.child.wait(), 0, shell.log.read_text())
            self.assertEqual(re.findall(r"^\d+$", shell.log.read_text(), re.MULTILINE), ["1", "1", "2"])
