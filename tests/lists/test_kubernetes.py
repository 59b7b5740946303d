"""Tests sync-from-kubernetes, its manifests and their guide against a real control plane.

There is no kubelet. The tests report the status of pods, and run their commands as local processes.
"""

import base64
import json
import re
import secrets
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from controller import (
    BINARY,
    CLUSTER_URL,
    ROOT,
    ControllerTest,
    Processes,
    create_certificate,
    eventually,
    ipv4,
    ipv6,
)

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
CONTROL_PLANE = Path("/run/control-plane")
ADMIN_TOKEN = secrets.token_hex()


def setUpModule():
    CONTROL_PLANE.mkdir()
    processes = unittest.enterModuleContext(Processes(CONTROL_PLANE))
    create_certificate(CONTROL_PLANE, "IP:127.0.0.1,IP:::1")
    (CONTROL_PLANE / "tokens").write_text(f"{ADMIN_TOKEN},admin,admin,system:masters\n")
    write_kubeconfig(CONTROL_PLANE / "config", "default")

    def start(command):
        return processes.spawn(command.split()[0], *command.split())

    start("etcd --data-dir=etcd")
    server = start("""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=:: --advertise-address=10.1.0.1
        --tls-cert-file=server.pem --tls-private-key-file=server.key --endpoint-reconciler-type=none
        --service-cluster-ip-range=10.96.0.0/24,fd01::/112 --token-auth-file=tokens --authorization-mode=RBAC
        --service-account-issuer=https://localhost --service-account-key-file=ca.pem
        --service-account-signing-key-file=ca.key""")

    def is_ready():
        assert server.child.poll() is None, server.log.read_text()
        command = ["kubectl", "--kubeconfig=config", "--cache-dir=cache", "get", "--raw=/readyz"]
        return subprocess.run(command, cwd=CONTROL_PLANE, capture_output=True).returncode == 0

    eventually(is_ready, "the API server")
    # Three pods then need two slices for each family.
    start("""kube-controller-manager --kubeconfig=config --leader-elect=false --secure-port=0
        --max-endpoints-per-slice=2 --controllers=deployment,replicaset,serviceaccount,endpointslice""")


def write_kubeconfig(path, namespace):
    cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": f"{CONTROL_PLANE}/ca.pem"}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": ADMIN_TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": namespace}}],
        "current-context": "test",
    }
    path.write_text(json.dumps(config))


def build_endpoint(number, **conditions):
    return {"addresses": [ipv4(number)], "conditions": conditions}


class KubernetesTest(ControllerTest):
    def setUp(self):
        """Follows the guide in a new namespace."""
        super().setUp()
        self.namespace = f"test-{secrets.token_hex(4)}"
        write_kubeconfig(self.directory / "config", self.namespace)
        self.env |= {"KUBECONFIG": "config", "DATABASE_URL": "postgres://counter@127.0.0.1:5432"}
        self.kubectl(f"create namespace {self.namespace}")
        self.kubectl(f"label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")
        (self.directory / "examples").symlink_to(ROOT / "examples")
        guide = (ROOT / "docs/how-to/worker-lists.md").read_text()
        self.execute("bash", "-ec", "".join(re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)))

        self.sync_pod = self.wait_for_pods("counter-sync", 1)[0]
        self.sync_command, self.sync_env = self.prepare_container(self.sync_pod, ipv4(5))
        self.sync_env |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "6443"}
        ACCOUNT.mkdir(parents=True, exist_ok=True)
        shutil.copy(CONTROL_PLANE / "ca.pem", ACCOUNT / "ca.crt")
        (ACCOUNT / "namespace").write_text(self.namespace)
        self.renew_token()

    def kubectl(self, arguments, *more, **options):
        return self.execute("kubectl", *arguments.split(), *more, **options)

    def get(self, arguments):
        return json.loads(self.kubectl(f"get {arguments} -o json"))

    def wait_for_pods(self, app, count):
        return eventually(lambda: len(pods := self.get(f"pods -l app={app}")["items"]) == count and pods, "the pods")

    def renew_token(self):
        (ACCOUNT / "token").write_text(self.kubectl("create token", self.sync_pod["spec"]["serviceAccountName"]))

    def prepare_container(self, pod, address):
        """Writes the volumes of a pod, and returns the command and the environment of its container."""
        (container,) = pod["spec"]["containers"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        for mount in container["volumeMounts"]:
            path, source = Path(mount["mountPath"]), volumes[mount["name"]].get("configMap")
            if path == ACCOUNT:
                continue
            shutil.rmtree(path, ignore_errors=True)
            path.mkdir()
            for name, text in self.get(f"configmap {source['name']}")["data"].items() if source else []:
                (path / name).write_text(text)
                (path / name).chmod(source["defaultMode"])

        def resolve(source):
            if secret := source.get("secretKeyRef"):
                return base64.b64decode(self.get(f"secret {secret['name']}")["data"][secret["key"]]).decode()
            return {"status.podIP": address}[source["fieldRef"]["fieldPath"]]

        env = {item["name"]: item.get("value") or resolve(item["valueFrom"]) for item in container["env"]}
        command = container["command"] + container.get("args", [])
        command = [re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], part) for part in command]
        return command, env | {"PATH": f"{self.env['PATH']}:{Path(BINARY).absolute().parent}"}

    def start_container(self, name, command, env):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        return self.enterContext(Processes(directory, env)).spawn(name, *command)

    def report_status(self, pod, number, is_ready=True):
        status = {"phase": "Running", "podIP": ipv4(number), "podIPs": [{"ip": ipv4(number)}, {"ip": ipv6(number)}]}
        status["conditions"] = [{"type": "Ready", "status": str(is_ready)}]
        self.kubectl(f"patch pod {pod['metadata']['name']} --subresource=status -p", json.dumps({"status": status}))

    def schedule_workers(self):
        """Returns the pods of the workers. Only pods on a node get endpoints."""
        pods = self.wait_for_pods("counter", 3)
        objects = [{"apiVersion": "v1", "kind": "Node", "metadata": {"name": self.namespace}}]
        for pod in pods:
            metadata, target = {"name": pod["metadata"]["name"]}, {"kind": "Node", "name": self.namespace}
            objects.append({"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": target})
        self.kubectl("create -f -", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
        return pods

    def write_slice(self, name, endpoints, service="manual"):
        body = {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4",
            "ports": [{"name": "metrics", "port": 9100}, {"name": "http", "port": 9000}],
            "endpoints": endpoints,
        }
        self.kubectl("apply -f -", text=json.dumps(body))

    def try_sync(self, service="manual", port="http", **env):
        return self.attempt("/run/scripts/sync-from-kubernetes", service, port, CLUSTER_URL, env=self.sync_env | env)

    def sync(self):
        result = self.try_sync()
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def wait_for_workers(self, hosts):
        eventually(lambda: set(self.read_owners().values()) == set(hosts), f"the workers {hosts}")
        self.assert_workers(hosts)

    def test_pods_join_and_leave_while_the_token_rotates(self):
        self.start_workers([family(number) for family in (ipv4, ipv6) for number in (1, 2, 3)])
        pods = self.schedule_workers()
        for number, pod in enumerate(pods, 1):
            self.report_status(pod, number, is_ready=number != 3)
        loop = self.start_container("sync", self.sync_command, self.sync_env)
        self.wait_for_workers([ipv4(1), ipv4(2)])

        (ACCOUNT / "token").write_text("expired")
        eventually(lambda: "Unauthorized" in loop.log.read_text(), "the refusal of the old token")
        self.renew_token()
        self.report_status(pods[2], 3)
        self.wait_for_workers([ipv4(1), ipv4(2), ipv4(3)])

        # Without a kubelet, the pod stays terminating. Its worker still passes the probes.
        self.kubectl(f"delete pod {pods[0]['metadata']['name']} --wait=false")
        self.wait_for_workers([ipv4(2), ipv4(3)])
        loop.child.terminate()
        eventually(lambda: loop.child.poll() is not None, "the end of the loop")

    def test_ipv6_pods_are_listed_in_brackets(self):
        self.start_workers([family(number) for family in (ipv4, ipv6) for number in (1, 2, 3)])
        for number, pod in enumerate(self.schedule_workers(), 1):
            self.report_status(pod, number)
        env = self.sync_env | {"POD_IP": ipv6(5), "KUBERNETES_SERVICE_HOST": "::1"}
        self.start_container("sync", self.sync_command, env)
        self.wait_for_workers([ipv6(1), ipv6(2), ipv6(3)])

    def test_slices_are_merged_and_a_moving_endpoint_stays(self):
        self.start_workers(map(ipv4, range(1, 6)))
        leaving = [build_endpoint(3, ready=False), build_endpoint(4, ready=True, terminating=True)]
        self.write_slice("a", [build_endpoint(1), build_endpoint(2, ready=True), *leaving])
        self.write_slice("b", [build_endpoint(1, ready=True), build_endpoint(2, ready=False)])
        self.write_slice("other", [build_endpoint(5)], service="other")
        self.sync()
        self.assert_workers([ipv4(1), ipv4(2)])

        before = self.read_owners()
        for name, endpoints in [("b", None), ("a", [build_endpoint(1)]), ("b", [build_endpoint(2)])]:
            self.write_slice(name, endpoints)
            self.sync()
            self.assertEqual(self.read_owners(), before)

        self.write_slice("b", None)
        self.sync()
        self.set_time(60)
        self.sync()
        self.assert_workers([ipv4(1)])
        self.write_slice("b", [build_endpoint(2)])
        self.sync()
        self.assert_workers([ipv4(1), ipv4(2)])

    def test_failed_or_empty_answer_drains_nobody(self):
        self.start_workers([ipv4(1)])
        self.write_slice("a", [build_endpoint(1)])
        self.sync()

        def assert_failure(error, **options):
            result = self.try_sync(**options)
            self.assertEqual(result.returncode, 1)
            self.assertIn(error, result.stderr)
            self.assert_workers([ipv4(1)])

        assert_failure("the Service typo has no IPv4 endpoint", service="typo")
        assert_failure("with a port named typo", port="typo")
        assert_failure("cannot list the EndpointSlices", KUBERNETES_SERVICE_PORT="6444")
        self.write_slice("a", [build_endpoint(1, ready=False)])
        assert_failure("no worker is ready")
        self.kubectl("delete rolebinding counter-sync")
        eventually(lambda: "forbidden" in self.try_sync().stderr, "the loss of the role")
        assert_failure("forbidden")

    def test_tokens_stay_out_of_process_arguments(self):
        self.start_workers([ipv4(1)])
        self.write_slice("a", [build_endpoint(1)])
        for name in ("curl", "jq"):
            self.replace_command(name, f'echo "$@" >>arguments; exec {shutil.which(name)} "$@"')
        self.sync()
        arguments = (self.directory / "arguments").read_text()
        self.assertRegex(arguments, "(?s)/endpointslices.*/nodes.*/plans")
        self.assertNotIn(self.sync_env["OPERATOR_TOKEN"], arguments)
        self.assertNotIn((ACCOUNT / "token").read_text().strip(), arguments)

    def test_example_worker_starts_as_its_manifest_says(self):
        pod = self.wait_for_pods("counter", 3)[0]
        (container,) = pod["spec"]["containers"]
        for pod_ip, host in [(ipv4(1), ipv4(1)), (ipv6(1), f"[{ipv6(1)}]")]:
            self.start_container("counter", *self.prepare_container(pod, pod_ip))
            address = f"{host}:{container['ports'][0]['containerPort']}"
            self.check_worker(address, container["readinessProbe"]["httpGet"]["path"])

    def check_worker(self, address, readiness_path):
        def fetch(path):
            return self.attempt("curl", "-s", "-H", f"Slotkeeper-Node: {address}", f"http://{address}{path}").stdout

        # The worker checks its database last, so it has accepted its address, and has reached the controller.
        eventually(lambda: "cannot use the database" in fetch("/"), "the worker's topology")
        self.assertEqual(fetch(readiness_path), "ok\n")
