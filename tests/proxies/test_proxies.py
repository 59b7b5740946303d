"""Tests deploy/proxies and `topology watch --proxy-file` with real controllers and real proxies."""

import binascii
import http.client
import json
import re
import shlex
import socket
import tempfile
import threading
import time
import unittest
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from echo import Echo
from proxies import FILES, KINDS, build_command, create_directory, localize, spawn_proxy, spawn_watch, start_proxy

# isort: split
from deployment import BINARY, ROOT, Deployment, eventually, free_port, send

VECTORS = json.loads((ROOT / "tests/fixtures/keyslot.json").read_text())["vectors"]
SLOTS = {bytes.fromhex(vector["key_hex"]): vector["slot"] for vector in VECTORS if vector["key_hex"]}
# The check value of CRC16/XMODEM gives this key's slot.
KEY, SLOT = "123456789", 12739
PATH = f"/counters/{KEY}/request"
# A worker holds a request for up to 40 s.
HOLD_SECONDS = 41


class Service(Deployment):
    """One controller and one `topology watch`, whose file the proxies share."""

    def start(self, driver="none", **policy):
        self.start_cluster(driver, controllers=1, **policy)
        self.token = self.create_token("proxy", "client")
        self.shared = create_directory(self)
        self.file = self.shared / "routes"
        self.watch = spawn_watch(self, "watch", self.token, self.shared)
        eventually(self.file.exists, "the file")
        return self

    def start_proxies(self, edit=str):
        self.proxies = {kind: spawn_proxy(self, kind, kind, self.shared, edit) for kind in KINDS}

    def add(self, *workers):
        """Returns the workers by address."""
        self.finish(self.request(add=[self.enter_context(worker).address for worker in workers]))
        return {worker.address: worker for worker in workers}

    def move(self, address):
        if plan := self.request(move_slots={"ranges": [[SLOT, SLOT]], "to": address}):
            self.finish(plan)

    def read_owners(self):
        owners = {}
        for shard in self.read_topology()["shards"]:
            host, port = shard["primary"]["host"], shard["primary"]["port"]
            for first, last in shard["ranges"]:
                owners |= dict.fromkeys(range(first, last + 1), f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
        return owners

    def wait_for_owner(self, address):
        """Each thread or process of a proxy reads the file by itself, so one response is not enough."""
        for proxy in self.proxies.values():
            eventually(lambda at=proxy: find_worker(at) == address, f"the route to {address}")
        time.sleep(0.1)


def find_worker(proxy, path=PATH, headers=None):
    status, body = send(proxy, "GET", path, headers=headers)
    return json.loads(body)["worker"] if status == 200 else status


def exchange(connection, method, path, headers=None):
    connection.request(method, path, headers=headers or {})
    response = connection.getresponse()
    return response.status, response.read()


def seal(body):
    return b"slotkeeper-routes-1 %08x\n%s" % (zlib.adler32(body), body)


def start_service(enter, **policy):
    return enter(Service(enter(tempfile.TemporaryDirectory()))).start(**policy)


def setUpModule():
    """Starts the slowest requests now, so that they run beside the other tests."""
    service = start_service(unittest.enterModuleContext)
    (worker,) = service.add(Echo()).values()
    pool = unittest.enterModuleContext(ThreadPoolExecutor())
    unittest.addModuleCleanup(worker.release.set)
    for kind in KINDS:
        proxy = start_proxy(service, kind, service.token)
        WaitingTest.held[kind] = pool.submit(send, proxy, "POST", PATH, None, {"Hold": HOLD_SECONDS}, 2 * HOLD_SECONDS)


class ProxyTest(unittest.TestCase):
    def start(self, *workers, **policy):
        self.service = start_service(self.enterContext, **policy)
        self.workers = self.service.add(*workers) if workers else {}
        self.service.start_proxies()
        if workers:
            self.owner = self.service.read_owners()[SLOT]
            self.others = [address for address in self.workers if address != self.owner]
            self.service.wait_for_owner(self.owner)
        return self.service

    def check_slots(self, slots):
        """The cluster has no workers, so each response names the slot."""
        for kind, proxy in self.service.proxies.items():
            with self.subTest(kind), closing(http.client.HTTPConnection(proxy)) as connection:
                for key, slot in slots.items():
                    refusal = (503, b"error: slot %d has no owner\n" % slot)
                    status, body = exchange(connection, "GET", f"/counters/{quote(key, safe='')}/x?a=/b")
                    if kind == "nginx" and b"\0" in key:
                        self.assertEqual(status, 400, key)
                    else:
                        self.assertEqual((status, body), refusal, key)
                    if re.fullmatch(rb"[!-~\x80-\xff]+", key):
                        self.assertEqual(exchange(connection, "GET", PATH, {"Slotkeeper-Key": key}), refusal, key)


class KeyTest(ProxyTest):
    def test_slots_are_those_of_redis(self):
        self.start()
        self.check_slots(SLOTS)

    def test_cluster_without_hash_tags_hashes_whole_keys(self):
        self.start(driver="cache", hash_tags=False)
        slots = {key: binascii.crc_hqx(key, 0) % 16384 for key in SLOTS if b"{" in key}
        self.assertTrue(any(slot != SLOTS[key] for key, slot in slots.items()))
        self.check_slots(slots)

    def test_forms_of_a_key(self):
        service = self.start()
        cases = [
            ("/counters/a+b", {}, b"a+b"),
            ("/counters/a%3F+b%20c/d", {}, b"a?+b c"),
            ("/counters/a%2fb%2541?c/d", {}, b"a/b%41"),
            ("http://example.test/counters/a/b", {}, b"a"),
            ("/", {"slotkeeper-key": "a, b%41"}, b"a, b%41"),
        ]
        for kind, proxy in service.proxies.items():
            for path, headers, key in cases:
                with self.subTest(kind, path=path):
                    refusal = b"error: slot %d has no owner\n" % (binascii.crc_hqx(key, 0) % 16384)
                    self.assertEqual(send(proxy, "GET", path, headers=headers), (503, refusal))
            missing = [(path, {}) for path in ("/", "/counters", "/counters/", "/counters//a", "/counters?a=/b")]
            for path, headers in [*missing, (PATH, {"Slotkeeper-Key": ""})]:
                with self.subTest(kind, path=path):
                    self.assertEqual(
                        send(proxy, "GET", path, headers=headers), (400, b"error: the request has no key\n")
                    )
            self.assertEqual(send(proxy, "GET", "/counters/a%zz")[0], 400, kind)

    def test_key_is_changed_in_one_place(self):
        def take_key_from_query(text):
            text = re.sub(r"(    http-request set-var\(txn.key\)).*\n.*", r"\1 url_param(user),url_dec", text, count=1)
            return re.sub("local key = .*", "local key = ngx.unescape_uri(ngx.var.arg_user)", text)

        service = start_service(self.enterContext)
        service.start_proxies(take_key_from_query)
        for proxy in service.proxies.values():
            self.assertEqual(send(proxy, "GET", f"/a/b?user={KEY}"), (503, b"error: slot %d has no owner\n" % SLOT))


class RoutingTest(ProxyTest):
    def test_requests_reach_owners_with_every_kind_of_host(self):
        service = self.start(Echo(), Echo("[::1]", "::1"), Echo("localhost"))
        eventually(lambda: b" - " not in service.file.read_bytes(), "the address of localhost")
        time.sleep(0.1)
        owners = service.read_owners()
        expected = {key: owners[slot] for key, slot in list(SLOTS.items())[:300] if b"\0" not in key}
        self.assertEqual(set(expected.values()), set(self.workers))
        for kind, proxy in service.proxies.items():
            # On one connection, the proxy also reuses its connections to the workers.
            with closing(http.client.HTTPConnection(proxy)) as connection:
                bodies = {key: exchange(connection, "GET", f"/counters/{quote(key, safe='')}")[1] for key in expected}
            self.assertEqual({key: json.loads(body)["worker"] for key, body in bodies.items()}, expected, kind)

    def test_request_arrives_unchanged_except_for_the_header_of_workers(self):
        service = self.start(Echo(), Echo())
        (other,) = self.others
        target = f"/counters/%31{KEY[1:]}//a%2Fb/../c?d=e+f"
        forged = {"Slotkeeper-Forwarded": "1.1", "slotkeeper-FORWARDED": "1.2", "Slotkeeper_Forwarded": "1.3"}
        destinations = dict.fromkeys(("Host", "Slotkeeper-Node", "Slotkeeper-Owner", "X-Forwarded-Host"), other)
        for kind, proxy in service.proxies.items():
            with self.subTest(kind):
                echo = json.loads(send(proxy, "POST", target, bytes(16 << 20), forged | destinations)[1])
                self.assertEqual((echo["worker"], echo["target"], echo["body_bytes"]), (self.owner, target, 16 << 20))
                self.assertEqual(echo["headers"]["host"], other)
                self.assertEqual([name for name in echo["headers"] if re.match("slotkeeper.forwarded", name)], [])

    def test_connections_and_a_long_request_survive_changes(self):
        service = self.start(Echo(), Echo())
        first = self.workers[self.owner]
        pool = self.enterContext(ThreadPoolExecutor())
        is_over = threading.Event()
        self.addCleanup(is_over.set)
        self.addCleanup(first.release.set)
        seen = {kind: [None] for kind in KINDS}

        def use_one_connection(kind):
            with closing(http.client.HTTPConnection(service.proxies[kind])) as connection:
                connection.connect()
                connection.auto_open = False
                # nginx ends a connection in good order after 1,000 requests.
                while not is_over.wait(0.03):
                    status, body = exchange(connection, "POST", PATH)
                    self.assertEqual(status, 200, body)
                    seen[kind].append(json.loads(body)["worker"])

        def wait_for(address):
            for client in clients:
                if client.done():
                    client.result()
            return all(workers[-1] == address for workers in seen.values())

        held = [pool.submit(send, at, "POST", f"{PATH}/held", None, {"Hold": 20}) for at in service.proxies.values()]
        eventually(lambda: first.requests.count(("POST", f"{PATH}/held")) == 2)
        clients = [pool.submit(use_one_connection, kind) for kind in KINDS]
        service.finish(service.request(drain=[self.owner]))
        eventually(lambda: f" {first.server_port} " not in service.file.read_text(), "the removal")
        (added,) = service.add(Echo())
        for address in (added, *self.others, added):
            service.move(address)
            eventually(lambda to=address: wait_for(to), f"the route to {address}")
        first.release.set()
        self.assertEqual([json.loads(request.result()[1])["worker"] for request in held], [self.owner] * 2)
        # No connection to the removed worker may serve the requests of the new one.
        service.wait_for_owner(added)
        self.assertEqual({find_worker(proxy) for proxy in service.proxies.values() for _ in range(10)}, {added})
        is_over.set()
        for client in clients:
            client.result()

    def test_other_workers_stand_in_for_an_owner_that_refuses(self):
        service = self.start(*(Echo("[::1]", "::1") for _ in range(3)))
        self.enterContext(service.watch.stopped())
        dead, alive = self.others
        self.workers[self.owner].server_close()
        self.workers[dead].server_close()
        for kind, proxy in service.proxies.items():
            for method in ("GET", "POST", "MOVE") * 3:
                with self.subTest(kind, method=method):
                    status, body = send(proxy, method, PATH, bytes(100_000))
                    self.assertEqual(status, 200, body)
                    self.assertEqual((json.loads(body)["worker"], json.loads(body)["body_bytes"]), (alive, 100_000))
        self.workers[alive].server_close()
        self.assertEqual(
            {kind: find_worker(at) for kind, at in service.proxies.items()}, {"haproxy": 503, "nginx": 502}
        )

    def test_other_worker_stands_in_for_an_owner_that_is_silent(self):
        service = self.start(Echo(), Echo())
        self.enterContext(service.watch.stopped())
        owner = self.workers[self.owner]
        owner.server_close()
        # Linux ignores new connections while the queue of a listener is full.
        self.enterContext(socket.create_server(owner.server_address, backlog=0))
        filler = self.enterContext(socket.socket())
        filler.setblocking(False)
        filler.connect_ex(owner.server_address)
        with ThreadPoolExecutor() as pool:
            replies = list(pool.map(lambda proxy: send(proxy, "POST", PATH, b"a"), service.proxies.values()))
        self.assertEqual([json.loads(body)["worker"] for _, body in replies], self.others * 2)

    def test_stand_ins_share_the_requests_in_a_large_cluster(self):
        service = self.start(*(Echo() for _ in range(20)))
        self.enterContext(service.watch.stopped())
        self.workers[self.owner].server_close()
        for kind, proxy in service.proxies.items():
            stand_ins = {find_worker(proxy) for _ in range(20)}
            self.assertLessEqual(stand_ins, set(self.others), kind)
            self.assertGreater(len(stand_ins), 5, kind)

    def test_only_an_idempotent_request_is_repeated(self):
        service = self.start(Echo(), Echo())

        def count_runs(method, path):
            return sum(worker.requests.count((method, path)) for worker in self.workers.values())

        for kind, proxy in service.proxies.items():
            path, drop = f"{PATH}/{kind}", {"Drop": self.owner}
            for method in ("POST", "PATCH", "MOVE"):
                with self.subTest(kind, method=method):
                    self.assertEqual((send(proxy, method, path, b"a", drop)[0], count_runs(method, path)), (502, 1))
            with self.subTest(kind, method="PUT"):
                status, body = send(proxy, "PUT", path, b"a", drop)
                self.assertEqual(status, 200, body)
                self.assertEqual(self.workers[self.others[0]].requests.count(("PUT", path)), 1)
            with self.subTest(kind, status=503):
                self.assertEqual(
                    (send(proxy, "GET", path, None, {"Status": 503})[0], count_runs("GET", path)), (503, 1)
                )
            with self.subTest(kind, connection="used before"), closing(http.client.HTTPConnection(proxy)) as connection:
                exchange(connection, "GET", PATH)
                try:
                    self.assertEqual(exchange(connection, "POST", f"{path}/2", drop)[0], 502)
                except http.client.RemoteDisconnected:
                    # HAProxy passes the end of a used connection on.
                    self.assertEqual(kind, "haproxy")
                self.assertEqual(count_runs("POST", f"{path}/2"), 1)


class FileTest(ProxyTest):
    def test_damaged_or_missing_file_keeps_the_last_table(self):
        service = self.start(Echo(), Echo())
        good = service.file.read_bytes()
        ports = [address.split(":")[1].encode() for address in (self.owner, *self.others)]
        damages = [good.replace(b" %s " % ports[0], b" %s " % ports[1]), good[:-10], b"", b"\0" * 100, None]

        def count_warnings(kind):
            return service.processes[kind].log.read_text().count("cannot update the routes")

        with service.watch.stopped():
            for damage in damages:
                counts = {kind: count_warnings(kind) for kind in KINDS}
                if damage is None:
                    service.file.unlink()
                else:
                    service.file.write_bytes(damage)
                for kind, proxy in service.proxies.items():
                    eventually(lambda at=kind, before=counts[kind]: count_warnings(at) > before, "a warning")
                    self.assertEqual(find_worker(proxy), self.owner, (kind, damage))
        eventually(lambda: service.file.read_bytes() == good, "the repair", ignore=[FileNotFoundError])
        service.move(self.others[0])
        service.wait_for_owner(self.others[0])

    def test_proxy_starts_without_a_file_and_skips_an_unresolved_owner(self):
        service = start_service(self.enterContext)
        service.watch.kill()
        service.file.unlink()
        service.start_proxies()
        for proxy in service.proxies.values():
            self.assertEqual(send(proxy, "GET", PATH), (503, b"error: the proxy has not read a slot table yet\n"))
        worker = self.enterContext(Echo())
        lines = b"cluster a 1.1\nhash_tag {}\nworker a.test 1 - 0-16383\nworker b.test %d 127.0.0.1\n"
        service.file.write_bytes(seal(lines % worker.server_port))
        service.file.chmod(0o644)
        service.wait_for_owner(worker.address)

    def test_watch_replaces_no_newer_file_of_its_cluster(self):
        service = start_service(self.enterContext)
        (worker,) = service.add(Echo()).values()
        topology = service.read_topology()
        template = "cluster {} {}\nhash_tag {{}}\n" + f"worker 127.0.0.1 {worker.server_port} 127.0.0.1 0-16383\n"
        current = seal(template.format(topology["cluster_id"], topology["version"]).encode())
        eventually(lambda: service.file.read_bytes() == current)
        self.assertEqual(service.file.stat().st_mode & 0o777, 0o644)
        later = f"{topology['generation']}.{topology['epoch'] + 100}"
        newer = seal(template.format(topology["cluster_id"], later).encode())
        service.watch.kill()
        service.file.write_bytes(newer)
        service.watch.log.write_text("")
        service.watch.start()
        eventually(lambda: "epoch" in service.watch.log.read_text())
        self.assertEqual(service.file.read_bytes(), newer)
        service.file.write_bytes(seal(template.format("other", later).encode()))
        eventually(lambda: service.file.read_bytes() == current)

    def test_watch_follows_the_addresses_of_a_name(self):
        service = start_service(self.enterContext)
        (worker,) = service.add(Echo("localhost")).values()
        service.watch.kill()
        service.file.unlink()
        hosts = service.directory / "hosts"
        (service.directory / "nsswitch.conf").write_text("hosts: files\n")
        script = 'mount --bind hosts /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && exec "$@"'

        def wait_for(ip):
            line = f"localhost {worker.server_port} {ip} "
            eventually(lambda: line in service.file.read_text(), line, ignore=[FileNotFoundError])

        # The worker listens only on IPv4.
        hosts.write_text("::1 localhost\n127.0.0.1 localhost\n")
        watch = service.spawn("watch", "unshare", "-rm", "sh", "-c", script, "sh", *service.watch.command)
        wait_for("127.0.0.1")
        watch.kill()
        hosts.write_text("")
        watch.start()
        eventually(lambda: f"cannot resolve the worker {worker.address}" in watch.log.read_text())
        (added,) = service.add(Echo()).values()
        eventually(lambda: f" {added.server_port} " in service.file.read_text())
        wait_for("127.0.0.1")
        hosts.write_text("127.0.0.2 localhost\n")
        wait_for("127.0.0.2")

    def test_watch_refuses_a_file_that_it_cannot_keep(self):
        service = start_service(self.enterContext)
        with self.assertRaisesRegex(AssertionError, "need different files"):
            service.cli("topology", "watch", "--proxy-file=a", "--output-file=a")
        with self.assertRaisesRegex(AssertionError, "cannot write missing/a: No such file"):
            service.cli("topology", "watch", "--proxy-file=missing/a")


class GuideTest(unittest.TestCase):
    def test_guide(self):
        """Runs the commands in a temporary directory. A function does the work of systemd."""
        guide = (ROOT / "docs/how-to/proxy.md").read_text()
        watch, *starts, request = re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)
        service = start_service(self.enterContext)
        (worker,) = service.add(Echo())
        service.env |= {"SLOTKEEPER_TOKEN": service.token, "PATH": f"{Path(BINARY).parent}:{service.env['PATH']}"}
        for kind, start in zip(KINDS, starts, strict=True):
            with self.subTest(kind):
                directory, address = create_directory(service), f"127.0.0.1:{free_port()}"
                checkout = service.directory / kind
                (checkout / "deploy/proxies").mkdir(parents=True)
                for file in FILES.iterdir():
                    (checkout / file.relative_to(ROOT)).write_text(localize(file.read_text(), directory, address))
                commands = localize(watch + start + request, directory, address).replace(f"/etc/{kind}", str(directory))
                systemctl = f"systemctl() {{ {shlex.join(build_command(kind, directory))} & }}"
                script = f"trap 'kill $(jobs -p); wait' EXIT\n{systemctl}\ncd {kind}\n{commands}"
                shell = service.spawn("guide", "timeout", 30, "bash", "-ec", script)
                self.assertEqual(shell.child.wait(), 0, shell.log.read_text())
                self.assertIn(f'"worker": "{worker}", "target": "/counters/visits/first"', shell.log.read_text())


class WaitingTest(unittest.TestCase):
    """The name puts this class last."""

    held = {}

    def test_proxy_outlasts_a_worker_that_holds_a_request(self):
        self.assertEqual({kind: request.result()[0] for kind, request in self.held.items()}, dict.fromkeys(KINDS, 200))


if __name__ == "__main__":
    unittest.main()
