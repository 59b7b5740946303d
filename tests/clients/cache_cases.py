"""What a topology cache must do. See docs/reference/client-protocol.md."""

import hashlib
import json
import shutil
import time
from contextlib import closing
from http.client import HTTPConnection

from rig import CLUSTER, ROOT, Link, eventually, format_urls, parse_version, send


def test_deltas_give_the_routes_of_the_full_topology(rig):
    rig.start()
    client = rig.start_client()
    client.follows(rig.read_topology())
    nodes = [f"10.0.1.{number}:9000" for number in range(20)]
    for change in [
        {"add": [*nodes, "[2001:db8::1]:9000", "worker.example:9000"]},
        {"drain": nodes[:3]},
        {"move_slots": {"ranges": [[100, 9000]], "to": "[2001:db8::1]:9000"}},
        {"add": [nodes[0]], "drain": [nodes[7]]},
    ]:
        client.follows(rig.change(**change))
    # The next delta spans several epochs.
    with client.tap.cut():
        for _ in range(3):
            topology = rig.add_node()
    client.follows(topology)
    assert client.tap.has_sent("delta=true")
    assert client.read_status() == {"version": topology["version"], "cluster_id": topology["cluster_id"], "error": None}


def leave_member(rig, fault):
    rig.start(3)
    client = rig.start_client()
    client.follows(rig.add_node())
    endpoint = client.tap.find_member()
    member = next(member for member, address in rig.controllers.items() if address == endpoint)
    with rig.inject(fault, rig.processes[member], rig.peer_links[member]), rig.without(endpoint):
        client.follows(rig.add_node())


def test_client_leaves_a_dead_member(rig):
    leave_member(rig, "kill")


def test_client_leaves_a_hung_member(rig):
    leave_member(rig, "suspend")


def test_client_leaves_a_member_that_is_cut_off_from_the_others(rig):
    leave_member(rig, "cut off")


def test_client_finds_the_one_member_that_is_not_full(rig):
    rig.start(3, ["--max-clients=1"])
    rig.add_node()
    streams = []
    for endpoint in rig.endpoints:

        def occupy(endpoint=endpoint):
            stream = rig.enter_context(closing(HTTPConnection(endpoint, timeout=5)))
            stream.request(
                "GET", f"{CLUSTER}/topology/events", headers={"Authorization": f"Bearer {rig.token['secret']}"}
            )
            response = stream.getresponse()
            return response.status == 200 and (stream, response)

        streams.append(eventually(occupy, "a stream that fills the member"))
    client = rig.start_client()
    client.wait_for("error")
    for part in streams[1]:
        part.close()
    eventually(lambda: client.read_status()["error"] is None, "a poll that succeeds")
    assert client.tap.find_member() == rig.endpoints[1]
    client.follows(rig.add_node())


def test_client_keeps_its_routes_in_an_outage(rig):
    rig.start()
    client = rig.start_client()
    client.follows(topology := rig.add_node())
    rig.kill_controllers()
    client.wait_for("error")
    client.assert_routes(topology)
    rig.restart_controllers()
    client.follows(rig.add_node())
    eventually(lambda: client.read_status()["error"] is None, "the end of the error")


def test_client_trusts_a_private_authority_only_if_told_to(rig):
    rig.start()
    topology = rig.add_node()
    rig.kill_controllers()
    tls = shutil.copytree(ROOT / "tests/fixtures/tls", rig.directory / "tls")
    (tls / "server.key").chmod(0o600)
    rig.processes[1].command += [f"--tls-cert-file={tls}/server.pem", f"--tls-key-file={tls}/server.key"]
    rig.restart_controllers()
    url = f"https://{rig.endpoints[0]}"
    rig.start_client(SLOTKEEPER_ENDPOINT=url, CA_FILE=tls / "ca.pem").follows(topology)
    # The certificate names 127.0.0.1, so it is invalid for another address of the same member.
    (other,) = rig.enter_context(closing(Link(rig.endpoints, "127.0.0.2"))).addresses
    untrusted = {"SLOTKEEPER_ENDPOINT": url}
    misnamed = {"SLOTKEEPER_ENDPOINT": f"https://{other}", "CA_FILE": tls / "ca.pem"}
    for variables in untrusted, misnamed:
        client = rig.start_client(**variables)
        client.wait_for("error")
        assert client.read_status()["version"] is None


def test_revoked_token_is_an_error_and_stays_secret(rig):
    rig.start()
    client = rig.start_client()
    client.follows(topology := rig.add_node())
    rig.delete(f"/v1/tokens/{rig.token['token']['id']}")
    error = client.wait_for("error")
    requests_before = len(client.tap.requests)
    rig.add_node()
    time.sleep(3)
    assert len(client.tap.requests) - requests_before < 20, "the client does not back off"
    client.follows(topology)
    assert rig.token["secret"] not in error + client.process.log.read_text()


def test_client_follows_a_restore_to_an_older_table(rig):
    rig.start()
    rig.add_node()
    rig.back_up()
    client = rig.start_client()
    client.follows(before := rig.add_node())
    rig.restore()
    restored = rig.read_topology()
    assert len(restored["shards"]) < len(before["shards"])
    client.follows(restored)
    client.follows(rig.add_node())


def test_client_refuses_a_recreated_cluster(rig):
    rig.start()
    client = rig.start_client()
    client.follows(old := rig.add_node())
    rig.delete(CLUSTER)
    rig.call("POST", "/v1/clusters", {"name": "default", "driver": "none", "policy": {"approvals": 0}})
    for _ in range(3):
        new = rig.add_node()
    assert parse_version(new["version"]) > parse_version(old["version"])
    rig.start_client().follows(new)
    client.wait_for("error")
    # The client asks again after its backoff.
    time.sleep(3)
    client.follows(old)
    assert client.read_status()["cluster_id"] == old["cluster_id"]


def encode_file(topology):
    rest = json.dumps(topology).encode()[1:] + b"\n"
    return b'{"sha256":"%s",\n%s' % (hashlib.sha256(rest).hexdigest().encode(), rest)


def test_client_starts_from_its_file_while_the_controllers_are_down(rig):
    rig.start()
    file = rig.directory / "topology.json"
    client = rig.start_client(TOPOLOGY_FILE=file)
    client.follows(rig.add_node())
    client.follows(saved := rig.add_node())
    eventually(lambda: json.loads(file.read_bytes())["epoch"] == saved["epoch"], "the file")
    first_line, _, rest = file.read_bytes().partition(b"\n")
    assert first_line == b'{"sha256":"%s",' % hashlib.sha256(rest).hexdigest().encode()
    client.process.kill()
    rig.kill_controllers()
    client.process.start()
    client.follows(saved)

    damaged = rig.directory / "damaged.json"
    damaged.write_bytes(encode_file(saved).replace(b"10.0.0.1", b"10.0.0.9"))
    other = rig.start_client(TOPOLOGY_FILE=damaged)
    other.wait_for("error")
    time.sleep(1)
    assert other.read_status()["version"] is None
    rig.restart_controllers()
    topology = rig.add_node()
    client.follows(topology)
    other.follows(topology)


def test_first_topology_is_the_newer_of_the_file_and_the_response(rig):
    rig.start()
    older, current = rig.add_node(), rig.add_node()
    newer = older | {"epoch": 99, "version": f"{older['generation']}.99"}
    for name, saved, expected in ("older", older, current), ("newer", newer, newer):
        (file := rig.directory / f"{name}.json").write_bytes(encode_file(saved))
        client = rig.start_client(TOPOLOGY_FILE=file)
        assert client.wait_for("version") == expected["version"]
        client.assert_routes(expected)


def abandon_two_members(rig):
    """Makes member 3 a new group, and starts the others again. Returns the topologies of the old and the new group."""
    rig.start(3)
    old = rig.add_node()
    headers = {"Authorization": f"Bearer {rig.token['secret']}"}

    def serves(endpoint, query):
        status, body = send(endpoint, "GET", f"{CLUSTER}/topology?{query}", headers=headers)
        return status == 200 and json.loads(body)["version"] == old["version"]

    eventually(lambda: all(serves(endpoint, "") for endpoint in rig.endpoints), "the table on all members")
    rig.kill_controllers()
    rig.cli("force-new-group", "--data-dir=member-3", "--reason=test", "--confirm-data-loss")
    rig.processes[3].start()
    rig.endpoints = [rig.controllers[3]]
    new = rig.add_node()
    for member in 1, 2:
        rig.processes[member].start()
    eventually(lambda: serves(rig.controllers[1], "consistency=linearizable"), "a leader of the abandoned group")
    return old, new


def test_new_client_does_not_take_the_table_of_an_abandoned_group(rig):
    _, new = abandon_two_members(rig)
    # A client picks a member at random, so repeat the abandoned ones. A worker makes a request of its own at its start.
    endpoints = format_urls([rig.controllers[1], rig.controllers[2]] * 2 + [rig.controllers[3]])
    for variables in [{}, {"STORE_URL": rig.store.url, "STOP_TIMEOUT_MS": 1000}] * 2:
        client = rig.start_client(SLOTKEEPER_ENDPOINT=endpoints, **variables)
        assert client.wait_for("version") == new["version"]
        client.assert_routes(new)
        client.process.kill()


def test_client_leaves_an_abandoned_group_when_the_new_member_responds_late(rig):
    old, new = abandon_two_members(rig)
    with rig.processes[3].stopped():
        client = rig.start_client(SLOTKEEPER_ENDPOINT=format_urls(rig.controllers.values()))
        client.follows(old)
        # That is long enough for a client to open a stream.
        time.sleep(5)
    client.follows(new)
    client.follows(rig.add_node())
