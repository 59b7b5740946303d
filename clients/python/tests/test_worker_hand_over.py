"""Tests the hand-over of `Worker` and `AsyncWorker` on a real controller."""

import asyncio
import json
import os
import threading
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection
from wsgiref.simple_server import make_server
from wsgiref.validate import validator

import pytest

from fleet import TIMEOUT, eventually, free_port
from slotkeeper import AsyncWorker, Node, NotOwnerError, SlotkeeperError, Worker, slot_of_key
from worker_rig import AsyncApp, FormerApp, Link, Store, ThreadedApp, in_background

# Both belong to the first of two or three workers.
KEY, SLOT = "bar", 5061
NEIGHBOR, NEIGHBOR_SLOT = "b", 3300
REPORT = "application/vnd.slotkeeper.worker+json"


class Cluster:
    def __init__(self, fleet):
        self.fleet, self.store = fleet, Store()
        fleet.start_controllers()
        fleet.cli("cluster", "delete", "default")
        fleet.cli("cluster", "create", "default", "--driver=none", "--author-may-approve=true", "--probe=http")
        # No timeout may end a wait in place of a release.
        fleet.configure("--probe-interval=100ms", "--probe-timeout=60s", "--healing=automatic")
        self.cache = fleet.cache()

    def start(self, kind, link=None, **options):
        return kind(self.fleet, self.store, self.fleet.cache(link and [link.url], wait=55), **options)

    def assign(self, *apps):
        self.fleet.assign(*(app.address for app in apps))
        for app in apps:
            self.fleet.catch_up(app.cache)
        eventually(lambda: all(app.probes >= 2 for app in apps))

    def move(self, slots, app):
        self.fleet.roll_out("plan", "create", f"--move-slots={slots}", f"--to={app.address}")
        eventually(lambda: self.cache.topology.node(int(str(slots).split("-")[0])) == app.address)
        return self.cache.topology.version

    def list_releasing(self):
        releasing = self.fleet.catch_up(self.cache).releasing
        return {(entry.node, slot) for entry in releasing for slots in entry.ranges for slot in slots}


@pytest.fixture
def cluster(fleet):
    cluster = Cluster(fleet)
    yield cluster
    assert cluster.store.overlaps == []


@pytest.fixture(params=[ThreadedApp, AsyncApp])
def kind(request):
    return request.param


def assert_held(app, key, **options):
    with pytest.raises(TimeoutError, match="still being released"):
        eventually(lambda: app.cache.route(key) == app.address)
        app.count(key, timeout=0.2, version=app.cache.topology.version, **options)


def begin_slow_job(app, key):
    has_begun, may_end = threading.Event(), threading.Event()
    job = in_background(app.count_slowly, key, has_begun, may_end)
    assert has_begun.wait(TIMEOUT)
    return lambda: may_end.set() or job.result(TIMEOUT)


def send(node, method, path, headers=None):
    with closing(HTTPConnection(*node, timeout=TIMEOUT)) as connection:
        connection.request(method, path, headers=headers or {})
        response = connection.getresponse()
        return response.status, response.getheader("Content-Type"), response.read()


def test_lagging_owner_keeps_its_slot_until_it_has_released(cluster, kind):
    link = Link(cluster.fleet)
    lagging, other = cluster.start(kind, link), cluster.start(kind)
    cluster.assign(lagging, other)
    assert lagging.count(KEY) == 1
    with link.held():
        cluster.move(SLOT, other)
        assert_held(other, KEY)
        assert other.worker.find_ownership(KEY) is None
        held = in_background(other.count, KEY)
        assert lagging.count(KEY) == 2
    assert held.result(TIMEOUT) == 3
    with link.held():
        version = cluster.move(SLOT, lagging)
        with pytest.raises(NotOwnerError) as refusal:
            other.count(KEY, version=version)
        assert (refusal.value.slot, refusal.value.owner) == (SLOT, lagging.address)
        # The lagging worker would send the request back, if it did not wait for the version.
        with pytest.raises(TimeoutError, match=f"the request needs {refusal.value.version}"):
            lagging.count(KEY, version=str(refusal.value.version), timeout=0.1)
    assert lagging.count(KEY, version=str(refusal.value.version)) == 4


def test_planned_changes_under_load_lose_no_count(cluster):
    apps = {app.address: app for app in map(cluster.start, [ThreadedApp, AsyncApp, ThreadedApp])}
    cluster.assign(*apps.values())
    keys, counts, is_done = [f"key:{number}" for number in range(40)], Counter(), threading.Event()
    assert len(set(map(slot_of_key, keys))) == len(keys)

    def count(key):
        app, version = next(iter(apps.values())), None
        while True:
            try:
                return app.count(key, version=version)
            except NotOwnerError as refusal:
                assert version is None or refusal.version >= version
                app, version = apps[refusal.owner], refusal.version

    def load(own):
        while not is_done.wait(0.005):
            for key in own:
                counts[key] += 1
                assert count(key) == counts[key]

    clients = [in_background(load, keys[start::4]) for start in range(4)]
    for turn, shard in enumerate([*cluster.cache.topology.primaries] * 2, 1):
        cluster.fleet.finish("plan", "create", f"--weight={shard}={2**turn}")
    is_done.set()
    for client in clients:
        client.result(TIMEOUT)
    assert {key: count(key) - 1 for key in keys} == counts
    assert cluster.store.saved


def test_slow_job_delays_only_its_own_slot(cluster, kind):
    first, second = cluster.start(kind), cluster.start(kind)
    cluster.assign(first, second)
    assert first.count(NEIGHBOR) == 1
    end_job = begin_slow_job(first, KEY)
    version = cluster.move(f"{NEIGHBOR_SLOT}-{SLOT}", second)
    assert second.count(NEIGHBOR, version=version) == 2
    assert cluster.list_releasing() == {(first.address, SLOT)}
    assert_held(second, KEY)
    with pytest.raises(NotOwnerError):
        first.count(KEY)
    # The job counts in a nested guard.
    assert end_job() == 1
    assert second.count(KEY) == 2


@pytest.mark.parametrize("returns", [False, True], ids=["moves on", "returns"])
def test_paused_worker_that_skips_an_epoch_keeps_its_state(cluster, kind, returns):
    link = Link(cluster.fleet)
    paused, between, third = cluster.start(kind, link), cluster.start(kind), cluster.start(kind)
    cluster.assign(paused, between, third)
    last = paused if returns else third
    assert paused.count(KEY) == 1
    with link.held(then_cut=True):
        cluster.move(SLOT, between)
        assert_held(between, KEY)
        version = cluster.move(SLOT, last)
        assert paused.count(KEY) == 2
    assert last.count(KEY, version=version) == 3
    assert cluster.store.saved == {SLOT: 2}


def test_new_owner_starts_by_its_own_clock_without_controllers(cluster, kind):
    cluster.fleet.configure("--release-timeout=2s")
    link = Link(cluster.fleet)
    first, second = cluster.start(FormerApp), cluster.start(kind, link)
    # This worker never releases, and keeps nothing in the store.
    first.answer_probe = lambda _: (200, REPORT, b'{"version":"1.1","working":[[0,16383]],"stopping":false}')
    cluster.assign(first, second)
    held = threading.Event()

    def hold_link():
        if second.cache.topology.releasing:
            link.is_open.clear()
            held.set()

    second.cache._watchers.add(hold_link)
    cluster.move(SLOT, second)
    assert held.wait(TIMEOUT)
    assert second.count(KEY, version=second.cache.topology.version) == 1
    assert second.cache.topology.releasing


def test_failed_callbacks_are_logged_and_repeated(cluster, kind, caplog):
    first, second = cluster.start(kind), cluster.start(kind)
    cluster.assign(first, second)
    assert (first.count(KEY), second.count("foo")) == (1, 1)
    first.failures["release"] = second.failures["acquire"] = 2
    assert second.count(KEY, version=cluster.move(SLOT, second)) == 2
    assert caplog.text.count("OSError: planned failure") == 4


def test_stop_hands_over_and_the_last_worker_still_releases(cluster, kind):
    first, last = cluster.start(kind), cluster.start(kind)
    cluster.assign(first, last)
    end_job = begin_slow_job(first, KEY)
    stop = in_background(first.stop, TIMEOUT)
    assert_held(last, KEY)
    assert not stop.done()
    assert end_job() == 1
    assert stop.result(TIMEOUT)
    assert first.counts == {} and cluster.list_releasing() == set()
    assert last.count(KEY) == 2
    assert not last.stop(0.2)
    assert last.counts == {} and cluster.store.saved[SLOT] == 2
    with pytest.raises(NotOwnerError) as refusal:
        last.count(KEY)
    assert refusal.value.owner is None


def test_stop_gives_up_on_a_hung_job(cluster, kind, monkeypatch):
    for module in "_worker", "_async_worker":
        monkeypatch.setattr(f"slotkeeper.{module}.QUIT_SECONDS", 0.2)
    first, last = cluster.start(kind), cluster.start(kind)
    cluster.assign(first, last)
    end_job = begin_slow_job(first, KEY)
    with pytest.raises(SlotkeeperError, match="without saving 1 slot: a job or a callback has not ended in time$"):
        first.stop(1)
    end_job()


@pytest.mark.parametrize("has_successor", [False, True])
def test_stop_fails_if_release_keeps_failing(cluster, kind, monkeypatch, has_successor):
    monkeypatch.setattr("slotkeeper._hand_over.RETRY_DELAYS", [0.01])
    apps = [cluster.start(kind) for _ in range(1 + has_successor)]
    cluster.assign(*apps)
    assert apps[0].count(KEY) == 1
    apps[0].failures["release"] = 10**6
    # The successor rightly acquires the slots that were given up.
    cluster.store.holders.clear()
    expected = f"without saving {8192 if has_successor else 16384} slots: .* OSError: planned failure of release"
    with pytest.raises(SlotkeeperError, match=expected) as failure:
        apps[0].stop(0.5)
    assert isinstance(failure.value.__cause__, OSError) and "in time" not in str(failure.value)


def test_last_worker_repeats_a_failed_release(cluster, kind):
    app = cluster.start(kind)
    cluster.assign(app)
    assert app.count(KEY) == 1
    # Nothing but the worker's own clock may cause the retries.
    app.cache.close()
    app.failures["release"] = 3
    assert not app.stop(0)
    assert cluster.store.saved[SLOT] == 1


def test_stopping_worker_does_not_wait_for_the_next_probe(cluster, kind):
    first, last = cluster.start(kind), cluster.start(kind)
    cluster.assign(first, last)
    assert first.count(KEY) == 1
    cluster.fleet.configure("--probe-interval=60s")
    assert first.stop(30)
    assert last.count(KEY, version=first.cache.topology.version) == 2


def test_slots_move_to_and_from_a_worker_of_version_0_3(cluster, kind):
    new, former = cluster.start(kind), cluster.start(FormerApp)
    cluster.assign(new, former)
    assert new.count(KEY) == 1
    cluster.move(SLOT, former)
    eventually(lambda: former.worker.find_ownership(KEY) and cluster.store.saved == {SLOT: 1})
    # This is less than the release timeout.
    assert new.count(KEY, version=cluster.move(SLOT, new), timeout=25) == 2
    assert former.stop(TIMEOUT)
    assert new.count("foo", version=former.cache.topology.version, timeout=25) == 1


def test_worker_of_another_cluster_at_a_reused_address_gets_no_slots(cluster, kind):
    fleet = cluster.fleet
    fleet.cli("cluster", "create", "games", "--driver=none")
    survivor, dead = cluster.start(kind), cluster.start(FormerApp)
    cluster.assign(survivor, dead)
    dead.close()
    eventually(lambda: not cluster.cache.topology.list_owned(dead.address))
    games = fleet.cache(cluster="games")
    stranger = kind(fleet, Store(), games, dead.address.port)
    # A worker that passes this many probes has recovered.
    eventually(lambda: stranger.probes >= 20)
    assert not fleet.catch_up(cluster.cache).list_owned(dead.address) and not stranger.counts


def test_worker_releases_without_a_current_topology(cluster, kind):
    app = kind(cluster.fleet, cluster.store, cluster.fleet.cache(wait=1), release_after=3)
    cluster.assign(app)
    assert app.count(KEY) == 1
    with cluster.fleet.members[0].stopped():
        eventually(lambda: cluster.store.saved.get(SLOT) == 1)
        with pytest.raises(TimeoutError, match="no current topology"):
            app.count(KEY, timeout=0)
    assert app.count(KEY) == 2


def test_reply_to_the_probe(cluster, kind):
    app = cluster.start(kind)
    cluster.assign(app, cluster.start(FormerApp))
    app.count(KEY)
    cluster.fleet.configure("--probe=off")
    topology = cluster.fleet.catch_up(app.cache)
    report = {"version": str(topology.version), "working": [[0, 8191]], "stopping": False}

    def ask(headers, error=None):
        status, content_type, body = app.answer_probe(headers, error)
        return status, json.loads(body) if content_type == REPORT else body.decode()

    own = {"SLOTKEEPER-NODE": str(app.address), "slotkeeper-cluster": topology.cluster_id}
    eventually(lambda: ask(own) == (200, report))
    assert ask({}) == ask({"Slotkeeper-Version": "soon"}) == ask({"Slotkeeper-Version": f"{2**63}.1"}) == (200, report)
    assert ask(own, "disk full") == (503, report | {"error": "disk full"})
    assert len(app.answer_probe(own, "é" * 10**6).body) < 256 << 10
    assert ask({"Slotkeeper-Node": "h:1"}, "disk full") == (503, f"the address of this worker is {app.address}")
    assert "another cluster" in ask({"Slotkeeper-Cluster": "other"})[1]
    with pytest.raises(ValueError, match="invalid version"):
        app.count(KEY, version="soon")
    assert not app.stop(0)
    assert ask(own, "disk full") == (503, report | {"working": [], "stopping": True, "error": "the worker is stopping"})


def test_wsgi_and_asgi_applications_answer_the_probe(cluster):
    node, messages = Node("127.0.0.1", free_port()), []
    with make_server(*node, validator(Worker(cluster.cache, node).wsgi_probe)) as server:
        for listed_as, expected in (str(node), (200, REPORT)), ("h:1", (503, "text/plain; charset=utf-8")):
            reply = in_background(send, node, "GET", "/", {"Slotkeeper-Node": listed_as})
            server.handle_request()
            assert reply.result(TIMEOUT)[:2] == expected

    async def collect(message):
        messages.append(message)

    scope = {"type": "http", "headers": [(b"slotkeeper-node", b"h:1")]}
    asyncio.run(AsyncWorker(cluster.cache, node).asgi_probe(scope, None, collect))
    assert [message["type"] for message in messages] == ["http.response.start", "http.response.body"]
    assert (messages[0]["status"], messages[1]["body"]) == (503, f"the address of this worker is {node}".encode())
    with pytest.raises(TypeError, match="AsyncWorker"):
        Worker(cluster.cache, node, release=collect)


def test_cancelled_tasks_leave_no_work_in_progress(cluster):
    first, second = cluster.start(AsyncApp), cluster.start(AsyncApp)
    cluster.assign(first, second)
    has_begun = threading.Event()

    async def work():
        async with first.worker.guard(KEY):
            has_begun.set()
            await asyncio.Event().wait()

    working = asyncio.run_coroutine_threadsafe(work(), first.loop)
    assert has_begun.wait(TIMEOUT)
    version = cluster.move(SLOT, second)
    waiting = asyncio.run_coroutine_threadsafe(second.count_async(KEY, version=version), second.loop)
    assert_held(second, KEY)
    assert waiting.cancel() and working.cancel()
    assert second.count(KEY) == 1
    assert first.count(KEY, version=cluster.move(SLOT, first), timeout=25) == 2


def test_forked_child_does_not_serve_the_slots_of_its_parent(cluster):
    app = cluster.start(ThreadedApp)
    cluster.assign(app)
    assert app.count(KEY) == 1
    if (child := os.fork()) == 0:
        try:
            app.count(KEY, timeout=0)
        except SlotkeeperError as error:
            os._exit(0 if "after the fork" in str(error) and not app.worker.find_ownership(KEY) else 1)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert app.count(KEY) == 2
