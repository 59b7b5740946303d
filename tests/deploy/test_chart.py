"""Installs the Helm chart on a real control plane and runs the pods that the StatefulSet creates."""

import json
import socket
import ssl
import unittest

from kubernetes import Kubelet, probe, start_control_plane
from support import BINARY, ENV, ROOT, directory, eventually, guide_commands, run

CHART = "deploy/helm/slotkeeper"


class Chart(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        start_control_plane(cls.addClassCleanup)

    def use_namespace(self, namespace):
        self.files = directory()
        host = f"slotkeeper.{namespace}.svc.cluster.local"
        (self.files / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {host}\n")
        run("mount", "--bind", self.files / "hosts", "/etc/hosts")
        self.addCleanup(run, "umount", "/etc/hosts")
        self.env = ENV | {"IMAGE": "slotkeeper", "SLOTKEEPER_ENDPOINT": f"https://{host}:7373"}
        self.env |= {"SLOTKEEPER_CACERT": f"{self.files}/ca.pem", "SLOTKEEPER_TIMEOUT": "60s"}
        self.sh(f"""kubectl create namespace {namespace}
            kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted
            kubectl config set-context --current --namespace={namespace}""")
        self.kubelet = Kubelet(namespace)
        self.kubelet.start()
        self.addCleanup(self.kubelet.stop)

    def sh(self, script):
        return run("bash", "-euo", "pipefail", "-c", script, env=self.env)

    def upgrade(self, options=""):
        self.sh(f"helm upgrade slotkeeper {CHART} --reuse-values --wait {options}")

    def voters(self):
        members = map(json.loads, self.sh("slotkeeper member list -o jsonl").splitlines())
        return [member["id"] for member in members if member["role"] == "voter"]

    def evict(self, pod):
        body = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        path = f"/api/v1/namespaces/{self.kubelet.namespace}/pods/{pod}/eviction?dryRun=All"
        return self.sh(f"echo '{body}' | kubectl create --raw '{path}' -f -")

    def key_description(self, secret):
        certificate = self.kubelet.secret(secret)["tls.crt"].decode()
        return run("openssl", "x509", "-noout", "-text", input=certificate)

    def test_group_survives_upgrades_and_member_changes(self):
        self.use_namespace("slotkeeper")
        self.sh(guide_commands("kubernetes.md", "Install the chart"))
        notes = self.sh("helm get notes slotkeeper").split("another terminal:")[1].split("slotkeeper member list")[0]
        token = self.sh(f"cd {self.files}; {notes} printf $SLOTKEEPER_TOKEN")
        self.env["SLOTKEEPER_TOKEN"] = token
        self.assertEqual(self.voters(), [1, 2, 3])
        self.sh("slotkeeper cluster create kept --driver cache")
        for secret in ("api-ca", "api-tls", "peer-ca", "peer-tls"):
            self.assertIn("NIST CURVE: P-256", self.key_description(f"slotkeeper-{secret}"))

        # An upgrade renews the certificates without a restart.
        pods, certificate = self.kubelet.pods().keys(), ssl.get_server_certificate(("127.0.1.1", 7373))
        self.upgrade()
        eventually(lambda: ssl.get_server_certificate(("127.0.1.1", 7373)) != certificate)
        self.assertEqual(self.kubelet.pods().keys(), pods)
        with self.assertRaisesRegex(AssertionError, "identify the group"):
            self.upgrade("--set initialMembers=5")

        self.sh(guide_commands("kubernetes.md", "Replace a member"))
        self.assertEqual(self.voters(), [1, 2, 4])
        self.assertEqual(len(self.kubelet.pods().keys() & pods), 2)

        self.sh("""slotkeeper member add \
            --advertise-peer-address slotkeeper-3.slotkeeper-peers.slotkeeper.svc.cluster.local:7474 |
            kubectl create secret generic slotkeeper-join --from-file=join.token=/dev/stdin""")
        self.upgrade("--set addedMembers=1")
        self.sh("slotkeeper member promote 5; kubectl delete secret slotkeeper-join")
        self.assertEqual(self.voters(), [1, 2, 4, 5])
        self.sh("slotkeeper member remove 5 --yes")
        self.upgrade("--set addedMembers=0")

        # The guide's example values restart every pod.
        values = (ROOT / "docs/how-to/kubernetes.md").read_text().split("```yaml")[1].split("serviceMonitor:")[0]
        (self.files / "values").write_text(values)
        self.sh("kubectl create secret generic redis-credentials --from-literal=redis.password=example")
        pods = self.kubelet.pods().keys()
        self.upgrade(f"-f {self.files}/values")
        self.sh("kubectl rollout status statefulset/slotkeeper")
        self.assertFalse(self.kubelet.pods().keys() & pods)

        self.sh(f"helm get values slotkeeper -o yaml > {self.files}/values; helm uninstall slotkeeper")
        eventually(lambda: not self.kubelet.processes)
        self.sh(f"helm install slotkeeper {CHART} -f {self.files}/values --wait")
        self.assertEqual(self.kubelet.secret("slotkeeper-admin")["token"].decode(), token)
        self.assertIn("kept", self.sh("slotkeeper cluster list"))

    def test_supplied_secrets_work_and_reads_survive_quorum_loss(self):
        self.use_namespace("supplied")
        self.env["SLOTKEEPER_TOKEN"] = "sk_first_" + "7" * 32
        self.sh(f"""cd {self.files}
            slotkeeper init --certs-only --dir . \
              --host 'slotkeeper.supplied.svc.cluster.local,*.slotkeeper-peers.supplied.svc.cluster.local'
            for name in server peer; do
              kubectl create secret generic $name --from-file=tls.crt=$name.pem,tls.key=$name.key,ca.crt=ca.pem
            done
            kubectl create secret generic token --from-literal=token=$SLOTKEEPER_TOKEN
            kubectl create secret generic webhook --from-literal=url=http://127.0.0.1:8099/hidden \
              --from-literal=secret=whsec_{"A" * 32}
            helm install slotkeeper {ROOT / CHART} --wait --set image.repository=$IMAGE \
              --set webhook.existingSecret=webhook \
              --set adminToken.existingSecret=token,tls.api.existingSecret=server,tls.peer.existingSecret=peer \
              --set 'podLabels.a=b,podAnnotations.a=b,nodeSelector.a=b,tolerations[0].operator=Exists' \
              --set 'extraEnv[0].name=A,extraEnv[0].value=b,imagePullSecrets[0].name=a,persistence.storageClass=a'""")
        self.assertNotIn("kind: Secret", self.sh("helm get manifest slotkeeper"))
        self.assertEqual(self.voters(), [1, 2, 3])
        self.sh("slotkeeper cluster create default --driver cache --probe off")
        curl = "curl -so /dev/null -w %{http_code} --cacert $SLOTKEEPER_CACERT $SLOTKEEPER_ENDPOINT"
        topology = curl + "/v1/clusters/default/topology --oauth2-bearer ${SLOTKEEPER_TOKEN}"
        eventually(lambda: self.sh(topology) == "200")
        self.assertEqual(self.sh(topology + "8"), "401")

        self.assertNotIn("/hidden", self.sh("kubectl get configmaps,statefulsets -o yaml"))
        with socket.create_server(("127.0.0.1", 8099)) as receiver:
            receiver.settimeout(120)
            self.sh("slotkeeper plan create --add cache:1")
            with receiver.accept()[0] as connection, connection.makefile() as stream:
                # The controller closes the connection when its request times out.
                request = stream.read()
        self.assertIn("POST /hidden ", request)
        self.assertIn("https://slotkeeper.supplied.svc.cluster.local:7373/ui/clusters/default/plans/", request)

        first, second, third = self.kubelet.pods()
        eventually(lambda: self.evict("slotkeeper-0"))
        self.kubelet.processes[third].stop()
        self.sh("kubectl wait pdb/slotkeeper --for=jsonpath={.status.currentHealthy}=2 --timeout=2m")
        with self.assertRaisesRegex(AssertionError, "disruption budget"):
            self.evict("slotkeeper-0")

        self.kubelet.processes[second].stop()
        eventually(lambda: self.sh(curl + "/readyz") == "503")
        for kind in ("livenessProbe", "readinessProbe"):
            self.assertTrue(probe(self.kubelet.pods()[first], kind), kind)
        self.assertEqual(self.sh(topology), "200")

    def test_network_policy_opens_the_peer_port_only_to_the_group(self):
        # No network plugin enforces the policy here, so the API server evaluates its selectors.
        self.use_namespace("policy")
        self.sh(f"helm install slotkeeper {CHART} --wait --set image.repository=$IMAGE")
        self.assertEqual(self.sh("kubectl get networkpolicies -o name"), "")
        self.upgrade("--set networkPolicy.enabled=true")
        self.kubelet.stop()
        self.sh(f"helm install other {CHART} --set image.repository=$IMAGE")
        eventually(lambda: len(self.kubelet.pods()) == 6)

        def select(selector):
            labels = ",".join(map("=".join, selector["matchLabels"].items()))
            return self.sh(f"kubectl get pods -o name -l '{labels}'").split()

        group = [f"pod/slotkeeper-{n}" for n in range(3)]
        policy = json.loads(self.sh("kubectl get networkpolicy slotkeeper -o json"))["spec"]
        self.assertEqual(select(policy["podSelector"]), group)
        self.assertEqual(policy["policyTypes"], ["Ingress"])
        api, peer = policy["ingress"]
        self.assertEqual(api, {"ports": [{"port": 7373, "protocol": "TCP"}]})
        self.assertEqual(peer["ports"], [{"port": 7474, "protocol": "TCP"}])
        (source,) = peer["from"]
        self.assertEqual(list(source), ["podSelector"])
        self.assertEqual(select(source["podSelector"]), group)

    def test_values_are_validated(self):
        run("helm", "lint", "--strict", CHART, "--set", "image.repository=a,serviceMonitor.tokenSecret=b")
        version = run(BINARY, "--version").split()[1]
        self.assertIn(f'image: "a:{version}"', run("helm", "template", CHART, "--set", "image.repository=a"))
        with self.assertRaisesRegex(AssertionError, "webhook.existingSecret"):
            run("helm", "template", CHART, "--set", "image.repository=a,config=webhook_url = 'https://a'")
        for value in ("replicas=5", "initialMembers=2"):
            with self.assertRaisesRegex(AssertionError, "schema"):
                run("helm", "template", CHART, "--set", f"image.repository=a,{value}")
