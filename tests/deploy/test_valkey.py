"""Applies the Valkey example to a real control plane, and runs its pods with their hooks and probes."""

import itertools
import json
import re
import socket
import subprocess
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

from kubernetes import Kubelet, start_control_plane
from support import ENV, ROOT, Process, container, directory, eventually, guide_commands, run

EXAMPLE = ROOT / "deploy/examples/valkey"
DOMAIN = "valkey.valkey.svc.cluster.local"
CONTROLLER = "slotkeeper.slotkeeper.svc.cluster.local"
GATEWAY = "10.0.4.1"
PASSWORD = "example"
HOSTS_FILE_BYTES = 4096


class Network:
    """A bridge with one namespace and one new address per pod, and a hosts file in place of DNS."""

    def __init__(self, add_cleanup):
        self.numbers = itertools.count(2)
        self.records = {"localhost": "127.0.0.1"}
        self.lock = threading.Lock()
        self.hosts = directory() / "hosts"
        self.hosts.touch()
        self.publish(CONTROLLER, GATEWAY)
        run("mount", "--bind", self.hosts, "/etc/hosts")
        add_cleanup(run, "umount", "/etc/hosts")
        # Without an address of its own, a bridge uses that of a port, which can disappear.
        run("ip", "link", "add", "name", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        add_cleanup(run, "ip", "link", "delete", "pods")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "pods")

    def publish(self, host, address):
        # One write of a constant size, so that no reader finds the file truncated.
        with self.lock, self.hosts.open("r+") as file:
            self.records[host] = address
            file.write("".join(f"{ip} {name}\n" for name, ip in self.records.items()).ljust(HOSTS_FILE_BYTES))

    def attach(self, host, cleanup):
        """Returns a new address for `host`, and the command prefix that enters its namespace."""
        with self.lock:
            number = next(self.numbers)
            name, address = f"pod{number}", f"10.0.4.{number}"
            run("ip", "netns", "add", name)
        cleanup.callback(run, "ip", "netns", "delete", name)
        run("sh", "-ec", f"""ip link add name {name} up master pods type veth peer name eth0 netns {name}
            ip -n {name} address add {address}/24 dev eth0
            ip -n {name} link set eth0 up
            ip -n {name} link set lo up""")
        self.publish(host, address)
        return address, ["nsenter", f"--net=/run/netns/{name}"]


class Stop(NamedTuple):
    """The state of a pod between its preStop hook and SIGTERM."""

    pod: str
    role: str
    maintenance: list


class HookKubelet(Kubelet):
    """Runs each pod in a thread: init containers, exec probes, and the preStop hook before SIGTERM."""

    def __init__(self, namespace, network, list_maintenance):
        super().__init__(namespace)
        self.network, self.list_maintenance = network, list_maintenance
        self.stops = []
        self.logs = {}  # the output of the hook and probes of the latest pod, by pod name
        self.workers = {}  # by pod UID

    def run(self):
        with ThreadPoolExecutor(max_workers=32) as pool:
            while not self.stopping.wait(0.5):
                for uid, pod in self.pods().items():
                    if uid not in self.workers:
                        self.workers[uid] = pool.submit(self.run_pod, pod)

    def stop(self):
        super().stop()
        for worker in self.workers.values():
            worker.result()

    def run_pod(self, pod):
        name, uid, (spec,) = pod["metadata"]["name"], pod["metadata"]["uid"], pod["spec"]["containers"]
        # The API server deletes a pod without a node at once.
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": {"name": "machine"}}
        self.api(f"pods/{name}/binding", binding, "POST")
        with ExitStack() as cleanup:
            address, enter = self.network.attach(f"{name}.{DOMAIN}", cleanup)
            volumes = {volume["name"]: self.volume(pod, volume) for volume in pod["spec"]["volumes"]}
            for init in pod["spec"]["initContainers"]:
                run(*enter, *self.prepare(pod, init, address, volumes)[0], *init["command"])
            prefix, command = self.prepare(pod, spec, address, volumes)
            prefix = enter + prefix
            server = Process(f"{name}-{address}", prefix + command)
            cleanup.callback(server.stop)
            self.logs[name] = server.log.with_suffix(".hooks.log")
            self.logs[name].write_text("")
            grace_seconds = self.probe_until_deleted(pod, prefix)
            if grace_seconds is None:
                return
            hook = spec["lifecycle"]["preStop"]["exec"]["command"]
            self.execute(prefix, hook, grace_seconds, name)
            role = run(*prefix, "valkey-cli", "role").split()[0]
            self.stops.append(Stop(name, role, self.list_maintenance()))
        self.api(f"pods/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}, "DELETE")

    def prepare(self, pod, spec, address, volumes):
        """Returns the command prefix that enters a container, and the container's own command."""
        fields = {"metadata.name": pod["metadata"]["name"], "status.podIP": address}
        env = {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)

        for entry in spec.get("env", []):
            source = entry.get("valueFrom")
            env[entry["name"]] = self.resolve(source, fields) if source else expand(entry["value"])
        mounts = [(volumes[m["name"]], m["mountPath"], m.get("readOnly")) for m in spec["volumeMounts"]]
        mounts.append((self.network.hosts, "/etc/hosts", True))
        if not spec["image"].startswith("slotkeeper:"):
            mounts.append((directory(), "/usr/local/bin", True))
        user = [pod["spec"]["securityContext"][key] for key in ("runAsUser", "runAsGroup")]
        command = [expand(word) for word in spec["command"] + spec.get("args", [])]
        return container(pod["metadata"]["name"], user, mounts, env, {}), command

    def execute(self, prefix, command, timeout_seconds, name):
        """Returns whether a hook or probe of the pod `name` succeeds."""
        with self.logs[name].open("a") as log:
            command = [*prefix, "timeout", str(timeout_seconds), *command]
            return subprocess.run(command, env=ENV, stdin=subprocess.DEVNULL, stdout=log, stderr=log).returncode == 0

    def probe_until_deleted(self, pod, prefix):
        """Reports the pod's readiness. Returns the grace period of its deletion, or None at the end of the test."""
        name, (spec,) = pod["metadata"]["name"], pod["spec"]["containers"]
        kind = "startupProbe"
        while not self.stopping.wait(spec[kind]["periodSeconds"]):
            passed = self.execute(prefix, spec[kind]["exec"]["command"], spec[kind]["timeoutSeconds"], name)
            ready = passed and kind == "readinessProbe"
            kind = "readinessProbe" if passed else kind
            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
            metadata = self.api(f"pods/{name}/status", {"status": status})["metadata"]
            if "deletionTimestamp" in metadata:
                return metadata["deletionGracePeriodSeconds"]
        return None


class Client:
    """A minimal cluster client that follows redirects."""

    def __init__(self):
        self.host, self.streams = f"valkey-0.{DOMAIN}", {}

    def close(self):
        while self.streams:
            self.streams.popitem()[1].close()

    def send(self, command):
        if self.host not in self.streams:
            with socket.create_connection((self.host, 6379), timeout=2) as connection:
                self.streams[self.host] = connection.makefile("rwb")
            self.send(f"AUTH {PASSWORD}")
        stream = self.streams[self.host]
        stream.write(f"{command}\r\n".encode())
        stream.flush()
        reply = stream.readline().decode().strip()
        if not reply:
            raise ConnectionError(f"{self.host} closed the connection")
        return reply

    def call(self, command):
        """Returns the first line of the reply."""
        reply = self.send(command)
        for _ in range(5):
            if not reply.startswith(("-MOVED", "-ASK")):
                break
            self.host = reply.split()[2].split(":")[0]
            if reply.startswith("-ASK"):
                self.send("ASKING")
            reply = self.send(command)
        return reply


class Writer(threading.Thread):
    """Writes new keys, and records those that a server acknowledges."""

    def __init__(self):
        super().__init__()
        self.keys = []
        self.stopping = threading.Event()

    def run(self):
        client = Client()
        for number in itertools.count():
            if self.stopping.wait(0.002):
                return client.close()
            try:
                if client.call(f"SET key:{number} value") == "+OK":
                    self.keys.append(f"key:{number}")
            except OSError:
                client.close()
                client.host = f"valkey-{number % 6}.{DOMAIN}"

    def stop(self):
        self.stopping.set()
        self.join()


class Valkey(unittest.TestCase):
    def setUp(self):
        start_control_plane(self.addCleanup)
        network = Network(self.addCleanup)
        self.files = directory()
        self.env = ENV | {"IMAGE": "slotkeeper", "SLOTKEEPER_ENDPOINT": f"https://{CONTROLLER}:7373"}
        self.env |= {"SLOTKEEPER_CACERT": "ca.pem", "SLOTKEEPER_TOKEN_FILE": "admin.token"}
        self.env |= {"SLOTKEEPER_CLUSTER": "valkey"}
        self.sh(f"""umask 077
            ln -s {ROOT}/deploy .
            echo {PASSWORD} > redis.password
            printf '[redis]\\npassword_file = "%s"\\nallow_networks = ["10.0.4.0/24"]' $PWD/redis.password > config.toml
            slotkeeper init --certs-only --dir . --host {CONTROLLER}""")
        controller = Process("valkey-controller", f"""slotkeeper serve --listen={GATEWAY}:7373
            --config={self.files}/config.toml --data-dir={self.files}/data --admin-token-file={self.files}/admin.token
            --tls-cert-file={self.files}/server.pem --tls-key-file={self.files}/server.key""".split())
        self.addCleanup(controller.stop)
        eventually(lambda: self.sh("slotkeeper cluster list"))
        self.kubelet = HookKubelet("valkey", network, self.list_maintenance)
        self.kubelet.start()
        self.addCleanup(self.kubelet.stop)

    def sh(self, script):
        return run("bash", "-euo", "pipefail", "-c", script, env=self.env, cwd=self.files)

    def list(self, noun):
        return [json.loads(line) for line in self.sh(f"slotkeeper {noun} list -o jsonl").splitlines()]

    def list_maintenance(self):
        """Returns the pod and the state of each maintenance."""
        return [(entry["addresses"][0].split(".")[0], entry["state"]) for entry in self.list("maintenance")]

    def run_with_review(self, script):
        """Runs a script that ends with `slotkeeper apply`, and approves its plan with another token."""
        with ThreadPoolExecutor() as pool:
            result = pool.submit(self.sh, script)
            while not result.done():
                time.sleep(1)
                if "valkey" in self.sh("slotkeeper cluster list"):
                    for plan in self.list("plan"):
                        if plan["state"] == "proposed":
                            self.approve(plan["id"])
            result.result()

    def approve(self, plan_id):
        plan = json.loads(self.sh(f"slotkeeper plan show {plan_id} -o json"))
        acks = " ".join(f"--ack={check['code']}" for check in plan["checks"] if check.get("needs_ack"))
        self.sh(f"slotkeeper --token-file reviewer.token plan approve {plan_id} --digest {plan['digest']} {acks}")

    def apply(self, pods, options=""):
        text = (EXAMPLE / "cluster.toml").read_text()
        (self.files / "cluster.toml").write_text(text.replace("{0..5}", f"{{0..{pods - 1}}}"))
        self.run_with_review(f"slotkeeper apply -f cluster.toml --yes {options}")
        self.assertEqual(len(self.list("node")), pods)

    def wait_for_pods(self, count, replaced=frozenset()):
        """Waits until there are `count` pods, all of them are ready, and none has one of the `replaced` UIDs."""

        def is_settled():
            pods = self.kubelet.pods()
            ready = [pod for pod in pods.values() if is_ready(pod)]
            return len(ready) == len(pods) == count and not pods.keys() & replaced

        eventually(is_settled, f"{count} ready pods", 300)

    def count_allowed_evictions(self):
        return int(self.sh("kubectl -n valkey get pdb/valkey -o jsonpath={.status.disruptionsAllowed}"))

    def scale(self, count):
        self.sh(f"kubectl -n valkey scale statefulset/valkey --replicas={count}")
        self.wait_for_pods(count)

    def restart(self, command):
        """Runs a kubectl command, waits until the pods that it stops are back, and returns their stops."""
        self.kubelet.stops.clear()
        pods = self.kubelet.pods()
        named = {uid for uid, pod in pods.items() if pod["metadata"]["name"] in command.split()}
        self.sh(f"kubectl -n valkey {command}")
        self.wait_for_pods(len(pods), named or pods.keys())
        self.assertEqual(self.list_maintenance(), [])
        return self.kubelet.stops

    def test_pods_restart_and_scale_without_losing_writes(self):
        self.sh("umask 077; slotkeeper token create reviewer --role approver > reviewer.token")
        self.run_with_review(guide_commands("kubernetes.md", "Run Valkey in a StatefulSet"))
        self.assertEqual([shard["slots"] > 0 for shard in self.list("shard")], [True] * 3)
        # The API server warns about each existing pod that violates the standard.
        self.sh("kubectl label namespace valkey pod-security.kubernetes.io/enforce=restricted --warnings-as-errors")
        self.wait_for_pods(6)
        writer = Writer()
        writer.start()
        self.addCleanup(writer.stop)

        # Each pod stops as a replica, after the maintenance of the previous pod has ended.
        names = [f"valkey-{ordinal}" for ordinal in reversed(range(6))]
        stops = self.restart("rollout restart statefulset/valkey")
        self.assertEqual(stops, [Stop(name, "slave", [(name, "granted")]) for name in names])

        # The disruption budget does not apply to deletions, so only the hook keeps a copy of the shard running.
        stops = self.restart("delete pod valkey-0 valkey-1 --wait=false")
        self.assertEqual(len(stops), 2)
        for stop in stops:
            self.assertEqual(stop.role, "slave")
            self.assertEqual([pod for pod, state in stop.maintenance if state == "granted"], [stop.pod])

        # A pod that returns without its volume blocks evictions until its former node is removed.
        del self.kubelet.volumes[self.kubelet.api("persistentvolumeclaims/data-valkey-4")["metadata"]["uid"]]
        self.sh("kubectl -n valkey delete pod valkey-4")
        eventually(lambda: re.search("still waiting.*wrong-identity", self.kubelet.logs["valkey-4"].read_text()))
        self.assertEqual(self.count_allowed_evictions(), 0)
        plan = re.search(r"\bp-\w{8}", self.sh(f"slotkeeper node remove valkey-4.{DOMAIN}:6379 --yes"))[0]
        self.approve(plan)
        self.sh(f"slotkeeper plan start {plan} --yes --watch")
        self.apply(6)
        eventually(lambda: self.count_allowed_evictions() == 1)

        # A pod that has not joined needs no maintenance, and neither does one that was removed.
        self.scale(8)
        self.assertEqual(self.restart("delete pod valkey-7 --wait=false"), [Stop("valkey-7", "master", [])])
        self.apply(8)
        self.assertEqual([shard["slots"] for shard in self.list("shard")], [4096] * 4)
        self.apply(6, "--prune")
        self.assertEqual(self.restart("delete pod valkey-7 --wait=false"), [Stop("valkey-7", "master", [])])
        self.scale(6)
        self.assertEqual(self.list_maintenance(), [])
        eventually(lambda: self.sh("slotkeeper check"))

        writer.stop()
        client = Client()
        self.addCleanup(client.close)
        self.assertGreater(len(writer.keys), 1000)
        self.assertEqual([key for key in writer.keys if client.call(f"EXISTS {key}") != ":1"], [])


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)
