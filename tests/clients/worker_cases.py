"""What a worker must do. See docs/reference/worker-protocol.md."""

import itertools
import json
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from rig import SLOTS, eventually, find_slot, parse_version, request
from store import Handler, RefusalError, Server

REPORT_TYPE = "application/vnd.slotkeeper.worker+json"


def test_new_owner_holds_requests_until_the_previous_one_has_released(rig):
    rig.start_for_workers()
    old, new = rig.start_workers(2)
    assert old.tap.has_sent("consistency=linearizable")
    name = rig.find_names(old.address)[0]
    assert [old.count(name, "a"), old.count(name, "b"), old.count(name, "a")] == [1, 2, 1]
    rig.store.before = lambda action, _: time.sleep(1.5 if action == "release" else 0.2)
    rig.move_all(new.address)
    assert new.count(name, "c") == 3
    rig.settle(old, new)
    release = rig.store.find_call("release", old.address, find_slot(name))
    acquire = rig.store.find_call("acquire", new.address, find_slot(name))
    assert release.end < acquire.start
    assert release.numbers[find_slot(name)] < acquire.numbers[find_slot(name)]


def test_work_in_progress_delays_only_its_own_slot(rig):
    rig.start_for_workers()
    old, new = rig.start_workers(2)
    busy, idle = rig.find_names(old.address)[:2]
    with ThreadPoolExecutor() as pool:
        started = time.monotonic()
        job = pool.submit(old.count, busy, "a", "?hold_ms=8000")
        # The job has begun once the counter has an entry that this test has not seen.
        markers = itertools.count(1)
        last = eventually(lambda: (n := next(markers)) < (at := old.count(busy, f"m{n}")) and at, "the job's start")
        rig.move_all(new.address)
        assert new.count(idle, "b") == 1
        assert not job.done()
        assert new.count(busy, "c") == last + 1
        assert job.result() == last - 1
    assert rig.store.find_call("release", old.address, find_slot(busy)).start >= started + 8


def test_slot_that_returns_is_released_and_acquired_again(rig):
    """The first worker learns of both moves in one topology, in which only the ownership numbers have changed."""
    rig.start_for_workers(release_timeout="1s", interval="30s")
    first, second = rig.start_workers(2)
    name, other = rig.find_names(first.address)[:2]
    assert first.count(name, "a") == 1
    with first.tap.cut():
        # The long poll that is open gets this change, and the next one all later changes.
        rig.change(move_slots={"ranges": [[find_slot(other)] * 2], "to": second.address})
        rig.move_all(second.address)
        rig.move_all(first.address)
    rig.settle(first, second)
    assert rig.store.find_call("release", first.address, find_slot(name))


def fail_each_callback_twice(rig):
    attempts = Counter()

    def fail(action, _):
        attempts[action] += 1
        if attempts[action] <= 2:
            raise RefusalError

    rig.store.before = fail


def test_failed_callbacks_are_repeated(rig):
    rig.start_for_workers()
    old, new = rig.start_workers(2)
    name = rig.find_names(old.address)[0]
    assert old.count(name, "a") == 1
    fail_each_callback_twice(rig)
    rig.move_all(new.address)
    assert new.count(name, "b") == 2
    rig.settle(old, new)


def test_failing_acquisition_holds_up_only_its_own_slot(rig):
    rig.start_for_workers()
    old, new = rig.start_workers(2)
    poisoned, healthy = rig.find_names(old.address)[:2]
    assert old.count(poisoned, "a") == old.count(healthy, "a") == 1
    rig.store.poisoned["acquire"] = {find_slot(poisoned)}
    rig.move_all(new.address)
    eventually(lambda: len(rig.store.list_held(new.address)) == SLOTS - 1, "the acquisition of all other slots")
    assert new.count(healthy, "b") == 2
    rig.store.poisoned["acquire"] = set()
    assert new.count(poisoned, "b") == 2
    rig.settle(old, new)


def test_failing_release_loses_only_its_own_slot(rig):
    rig.start_for_workers()
    (worker,) = rig.start_workers(1, stop_timeout_ms=100)
    names = rig.find_names(worker.address)[:20]
    for name in names:
        assert worker.count(name, "a") == 1
    poisoned = rig.store.poisoned["release"] = {find_slot(name) for name in names[:3]}
    worker.process.child.terminate()
    assert worker.process.child.wait(30) != 0
    assert len(held := rig.store.list_held(worker.address)) == len(poisoned), f"{len(held)} slots are unsaved"
    assert rig.store.states == {str(find_slot(name)): {name: ["a"]} for name in names[3:]}


def test_failing_store_gets_few_calls_during_and_after_its_outage(rig):
    rig.start_for_workers()
    old, new = rig.start_workers(2)
    name = rig.find_names(old.address)[0]
    assert old.count(name, "a") == 1
    starts = {"release": [], "acquire": []}

    def fail_for_four_seconds(action, _):
        starts[action].append(now := time.monotonic())
        if now < starts[action][0] + 4:
            raise RefusalError

    rig.store.before = fail_for_four_seconds
    rig.move_all(new.address)
    rig.settle(old, new)
    assert new.count(name, "b") == 2
    for action, times in starts.items():
        refused = sum(start < times[0] + 4 for start in times)
        # A round has at most 16 calls. The outage may end in the middle of one, and the next must complete the work.
        assert refused <= 15 * 16 and len(times) - refused <= 2 * 16, (action, refused, len(times))


def test_failing_batches_share_their_rounds(rig):
    rig.start_for_workers()
    old, new = rig.start_workers(2)
    rig.move_all(old.address)
    rig.settle(old, new)
    starts = []
    rig.store.poisoned["acquire"] = set(range(SLOTS))
    rig.store.before = lambda action, _: action == "acquire" and starts.append(time.monotonic())
    for first in range(0, 2000, 100):
        rig.change(move_slots={"ranges": [[first, first + 99]], "to": new.address})
        new.follows(settled(rig))
    time.sleep(4)
    # By then, a round of 16 calls begins at most every 0.5 s.
    assert (calls := sum(start > time.monotonic() - 3 for start in list(starts))) <= 7 * 16, calls
    rig.store.poisoned["acquire"] = set()
    rig.settle(old, new)


def test_new_owner_stops_waiting_by_its_own_clock(rig):
    rig.start_for_workers(release_timeout="6s")
    old, new = rig.start_workers(2)
    name = rig.find_names(old.address)[0]
    is_over = threading.Event()
    rig.callback(is_over.set)
    rig.store.before = lambda action, _: action == "release" and is_over.wait()
    started = time.monotonic()
    new.follows(rig.move_all(new.address))
    rig.kill_controllers()
    assert new.count(name, "a") == 1
    assert rig.store.find_call("acquire", new.address, find_slot(name)).start >= started + 6


def test_worker_takes_the_new_numbers_of_a_restore(rig):
    rig.start_for_workers()
    (worker,) = rig.start_workers(1)
    assert worker.count("name", "a") == 1
    before = rig.store.list_held(worker.address)
    rig.back_up()
    rig.restore()
    rig.settle(worker)
    assert min(rig.store.list_held(worker.address).values()) > max(before.values())
    assert worker.count("name", "b") == 2


def read_report(response, status):
    assert (response.status, response.headers.get_content_type()) == (status, REPORT_TYPE), response.data
    return json.loads(response.data)


def test_probe_gets_a_report_unless_it_is_meant_for_another_process(rig):
    rig.start_for_workers()
    worker, other = rig.start_workers(2)
    worker.follows(topology := rig.read_topology())
    (ranges,) = [
        shard["ranges"] for shard in topology["shards"] if worker.address.endswith(str(shard["primary"]["port"]))
    ]
    own = {"Node": worker.address, "Cluster": topology["cluster_id"], "Version": topology["version"]}
    expected = {"version": topology["version"], "working": ranges, "stopping": False}
    for headers in {}, own, own | {"Version": f"{topology['generation']}.999"}, own | {"Version": "soon"}:
        eventually(
            lambda headers=headers: read_report(worker.probe(**headers), 200) == expected, f"the report {expected}"
        )
    for wrong in {"Node": other.address}, {"Cluster": "0" * 32}:
        response = worker.probe(**own | wrong)
        assert (response.status, response.headers.get_content_type()) == (503, "text/plain")


def test_worker_fails_its_probe_in_an_outage_but_goes_on_serving(rig):
    rig.start_for_workers()
    (worker,) = rig.start_workers(1)
    rig.kill_controllers()
    report = read_report(rig.start_worker().probe(), 503)
    assert (report["version"], report["working"], bool(report["error"])) == (None, [], True)
    eventually(lambda: worker.probe().status == 503, "a probe that fails")
    assert read_report(worker.probe(), 503)["working"] == [[0, SLOTS - 1]]
    assert worker.count("name", "a") == 1
    rig.restart_controllers()
    eventually(lambda: worker.probe(Node=worker.address).status == 200, "a probe that passes")
    assert [call.action for call in rig.store.calls if call.worker == worker.address] == ["acquire"]


def test_stopping_worker_hands_over_and_the_last_one_saves(rig):
    # With this interval, only the worker's own request can tell the controller in time.
    rig.start_for_workers(interval="30s")
    first, last = rig.start_workers(2, stop_timeout_ms=6000)
    name = rig.find_names(first.address)[0]
    assert first.count(name, "a") == 1
    first.process.child.terminate()
    assert first.process.child.wait(30) == 0
    assert first.tap.has_sent(f"/nodes/{first.address}/probe") or first.tap.has_sent(first.address.replace(":", "%3A"))
    assert rig.store.list_held(first.address) == {}
    assert last.count(name, "b") == 2

    rig.settle(last)
    fail_each_callback_twice(rig)
    last.process.child.terminate()
    eventually(lambda: last.probe().status == 503, "a probe that fails")
    assert read_report(last.probe(), 503)["stopping"]
    assert last.count(name, "c") == 3
    assert last.process.child.wait(30) == 0
    assert rig.store.states == {str(find_slot(name)): {name: ["a", "b", "c"]}}


def test_request_is_forwarded_to_the_owner_unchanged(rig):
    rig.start_for_workers()
    assert request(rig.start_worker().address, "GET", "/echo/unassigned").status == 503
    entry, owner = rig.start_workers(2)
    target = f"/echo/{rig.find_names(owner.address)[0]}?text=a%20b%2Fc&list=1,2"
    headers = {"Test": 'a, "b"', "Host": "service.example"}
    for method, body in ("GET", None), ("POST", bytes(range(256)) * 4000), ("PATCH", b"{}"), ("DELETE", None):
        response = request(entry.address, method, target, body, headers)
        echo = [response.headers[f"Echo-{name}"] for name in ("Worker", "Request", "Host", "Test")]
        assert (response.status, echo) == (201, [owner.address, f"{method} {target}", *reversed(headers.values())])
        assert response.data == (body or b"")
    assert request(entry.address, "POST", target, iter([b"in ", b"chunks"])).data == b"in chunks"
    assert request(entry.address, "POST", target, bytes((16 << 20) + 1)).status == 413


def test_forwarded_request_waits_for_its_version_and_goes_no_further(rig):
    rig.start_for_workers()
    worker, owner = rig.start_workers(2)
    worker.follows(topology := rig.read_topology())
    target = f"/echo/{rig.find_names(owner.address)[0]}"

    def forward(version):
        return request(worker.address, "GET", target, headers={"Slotkeeper-Forwarded": version})

    refusal = forward(topology["version"])
    assert (refusal.status, refusal.headers["Slotkeeper-Version"]) == (421, topology["version"])
    assert forward("soon").status == 400
    with ThreadPoolExecutor() as pool:
        early = pool.submit(forward, f"{topology['generation']}.{topology['epoch'] + 1}")
        time.sleep(1)
        assert not early.done()
        rig.move_all(worker.address)
        assert (early.result().status, early.result().headers["Echo-Worker"]) == (201, worker.address)


def test_worker_with_an_old_topology_catches_up_and_forwards_again(rig):
    rig.start_for_workers(interval="30s")
    entry, old, new = rig.start_workers(3)
    entry.follows(rig.read_topology())
    name = rig.find_names(old.address)[0]
    with ThreadPoolExecutor() as pool:
        with entry.tap.cut():
            rig.change(move_slots={"ranges": [[find_slot(name)] * 2], "to": new.address})
            old.follows(settled(rig))
            reply = pool.submit(request, entry.address, "POST", f"/echo/{name}", b"once")
            time.sleep(1)
            assert not reply.done()
        assert (reply.result().headers["Echo-Worker"], reply.result().data) == (new.address, b"once")


def settled(rig):
    return eventually(lambda: not (topology := rig.read_topology()).get("releasing") and topology, "the release")


class ScriptedOwner(Handler):
    """Passes the probe, and treats each other request as the next entry of `server.script` says."""

    def answer(self):
        if self.path == "/":
            return self.reply(200)
        self.server.requests.append((self.command, self.headers, self.read_body()))
        step = self.server.script.pop(0)
        self.close_connection = True
        return None if step is None else self.reply(step[0], step[1], [*step[2], ("Connection", "close")])

    do_GET = do_POST = do_PUT = answer


def test_only_a_request_that_is_safe_to_repeat_is_forwarded_twice(rig):
    rig.start_for_workers()
    (worker,) = rig.start_workers(1)
    owner = rig.enter_context(closing(Server(ScriptedOwner)))
    rig.change(add=[owner.address])
    rig.move_all(owner.address)
    worker.follows(topology := settled(rig))
    done, refused = (200, b"done", []), (421, b"", [("Slotkeeper-Version", topology["version"])])
    cookies = [("Set-Cookie", "a=1"), ("Set-Cookie", "b=2")]
    redirect = (307, b"not gzip", [("Location", "/elsewhere"), ("Content-Encoding", "gzip"), *cookies])
    for method, script, status in [
        ("POST", [None], 502),
        ("PUT", [None, None, done], 200),
        ("POST", [refused, refused, done], 200),
        ("POST", [(421, b"the application's own", [])], 421),
        ("POST", [(503, b"busy", [])], 503),
        ("POST", [redirect], 307),
    ]:
        owner.script, owner.requests = list(script), []
        response = request(worker.address, method, "/echo/name", b"body", {"Connection": "Private", "Private": "1"})
        assert (response.status, len(owner.requests)) == (status, len(script)), (method, script, response.data)
        for sent_method, headers, body in owner.requests:
            assert (sent_method, body, headers["Private"]) == (method, b"body", None)
            assert parse_version(headers["Slotkeeper-Forwarded"]) == parse_version(topology["version"])
    assert (response.data, response.headers.get_all("Set-Cookie")) == (b"not gzip", ["a=1", "b=2"])


def test_request_for_a_dead_owner_waits_for_the_failover(rig):
    rig.start(healing="automatic", health={"probe": "http"})
    entry, owner, _ = rig.start_workers(3)
    entry.follows(rig.read_topology())
    name = rig.find_names(owner.address)[0]
    owner.process.kill()
    response = request(entry.address, "POST", f"/echo/{name}", b"once")
    assert (response.status, response.data) == (201, b"once")
