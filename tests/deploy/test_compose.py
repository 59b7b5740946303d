"""Runs the Compose guide with Docker Compose on Podman, and the images from build-images."""

import json
import os
import signal
import subprocess
import threading
import unittest

from support import ENV, ROOT, Process, directory, eventually, guide_commands, run

SOCKET = "unix:///run/podman.sock"
PODMAN = ("podman", "--url", SOCKET)
KEYS = 1000
# The guide's `docker compose` is the same program as `docker-compose`.
PRELUDE = 'docker() { docker-compose "${@:2}"; }\n'


class Compose(unittest.TestCase):
    def setUp(self):
        state = directory()
        # crun refuses a mixture of both control group versions.
        script = f"""
            mount -t cgroup2 none /sys/fs/cgroup
            export CONTAINERS_CONF={ROOT}/tests/deploy/containers.conf
            exec podman --root {state}/root --runroot {state}/run --storage-driver overlay \
                --storage-opt overlay.imagestore={ROOT}/target/deploy/images system service --time 0 {SOCKET}"""
        self.addCleanup(Process("podman", ["unshare", "--mount", "sh", "-ec", script]).stop)
        eventually(lambda: run(*PODMAN, "version"))
        self.addCleanup(run, *PODMAN, "rm", "--all", "--force", "--time=0")
        self.addCleanup(self.save_logs)

        stopped = threading.Event()
        for task in (self.run_health_checks, self.pin_bridge_addresses):
            thread = threading.Thread(target=task, args=[stopped])
            thread.start()
            self.addCleanup(thread.join)
        self.addCleanup(stopped.set)

    def run_health_checks(self, stopped):
        """Podman leaves the schedule of health checks to systemd."""
        while not stopped.wait(2):
            for name in run(*PODMAN, "ps", "--filter=health=starting", "--format={{.Names}}").split():
                subprocess.run([*PODMAN, "healthcheck", "run", name], env=ENV, capture_output=True)

    def pin_bridge_addresses(self, stopped):
        """Linux gives a bridge the lowest MAC address of its ports, unless one was set, and Netavark 1.4 sets none.

        A new container could thus change the address of the DNS server, and break name resolution in the other
        containers until their ARP entries expire.
        """
        pinned = set()
        while not stopped.wait(0.2):
            for bridge in json.loads(run("ip", "--json", "link", "show", "up", "type", "bridge")):
                if bridge and bridge["ifindex"] not in pinned:
                    pinned.add(bridge["ifindex"])
                    subprocess.run(["ip", "link", "set", bridge["ifname"], "address", bridge["address"]], env=ENV)

    def save_logs(self):
        (ROOT / "target/deploy-logs/compose.log").write_text(self.sh("docker compose --profile '*' logs"))

    def sh(self, script):
        script = PRELUDE + script
        env = {**ENV, "DOCKER_HOST": SOCKET, "COMPOSE_PROGRESS": "quiet"}
        env["COMPOSE_FILE"] = str(ROOT / "deploy/docker/compose.yaml")
        return run("bash", "-euo", "pipefail", "-c", script, env=env)

    def valkey(self, server, arguments):
        return run(*PODMAN, "exec", f"slotkeeper-valkey-{server}-1", "sh", "-ec", arguments)

    def assert_four_shards_hold_the_keys(self):
        eventually(lambda: "All 16384 slots covered" in self.valkey(1, "valkey-cli --cluster check valkey-1:6379"))
        nodes = [line.split() for line in self.valkey(1, "valkey-cli cluster nodes").splitlines()]
        ranges = [[part.split("-") for part in node[8:]] for node in nodes]
        slots = [sum(int(bounds[-1]) - int(bounds[0]) + 1 for bounds in owned) for owned in ranges]
        self.assertEqual(sorted(slots), [0] * 4 + [4096] * 4)
        read = f"seq {KEYS} | sed 's/.*/get key:&/' | valkey-cli -c | grep -v Redirected"
        eventually(lambda: self.valkey(7, read).split() == [str(n) for n in range(1, KEYS + 1)])

    def test_guide_adds_a_shard_and_the_group_survives_restarts(self):
        start = guide_commands("compose.md", "Start")
        write = f"seq {KEYS} | sed 's/.*/set key:& &/' | docker compose exec -T valkey-1 valkey-cli -c >/dev/null\n"
        output = self.sh("exec 2>&1\n" + start + write + guide_commands("compose.md", "Add"))
        (ROOT / "target/deploy-logs/compose-guide.log").write_text(output)
        # With Podman 4.3, `docker compose run --rm` exits with 0 even if the command fails.
        self.assertIn("done, 4096/4096 slots", output)
        self.assert_four_shards_hold_the_keys()

        token = self.sh(guide_commands("compose.md", "Open")).strip()
        ca = directory() / "ca.pem"
        ca.write_text(self.sh("docker compose exec controller-1 cat /etc/slotkeeper/ca.pem"))

        def get(port, path):
            url = f"https://localhost:{port}{path}"
            return run("curl", "-fsSm5", "--cacert", ca, "--oauth2-bearer", token, url)

        def assert_members_know_the_nodes():
            for port in (7373, 7374, 7375):
                nodes = json.loads(eventually(lambda: get(port, "/v1/clusters/default/nodes")))
                self.assertEqual(len(nodes["items"]), 8)

        assert_members_know_the_nodes()
        pid = run(*PODMAN, "inspect", "--format={{.State.Pid}}", "slotkeeper-controller-1-1")
        os.kill(int(pid), signal.SIGKILL)
        assert_members_know_the_nodes()

        self.sh("docker compose --profile '*' down; docker compose up --detach --wait valkey-7 valkey-8\n" + start)
        assert_members_know_the_nodes()
        self.assert_four_shards_hold_the_keys()

        self.sh(guide_commands("compose.md", "Clean"))
        self.assertEqual(run(*PODMAN, "ps", "--all", "--quiet") + run(*PODMAN, "volume", "ls", "--quiet"), "")
