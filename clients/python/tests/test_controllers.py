"""Tests the topology cache and `slotkeeper topology watch` against real controllers."""

import json
import shutil
import ssl
import time
from unittest import mock
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from fleet import ROOT, TIMEOUT, CommandError, eventually
from slotkeeper import Node, Topology, TopologyCache, read_topology_file
from slotkeeper._file import write_topology_file

A, B, C = (Node("127.0.0.1", port) for port in (7001, 7002, 7003))


def test_routing_survives_a_leader_kill_and_a_full_outage(fleet, tmp_path):
    fleet.start_controllers(3)
    fleet.assign(A)
    leader = eventually(lambda: fleet.cli("status")["leader"]) - 1
    file = tmp_path / "topology.json"
    cache = fleet.cache(fleet.urls[leader:] + fleet.urls[:leader], spread=False, file=file)
    eventually(lambda: cache.topology.node(0) == A)

    fleet.members[leader].kill()
    assert cache.route("key") == A
    fleet.assign(B)
    eventually(lambda: cache.route("key") == B == read_topology_file(file).node(0))

    for member in fleet.members:
        member.kill()
    eventually(lambda: cache.error)
    restarted = fleet.cache(file=file)
    assert cache.route("key") == restarted.route("key") == B

    for member in fleet.members:
        member.start()
    fleet.assign(C)
    eventually(lambda: cache.route("key") == restarted.route("key") == C)


def count_requests(fleet, url, route):
    """Returns how many requests for a topology route a member has answered."""
    request = Request(f"{url}/metrics", headers={"Authorization": f"Bearer {fleet.token_file.read_text().strip()}"})
    with build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
        lines = response.read().decode().splitlines()
    counters = [line for line in lines if line.startswith("slotkeeper_http_requests_total") and f'/{route}"' in line]
    return sum(int(line.split()[-1]) for line in counters)


def test_idle_cache_follows_a_stream_and_leaves_a_hung_member(fleet):
    fleet.start_controllers(3)
    follower = eventually(lambda: fleet.cli("status")["leader"]) % 3
    urls = fleet.urls[follower:] + fleet.urls[:follower]
    cache = fleet.cache(urls, spread=False, wait=1, timeout=5)
    eventually(lambda: count_requests(fleet, urls[0], "topology/events"))
    polls = count_requests(fleet, urls[0], "topology")
    fleet.urls = urls[1:]
    fleet.assign(A)
    eventually(lambda: cache.topology.node(0) == A)
    changed_at = time.monotonic()
    eventually(lambda: time.monotonic() - cache.poll_age > changed_at + 1)
    assert count_requests(fleet, urls[0], "topology") == polls

    with fleet.members[follower].stopped():
        fleet.assign(B)
        eventually(lambda: cache.topology.node(0) == B)


def test_full_member_sends_clients_to_the_next(fleet):
    fleet.start_controllers(3, "--max-clients=1")
    caches = []
    for url in fleet.urls:
        caches.append(fleet.cache(spread=False, wait=1, timeout=30))
        eventually(lambda url=url: count_requests(fleet, url, "topology/events"))
    extra = fleet.cache()
    eventually(lambda: "status 429" in str(extra.error))
    fleet.assign(A)
    eventually(lambda: all(cache.topology.node(0) == A for cache in [*caches, extra]))


def test_deltas_of_a_rollout_reproduce_the_full_topology(fleet):
    fleet.start_controllers()
    fleet.assign(*(Node("127.0.0.1", port) for port in range(8000, 8020)))
    fleet.configure("--slots-per-second=1000", "--overlap=100ms")
    cache = fleet.cache()
    before = cache.topology.version
    with mock.patch.object(Topology, "apply", autospec=True, side_effect=Topology.apply) as apply:
        plan = fleet.roll_out("plan", "create", "--add", A)
        assert cache.wait_for_change(before, TIMEOUT).version > before
        eventually(lambda: fleet.has_succeeded(plan))
        eventually(lambda: cache.topology.document == fleet.cli("topology", "show"))
    assert apply.called
    # The cache recovers from a delta that fails, so apply each one again.
    for call in apply.call_args_list:
        Topology.apply(*call.args)


def test_tls_and_token_are_verified(fleet, tmp_path):
    tls = shutil.copytree(ROOT / "tests/fixtures/tls", tmp_path / "tls")
    (tls / "server.key").chmod(0o600)
    fleet.cli_options = ["--cacert", tls / "ca.pem"]
    fleet.start_controllers(
        1, "--tls-cert-file", tls / "server.pem", "--tls-key-file", tls / "server.key", scheme="https"
    )
    context = ssl.create_default_context(cafile=tls / "ca.pem")
    cache = fleet.cache(ssl_context=context)
    fleet.assign(A)
    eventually(lambda: cache.topology.node(0) == A)
    with TopologyCache(fleet.urls, token=fleet.client_token) as untrusted:
        eventually(lambda: "CERTIFICATE_VERIFY_FAILED" in str(untrusted.error))
    with TopologyCache(fleet.urls, ssl_context=context) as anonymous:
        eventually(lambda: "status 401" in str(anonymous.error))
    with TopologyCache(fleet.urls[0].removeprefix("https://"), token=fleet.client_token, ssl_context=context) as bare:
        assert bare.ready(TIMEOUT).node(0) == A


def test_error_for_a_server_without_tls_says_to_write_http(fleet):
    fleet.start_controllers()
    address = fleet.urls[0].removeprefix("http://")
    with TopologyCache(address, token=fleet.client_token, ssl_context=ssl.create_default_context()) as cache:
        eventually(lambda: f"write http://{address}" in str(cache.error))
    with TopologyCache(address, token=fleet.client_token) as cache:
        assert cache.ready(TIMEOUT).document == fleet.cli("topology", "show")


def test_watch_replaces_the_file_and_retries_its_command(fleet, tmp_path):
    fleet.start_controllers()
    script = 'test -e allowed && ln -f "$SLOTKEEPER_TOPOLOGY_FILE" "$SLOTKEEPER_TOPOLOGY_VERSION"'
    watch = fleet.spawn("watch", *fleet.command("topology", "watch", "--output-file=out.json", "--exec", script))
    eventually(lambda: "--exec command failed" in watch.log.read_text())
    (tmp_path / "allowed").touch()
    first = fleet.cli("topology", "show")
    eventually((tmp_path / first["version"]).exists)
    fleet.assign(A)
    second = eventually(lambda: (topology := fleet.cli("topology", "show"))["shards"] and topology)
    eventually((tmp_path / second["version"]).exists)
    # A write in place would also have changed the first hard link.
    for expected in first, second:
        assert read_topology_file(tmp_path / expected["version"]).document == expected
    assert json.loads((tmp_path / "out.json").read_text())["shards"] == second["shards"]
    assert (tmp_path / "out.json").stat().st_mode == (tmp_path / "allowed").stat().st_mode


def test_watch_keeps_a_newer_file_and_reports_bad_arguments(fleet, tmp_path):
    fleet.start_controllers()
    write_topology_file(tmp_path / "out.json", Topology(fleet.cli("topology", "show") | {"epoch": 99}))
    watch = fleet.spawn("watch", *fleet.command("topology", "watch", "--output-file=out.json"))
    eventually(lambda: "the output file is newer" in watch.log.read_text())
    assert read_topology_file(tmp_path / "out.json").version.epoch == 99
    with pytest.raises(CommandError, match="cannot write"):
        fleet.cli("topology", "watch", "--output-file", tmp_path / "missing/out.json")
    with pytest.raises(CommandError, match="--output-file"):
        fleet.cli("topology", "watch", "--exec=true")
