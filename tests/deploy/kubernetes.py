"""A real Kubernetes control plane, and a substitute for the kubelet that runs pods as local processes."""

import base64
import json
import os
import re
import secrets
import ssl
import threading
from collections import defaultdict
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from support import Process, container, directory, eventually, run

TOKEN = secrets.token_hex()
# Like the kubelet's probes, these requests do not verify certificates.
HTTP = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl._create_unverified_context()))


def start_control_plane(add_cleanup):
    files = directory()
    (files / "tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")
    run("openssl", "genrsa", "-out", files / "key")
    run("kubectl", "config", "set-cluster", "test", "--server=https://127.0.0.1:6443", "--insecure-skip-tls-verify")
    run("kubectl", "config", "set-credentials", "test", "--token", TOKEN)
    run("kubectl", "config", "set-context", "test", "--cluster=test", "--user=test")
    run("kubectl", "config", "use-context", "test")

    def start(command):
        add_cleanup(Process(command.split()[0], command.split()).stop)

    start(f"etcd --data-dir={files}/etcd")
    start(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --cert-dir={files}
        --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24
        --token-auth-file={files}/tokens --authorization-mode=RBAC --service-account-issuer=https://localhost
        --service-account-key-file={files}/key --service-account-signing-key-file={files}/key""")
    eventually(lambda: run("kubectl", "get", "--raw=/readyz"))
    start("""kube-controller-manager --kubeconfig=/run/.kube/config --leader-elect=false --secure-port=0
        --controllers=statefulset,disruption,serviceaccount,pvc-protection,garbagecollector""")


def address(pod):
    return f"127.0.1.{int(pod['metadata']['name'].rsplit('-', 1)[1]) + 1}"


def probe(pod, kind):
    spec = pod["spec"]["containers"][0]
    get = spec[kind]["httpGet"]
    port = next(port["containerPort"] for port in spec["ports"] if port["name"] == get["port"])
    try:
        HTTP.open(f"{get['scheme']}://{address(pod)}:{port}{get['path']}", timeout=30).close()
        return True
    except OSError:
        return False


class Kubelet(threading.Thread):
    """Starts the pods of a namespace, updates their volumes and reports their readiness. Never restarts a process."""

    def __init__(self, namespace):
        super().__init__()
        self.namespace = namespace
        self.processes = {}  # by pod UID
        self.volumes = defaultdict(directory)
        self.stopping = threading.Event()

    def api(self, path, body=None, method="PATCH"):
        """Sends `body` with `method`, or a GET request if there is no body."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
        url = f"https://127.0.0.1:6443/api/v1/namespaces/{self.namespace}/{path}"
        request = Request(url, body and json.dumps(body).encode(), headers, method=method if body else "GET")
        with HTTP.open(request, timeout=60) as response:
            return json.load(response)

    def pods(self):
        return {pod["metadata"]["uid"]: pod for pod in self.api("pods")["items"]}

    def stop(self):
        self.stopping.set()
        self.join()
        for process in self.processes.values():
            process.stop()

    def run(self):
        while not self.stopping.wait(1):
            pods = self.pods()
            for uid in self.processes.keys() - pods.keys():
                self.processes.pop(uid).stop()
            for uid, pod in pods.items():
                try:
                    self.sync(uid, pod)
                except OSError as error:
                    print(f"retrying pod {pod['metadata']['name']}: {error}")

    def sync(self, uid, pod):
        name, spec = pod["metadata"]["name"], pod["spec"]["containers"][0]
        volumes = {volume["name"]: self.volume(pod, volume) for volume in pod["spec"]["volumes"]}
        if uid not in self.processes:
            fields = {"metadata.name": name}
            env = {e["name"]: e.get("value") or self.resolve(e["valueFrom"], fields) for e in spec["env"]}
            args = [re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], arg) for arg in spec["args"]]
            # The pods share one network interface, so each must listen on its own address.
            args = [arg.replace("0.0.0.0", address(pod)) for arg in args]
            mounts = [(volumes[m["name"]], m["mountPath"], m.get("readOnly")) for m in spec["volumeMounts"]]
            user = [pod["spec"]["securityContext"][key] for key in ("runAsUser", "runAsGroup")]
            command = container(name, user, mounts, env, self.hosts(pod)) + ["slotkeeper", *args]
            self.processes[uid] = Process(name, command)
        ready = all(probe(pod, kind) for kind in ("startupProbe", "livenessProbe", "readinessProbe"))
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
        self.api(f"pods/{name}/status", {"metadata": {"uid": uid}, "status": status})

    def resolve(self, source, fields):
        """Returns the value of an environment variable's `valueFrom`."""
        if reference := source.get("secretKeyRef"):
            return self.secret(reference["name"])[reference["key"]].decode()
        return fields[source["fieldRef"]["fieldPath"]]

    def hosts(self, pod):
        """Returns the DNS records of the Services that select `pod`. A cluster IP always leads to the first pod."""
        hosts = {}
        for service in self.api("services")["items"]:
            name, spec = service["metadata"]["name"], service["spec"]
            domain = f"{name}.{self.namespace}.svc.cluster.local"
            if spec["selector"].items() <= pod["metadata"]["labels"].items():
                hosts[domain] = "127.0.1.1"
                if name == pod["spec"]["subdomain"] and spec.get("publishNotReadyAddresses"):
                    hosts |= {f"{pod['metadata']['generateName']}{n}.{domain}": f"127.0.1.{n + 1}" for n in range(5)}
        return hosts

    def volume(self, pod, volume):
        uid, group = pod["metadata"]["uid"], pod["spec"]["securityContext"]["fsGroup"]
        (kind, source), = (item for item in volume.items() if item[0] != "name")
        path = self.volumes[uid, volume["name"]]
        if kind in ("emptyDir", "persistentVolumeClaim"):
            if uid not in self.processes:
                if source:
                    path = self.volumes[self.api(f"persistentvolumeclaims/{source['claimName']}")["metadata"]["uid"]]
                # Some storage drivers apply fsGroup recursively at every mount.
                run("chgrp", "-R", str(group), path)
                run("chmod", "-R", "g+rwX", path)
            return path
        if kind == "configMap":
            files = {key: text.encode() for key, text in self.api(f"configmaps/{source['name']}")["data"].items()}
        elif kind == "secret":
            files = self.secret(source["secretName"])
        else:
            files = {key: data for part in source["sources"] for key, data in self.secret(**part["secret"]).items()}
        if files != {file.name: file.read_bytes() for file in path.glob("..data/*")}:
            # The kubelet replaces all files at once by renaming the symbolic link `..data`.
            version = path / f"..{secrets.token_hex(4)}"
            version.mkdir()
            for key, data in files.items():
                (version / key).write_bytes(data)
                (version / key).chmod(source["defaultMode"])
                os.chown(version / key, 0, group)
                if not (path / key).is_symlink():
                    (path / key).symlink_to(f"..data/{key}")
            (path / "..new").symlink_to(version.name)
            (path / "..new").rename(path / "..data")
        return path

    def secret(self, name, items=None, optional=False):
        if optional and not self.api(f"secrets?fieldSelector=metadata.name={name}")["items"]:
            return {}
        files = {key: base64.b64decode(data) for key, data in self.api(f"secrets/{name}")["data"].items()}
        return {item["path"]: files[item["key"]] for item in items} if items else files
