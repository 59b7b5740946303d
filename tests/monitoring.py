#!/usr/bin/env python3
"""Checks the metrics, alert rules and dashboard against a controller, data nodes and a real Prometheus."""

import functools
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import tempfile
import textwrap
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from support import processes
from support.processes import ROOT, Processes, free_port

MONITORING = ROOT / "deploy/monitoring"
BINARY = os.path.abspath(processes.BINARY)
# One cluster per migration method.
SERVERS = {
    "classic": "redis-server",
    "atomic": os.environ.get("SLOTKEEPER_TEST_VALKEY", ROOT / "target/tools/valkey/bin/valkey-server"),
}
KEYS, VALUE_BYTES = 2000, 1000
# `main` changes into a temporary directory.
servers = Processes(".")
eventually = functools.partial(processes.eventually, interval=0.2, ignore=(AssertionError, OSError))


def run(*command, stdin=""):
    result = subprocess.run(list(map(str, command)), input=stdin, text=True, capture_output=True, timeout=300)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout


def cli(*args):
    return json.loads(run(BINARY, *args, "-o", "json"))


def redis(port, *args, stdin=""):
    return run("redis-cli", "-e", "-p", port, *args, stdin=stdin)


def start_controller():
    address = f"127.0.0.1:{free_port()}"
    run(BINARY, "init", "--certs-only", "--dir", ".", "--host", "localhost", "--expires-in", "7d")
    servers.spawn("controller", BINARY, "serve", "--data-dir=data", f"--listen={address}",
                  "--admin-token-file=admin.token", "--tls-cert-file=server.pem", "--tls-key-file=server.key",
                  "--log-format=json")
    os.environ.update(
        SLOTKEEPER_ENDPOINT=f"https://{address}", SLOTKEEPER_CACERT="ca.pem", SLOTKEEPER_TOKEN_FILE="admin.token"
    )
    eventually(lambda: cli("whoami"), "the controller")
    return address


def create_token(name, *args):
    return re.search(r"sk_[\w-]+", run(BINARY, "token", "create", name, "--role=viewer", *args))[0]


class Prometheus:
    """A Prometheus server with the configuration from the monitoring guide."""

    def __init__(self, target, token):
        guide = (ROOT / "docs/how-to/monitor.md").read_text()
        config = textwrap.dedent(re.search(r"```yaml\n(.*?) *```", guide, re.DOTALL)[1])
        config = re.sub(r"targets: .*", f'targets: ["{target}"]', config)
        Path("prometheus.yml").write_text(config + "global: {scrape_interval: 2s, evaluation_interval: 2s}\n")
        Path("slotkeeper.token").write_text(token)
        shutil.copy(MONITORING / "alerts.yml", ".")
        self.address = f"127.0.0.1:{free_port()}"
        servers.spawn("prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb",
                      f"--web.listen-address={self.address}")
        self.expect("up == 1")

    def get(self, path, **query):
        with urlopen(f"http://{self.address}/api/v1/{path}?{urlencode(query)}", timeout=60) as response:
            return json.load(response)["data"]

    def expect(self, query):
        """Waits until the query returns a number, and returns the labels of that series."""
        results = lambda: [row for row in self.get("query", query=query)["result"] if row["value"][1] != "NaN"]
        return eventually(results, query)[0]["metric"]


def start_node(cluster):
    port = free_port()
    process = servers.spawn(port, SERVERS[cluster], "--bind", "127.0.0.1", "--port", port, "--save", "",
                            "--cluster-enabled", "yes", "--cluster-port", free_port(),
                            "--cluster-config-file", f"{port}.conf", "--maxmemory", "1gb")
    eventually(lambda: redis(port, "PING"), "a data node")
    return port, process


def check_rollout(prometheus, cluster):
    """Grows a cluster to two shards, compares the counters with the new node, and then kills that node."""
    (source, _), (target, process) = start_node(cluster), start_node(cluster)
    redis(source, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    eventually(lambda: "cluster_state:ok" in redis(source, "CLUSTER", "INFO"), "a healthy cluster")
    redis(source, "--pipe", stdin="".join(f"SET key:{n} {'x' * VALUE_BYTES}\r\n" for n in range(KEYS)))
    os.environ["SLOTKEEPER_CLUSTER"] = cluster
    label = f'cluster="{cluster}"'
    cli("cluster", "create", cluster, "--driver=redis", "--author-may-approve=true")
    prometheus.expect(f"slotkeeper_cluster_unassigned_slots{{{label}}} == 16384")
    cli("cluster", "adopt", f"--seed=127.0.0.1:{source}")
    plan = cli("plan", "create", f"--add=127.0.0.1:{target}", "--max-moves=512")["plan"]
    prometheus.expect(f"slotkeeper_plans_needing_person{{{label}}} == 1")
    acks = [f"--ack={check['code']}" for check in plan["checks"] if check.get("needs_ack")]
    cli("plan", "approve", plan["id"], "--digest", plan["digest"], *acks)
    run(BINARY, "plan", "start", plan["id"], "--yes", "--watch")
    stats = redis(source, "INFO", "commandstats")
    assert bool(re.search(r"migrateslots:calls=[1-9]", stats)) == (cluster == "atomic"), stats

    moved = int(redis(target, "DBSIZE"))
    assert moved > 0
    prometheus.expect(f"slotkeeper_migrated_keys_total{{{label}}} == {moved}")
    prometheus.expect(f"slotkeeper_migrated_bytes_total{{{label}}} / {moved * VALUE_BYTES} > 1 < 1.5")
    prometheus.expect(f"slotkeeper_cluster_unassigned_slots{{{label}}} == 0")
    prometheus.expect(f"sum(slotkeeper_node_up{{{label}}}) == 2")
    process.kill()
    prometheus.expect(f'ALERTS{{alertname="SlotkeeperPrimaryDown",address="127.0.0.1:{target}"}}')
    drift = f'"message":"topology drift detected","cluster":"{cluster}","kind":"unreachable"'
    eventually(lambda: drift in Path("controller.log").read_text(), "the drift log line")


def check_maintenance(prometheus):
    """Kills a replica in maintenance, which must raise an outage alert only after the maintenance has ended."""
    (primary, _), (replica, process) = start_node("atomic"), start_node("atomic")
    address = f"127.0.0.1:{replica}"
    os.environ["SLOTKEEPER_CLUSTER"] = "maintained"
    cli("cluster", "create", "maintained", "--driver=redis", "--auto-approve-max-slots=16384")
    run(BINARY, "apply", "--yes", "--file=-", stdin=f'[[shard]]\nnodes = ["127.0.0.1:{primary}", "{address}"]')
    cli("maintenance", "begin", f"--node={address}", "--wait", "--duration=1s")
    prometheus.expect(f'slotkeeper_node_maintenance{{address="{address}"}} == 1')
    prometheus.expect('ALERTS{alertname="SlotkeeperMaintenanceOverdue",cluster="maintained"}')
    process.kill()
    alert = f'ALERTS{{alertname="SlotkeeperReplicaDown",address="{address}"}}'
    # The rules are evaluated several times during this range.
    prometheus.expect(f'max_over_time(slotkeeper_node_up{{address="{address}"}}[8s]) == 0')
    assert not prometheus.get("query", query=alert)["result"]
    cli("maintenance", "end", f"--node={address}", "--force")
    prometheus.expect(alert)
    # `check_rules` needs a series of every metric.
    cli("maintenance", "begin", f"--node={address}", "--wait")
    process.start()
    prometheus.expect(f'slotkeeper_node_replication_lag_bytes{{address="{address}"}}')


def check_rules(prometheus):
    headings = re.findall(r"^#+ (.*)", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)
    entries = {"docs/troubleshooting.md#" + heading.lower().replace(" ", "-") for heading in headings}
    for rule in prometheus.get("rules")["groups"][0]["rules"]:
        assert rule["health"] == "ok" and rule["annotations"]["runbook"] in entries, rule
        assert f"alertname: {rule['name']}\n" in (MONITORING / "alerts_test.yml").read_text(), rule
        for metric in re.findall(r"slotkeeper_\w+", rule["query"]):
            prometheus.expect(metric)
    prometheus.expect('ALERTS{alertname="SlotkeeperCertificateExpiring",alertstate="firing"}')


def check_dashboard(prometheus):
    text = (MONITORING / "dashboard.json").read_text()
    dashboard = json.loads(text.replace("$job", "slotkeeper").replace("$cluster", ".+").replace("$__rate_interval", "1h"))
    for variable in dashboard["templating"]["list"][1:]:
        query, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
        assert label in prometheus.expect(query), variable
    for panel in dashboard["panels"]:
        for target in panel["targets"]:
            legend = set(re.findall(r"{{(\w+)}}", target.get("legendFormat", "")))
            assert legend <= prometheus.expect(target["expr"]).keys(), panel["title"]


def check_exposition(address, token, clusters):
    request = Request(f"https://{address}/metrics", headers={"Authorization": f"Bearer {token}"})
    with urlopen(request, context=ssl.create_default_context(cafile="ca.pem"), timeout=60) as response:
        text = response.read().decode()
    run("promtool", "check", "metrics", stdin=text)
    assert set(re.findall(r'cluster="(\w+)"', text)) == clusters, text
    reference = (ROOT / "docs/reference/monitoring.md").read_text()
    for name in re.findall(r"# TYPE slotkeeper_(\w+)", text):
        assert f"`{name}`" in reference, f"metric {name} is not documented"
    return text


def start_waiting_rollout():
    """Leaves a rollout active, because only then do some metrics have a series."""
    os.environ["SLOTKEEPER_CLUSTER"] = "waiting"
    cli("cluster", "create", "waiting", "--driver=cache", "--author-may-approve=true", "--overlap=1h", "--probe=tcp")
    for host in ("127.0.0.1", "127.0.0.2"):
        # A new server must pass the probe, from the proposal to the verdict.
        with socket.create_server((host, port := free_port())):
            plan = cli("plan", "create", f"--add={host}:{port}")["plan"]
            acks = [f"--ack={name}" for name in plan["required_acks"]]
            cli("plan", "approve", plan["id"], "--digest", plan["digest"], *acks)
            run(BINARY, "plan", "start", plan["id"], "--yes", *(["--watch"] if host == "127.0.0.1" else []))


def check_metric_list(text):
    """Compares the name, type and labels of each metric with the committed list."""
    lines = []
    for name, kind in sorted(re.findall(r"# TYPE (slotkeeper_\w+) (\w+)", text)):
        series = re.findall(rf"^{name}(?:_count)?(?:{{(.*)}})? ", text, re.MULTILINE)
        assert series, f"metric {name} has no series, so its labels are unknown"
        labels = {label for labels in series for label in re.findall(r'(\w+)="', labels)}
        lines.append(" ".join([name, kind, *sorted(labels)]) + "\n")
    reference = (ROOT / "docs/reference/monitoring.md").read_text().split("## Logs")[0]
    for cell in re.findall(r"^\| (`.*?) \|", reference, re.MULTILINE):
        for name in re.findall(r"`(\w+)`", cell):
            assert f"# TYPE slotkeeper_{name} " in text, f"the documented metric {name} is missing"
    path = ROOT / "tests/fixtures/metrics.txt"
    if "SLOTKEEPER_BLESS" in os.environ:
        path.write_text("".join(lines))
    assert path.read_text() == "".join(lines), "the metrics changed; run `SLOTKEEPER_BLESS=1 make test-monitoring`"


def print_log_on_failure(error_type, *_):
    if error_type and "controller" in servers.processes:
        print(servers.processes["controller"].log.read_text())


def main():
    with servers:
        os.chdir(servers.enter_context(tempfile.TemporaryDirectory()))
        servers.push(print_log_on_failure)
        address = start_controller()
        token = create_token("prometheus")
        prometheus = Prometheus(address, token)
        for cluster in SERVERS:
            check_rollout(prometheus, cluster)
        check_maintenance(prometheus)
        check_rules(prometheus)
        check_dashboard(prometheus)
        start_waiting_rollout()
        check_metric_list(check_exposition(address, token, {"maintained", "waiting", *SERVERS}))
        check_exposition(address, create_token("team", "--clusters=classic"), {"classic"})
    print("monitoring: ok")


if __name__ == "__main__":
    main()
