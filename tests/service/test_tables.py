"""Tests examples/tables in the situations that a seed reaches rarely or never."""

import json
import os
import re
import shutil
import sys
import tempfile
import unittest
from pathlib import Path

import psycopg
from deployment import BINARY, CLUSTER, ROOT, TIMEOUT, Deployment, eventually, free_port, send
from postgres import Postgres
from tables import Tables, WrongValueError, find_slot


class TablesTest(unittest.TestCase):
    def start(self, servers=2, shards=2, **options):
        """Starts a cluster in which the first server has the slot of `self.key`, and returns the servers."""
        self.tables = self.enterContext(Tables(self.enterContext(tempfile.TemporaryDirectory())))
        self.tables.start(servers, shards, **options)
        self.client = self.tables.create_client()
        [(self.key,)] = self.tables.servers[0].query("SELECT min(key) FROM counters")
        self.slot = find_slot(self.key)
        return self.tables.servers

    def request_move(self, address, **request):
        return self.tables.request(move_slots={"ranges": [[self.slot, self.slot]], "to": address}, **request)

    def trap_move(self, step, target):
        self.tables.set_trap(step)
        return self.request_move(target.address), self.tables.wait_for_trap()

    def write(self):
        self.wait_for_topology()
        self.assertTrue(self.tables.increment(self.client, self.key, TIMEOUT))

    def wait_for_topology(self):
        topology = self.tables.read_topology()
        eventually(lambda: self.tables.cache.topology.version >= (topology["generation"], topology["epoch"]))

    def abort(self, plan):
        self.tables.call("POST", f"{plan}/rollout/abort", {})
        self.tables.wait_until_idle()

    def abort_when_waiting(self, plan):
        def poll():
            cause = self.tables.call("GET", f"{plan}/rollout").get("cause")
            return cause and cause["code"] == "action-waiting"

        eventually(poll, "the mover's refusal")
        self.abort(plan)

    def wake_replaced_mover(self, is_fenced):
        _, target = self.start(is_fenced=is_fenced)
        plan, mover = self.trap_move("delete_page", target)
        self.tables.finish(plan)
        self.write()
        self.tables.wake(mover)

    def test_replaced_mover_changes_nothing(self):
        self.wake_replaced_mover(is_fenced=True)
        self.tables.check()

    def test_replaced_mover_loses_a_write_without_fencing(self):
        self.wake_replaced_mover(is_fenced=False)
        self.assertRaises(WrongValueError, self.tables.check)

    def test_abort_around_the_hand_over_returns_the_slot(self):
        _, target = self.start()
        for step in ("hand_over", "accept"):
            plan, mover = self.trap_move(step, target)
            self.abort(plan)
            self.write()
            self.tables.wake(mover)
            self.tables.check()

    def test_move_waits_for_open_transactions_and_refuses_old_snapshots(self):
        source, target = self.start()
        with source.connect() as writer, source.connect() as reader:
            reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            with writer.transaction():
                writer.execute("SELECT enter_slot(%s)", [self.slot])
                plan = self.request_move(target.address)
                eventually(lambda: source.query("SELECT 1 FROM pg_locks WHERE NOT granted"), "the mover to wait")
                writer.execute("UPDATE counters SET value = value + 1 WHERE key = %s", [self.key])
            self.tables.values[self.key] += 1
            self.tables.finish(plan)
            self.assertRaises(psycopg.errors.SerializationFailure, reader.execute, "SELECT enter_slot(%s)", [self.slot])
        self.tables.check()

    def test_target_with_data_of_its_own_is_refused(self):
        source, stranger = self.start(shards=1)
        stranger.query("INSERT INTO counters VALUES (%s, 'foreign', 7)", [self.slot])
        [second_name] = self.tables.create_link([source.address]).addresses
        for address in (stranger.address, second_name):
            self.abort_when_waiting(self.request_move(address, add=[address]))
            self.write()
        self.assertEqual(stranger.query("DELETE FROM counters RETURNING value"), [(7,)])
        self.tables.check()

    def test_restore_keeps_newer_rows_with_the_same_or_another_plan(self):
        _, second, third = self.start(servers=3, shards=3)
        plan, mover = self.trap_move("hand_over", second)
        self.tables.call("POST", f"{plan}/rollout/pause", {})
        self.tables.back_up()
        self.tables.call("POST", f"{plan}/rollout/resume", {})
        self.tables.wake(mover)
        self.tables.finish(plan)
        self.write()

        self.tables.restore()
        self.tables.call("POST", f"{plan}/rollout/resume", {})
        self.tables.finish(plan)
        self.write()

        self.tables.restore()
        self.abort(plan)
        self.tables.finish(self.request_move(third.address))
        self.write()
        self.tables.check()

    def test_restore_with_a_deleted_server_finds_the_rows(self):
        _, old, new = self.start(servers=3)
        self.tables.finish(self.request_move(old.address))
        self.tables.back_up()
        replacement = {"add": [new.address], "drain": [old.address]}
        self.tables.finish(self.tables.request(**replacement))
        self.write()
        old.kill()
        self.tables.restore()
        plan = self.tables.request(**replacement, lost=True)
        approval = {"digest": self.tables.call("GET", plan)["digest"], "acks": ["data-loss"]}
        self.tables.call("POST", f"{plan}/approvals", approval)
        self.tables.finish(plan)
        self.write()
        self.tables.check()

    def test_restore_finds_rows_that_passed_through_a_deleted_server(self):
        _, last, deleted = self.start(servers=3)
        self.tables.back_up()
        self.tables.finish(self.request_move(deleted.address, add=[deleted.address]))
        self.tables.finish(self.request_move(last.address))
        self.write()
        deleted.kill()
        self.tables.restore()
        self.write()
        self.tables.check()

    def test_second_current_copy_is_reported_and_kept(self):
        _, other = self.start()
        other.query("INSERT INTO counters VALUES (%s, 'newer', 7)", [self.slot])
        other.query("UPDATE slots SET state = 'serving' WHERE slot = %s", [self.slot])
        log = self.tables.processes["mover-1"].log
        eventually(lambda: f"slot {self.slot}" in log.read_text(), "the mover's report")
        self.assertEqual(other.query("SELECT value FROM counters WHERE key = 'newer'"), [(7,)])

    def test_promoted_standby_continues_a_move(self):
        primary, target = self.start()
        primary.kill()
        directory = shutil.copytree(primary.directory, self.tables.directory / "standby")
        shutil.chown(directory, primary.directory.stat().st_uid)
        (directory / "standby.signal").touch()
        (directory / "postgresql.auto.conf").write_text(f"primary_conninfo = '{primary.url}'")
        (primary.directory / "postgresql.auto.conf").write_text("synchronous_standby_names = '*'")
        primary.start()
        standby = Postgres(self.tables, "standby")
        self.tables.servers.append(standby)
        self.tables.finish(self.tables.request(add=[{"address": standby.address, "replica_of": primary.address}]))
        self.write()

        plan, mover = self.trap_move("hand_over", target)
        primary.kill()
        standby.query("SELECT pg_promote()")
        report = json.dumps({"from": primary.address, "to": standby.address})
        headers = {"Authorization": f"Bearer {self.tables.mover_token}", "Content-Type": "application/json"}
        path = f"{CLUSTER}/shards/{primary.address}/primary"
        self.assertEqual(send(self.tables.endpoints[0], "POST", path, report, headers)[0], 200)
        self.tables.wake(mover)
        self.tables.finish(plan)
        self.tables.cli("apply", "--drain", primary.address, "--yes")
        self.write()
        self.tables.check()

    def test_guide(self):
        trial = (ROOT / "docs/how-to/sharded-tables.md").read_text().split("\n## ")[1]
        # The first block installs what this test runs on.
        _, *blocks = re.findall(r"```sh\n(.*?)```", trial, re.DOTALL)
        ports = {port: str(free_port()) for port in ("5441", "5442")}
        script = re.sub(r"\b544\d\b", lambda match: ports[match[0]], "".join(blocks))
        with tempfile.TemporaryDirectory() as directory, Deployment(directory) as guide:
            (guide.directory / "slotkeeper").symlink_to(Path(BINARY).absolute())
            address = f"127.0.0.1:{free_port()}"
            guide.env["PATH"] = f"{directory}:{Path(sys.executable).parent}:{guide.env['PATH']}"
            guide.env["PYTHONPATH"] = os.pathsep.join(sys.path)
            guide.env["SLOTKEEPER_ENDPOINT"] = f"http://{address}"
            guide.env["TMPDIR"] = directory
            guide.spawn("dev", BINARY, "dev", "--listen", address)
            eventually(lambda: send(address, "GET", CLUSTER)[0] == 200)
            script = f"trap 'kill $(jobs -p); wait' EXIT\ncd '{ROOT}'\n{script}"
            shell = guide.spawn("guide", "timeout", 2 * TIMEOUT, "bash", "-ec", script)
            self.assertEqual(shell.child.wait(), 0, shell.log.read_text())
            replies = re.findall(r"^ada = (\d) on .*:(\d+)$", shell.log.read_text(), re.MULTILINE)
            self.assertEqual([value for value, _ in replies], ["1", "2", "3"])
            self.assertEqual((replies[0][1], replies[2][1]), tuple(ports.values()))
