"""Installs the packages on Debian machines that systemd-nspawn boots."""

import contextlib
import itertools
import json
import os
import re
import shutil
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from support import BINARY, ROOT, TOOLS, Process, directory, eventually, guide_blocks, guide_commands, run

CONFIG = "/etc/slotkeeper/slotkeeper.toml"


def on_loopback(text):
    """Replaces the addresses of the guides with those of the machines."""
    return text.replace("10.0.0.", "127.0.3.").replace("10.0.4.", "127.0.4.")


class Machine:
    """A fresh Debian system with sshd on `address`, and a user whose home directory holds `files`."""

    def __init__(self, test, address, files=()):
        self.root = root = directory()
        layers = f"lowerdir={TOOLS}/debian,upperdir={directory()},workdir={directory()}"
        run("mount", "-t", "overlay", "-o", layers, "overlay", root)
        run("chroot", root, "useradd", "--create-home", "--shell=/bin/bash", "alice")
        run("systemctl", "--root", root, "disable", "prometheus")
        for path, text in {
            "etc/hostname": "localhost",
            "etc/hosts": "127.0.0.1 localhost",
            "etc/sudoers.d/alice": "alice ALL=(ALL) NOPASSWD: ALL",
            "etc/ssh/sshd_config.d/test.conf": f"ListenAddress {address}",
            "etc/ssh/ssh_config.d/test.conf": "StrictHostKeyChecking accept-new",
        }.items():
            (root / path).write_text(text + "\n")
        for file in files:
            shutil.copy(file, root / "home/alice")

        # Each systemd instance needs its own control group.
        hierarchies = run("findmnt", "-rno", "TARGET,FSTYPE,OPTIONS").splitlines()
        script = ""
        for path in [line.split()[0] for line in hierarchies if re.search(" cgroup2 |name=systemd", line)]:
            group = f"{path}/slotkeeper-test-{root.name}"
            os.mkdir(group)
            test.addCleanup(run, "find", group, "-type", "d", "-delete")
            script += f"echo $$ > {group}/cgroup.procs; "
        script += f"exec systemd-nspawn -bD {root} -M {address} --register=no --keep-unit --link-journal=no"
        process = Process(address, ["sh", "-ec", script])
        test.addCleanup(process.stop)
        self.process = process
        eventually(process.children)
        eventually(lambda: self.sh("systemctl is-active ssh; systemctl is-active multi-user.target"))

    def sh(self, script):
        init = self.process.children()[-1]
        return run("nsenter", "-at", init, "runuser", "-l", "alice", "-c", "set -eu -o pipefail\n" + script)

    def service(self, key):
        return self.sh(f"systemctl show slotkeeper --value -p {key}").strip()

    def journal(self):
        return self.sh("sudo journalctl -u slotkeeper")


class Packages(unittest.TestCase):
    def start_redis(self, seed):
        """Starts a Redis cluster of three primaries on port 6379 of `seed` and two other addresses."""
        hosts = [seed, "127.0.4.13", "127.0.4.14"]
        for host in hosts:
            options = f"--bind {host} --bind-source-addr {host} --cluster-enabled yes --protected-mode no"
            self.addCleanup(Process(host, ["redis-server", "--dir", str(directory()), *options.split()]).stop)
            eventually(lambda: "PONG" in run("redis-cli", "-h", host, "ping"))
        run("redis-cli", "--cluster", "create", *(f"{host}:6379" for host in hosts), "--cluster-yes")
        for host in hosts:
            eventually(lambda: "cluster_state:ok" in run("redis-cli", "-h", host, "cluster", "info"))

    def start_machines(self, count):
        """Returns a workstation, and `count` servers to which it has SSH access."""
        workstation = Machine(self, "127.0.3.10", (ROOT / "target/dist").iterdir())
        servers = [Machine(self, f"127.0.3.{n + 1}") for n in range(count)]
        key = workstation.sh("ssh-keygen -qN '' -t ed25519 -f ~/.ssh/id_ed25519; cat .ssh/*.pub")
        for server in servers:
            server.sh(f"mkdir .ssh; echo '{key}' > .ssh/authorized_keys")
        return workstation, servers

    def test_installation_guide_creates_a_monitored_group(self):
        workstation, servers = self.start_machines(3)
        self.start_redis("127.0.4.12")
        output = workstation.sh(on_loopback(guide_commands("install.md", r"\d\. ")))
        (ROOT / "target/deploy-logs/install-guide.log").write_text(output)

        def cli(arguments):
            return workstation.sh(f"SLOTKEEPER_CLIENT_CONFIG=group/client.toml slotkeeper {arguments}")

        plan = json.loads(cli("plan list -o json"))[0]
        self.assertIn("is approved", cli(f"plan approve {plan['id']} --digest {plan['digest']} --token-file bob.token"))

        def count(query):
            return workstation.sh(f"promtool query instant http://localhost:9090 '{query}'").count("=>")

        eventually(lambda: count("slotkeeper_raft_has_leader == 1") == 3)
        self.assertEqual(count("slotkeeper_tls_certificate_expiry_timestamp_seconds"), 9)
        self.assertTrue(json.loads(workstation.sh("curl -f localhost:9090/api/v1/rules"))["data"]["groups"])
        eventually(lambda: count("ALERTS") == 0)
        with self.assertRaisesRegex(AssertionError, "error: 401"):
            workstation.sh("curl -f --cacert group/tls/ca.pem https://127.0.3.1:7373/v1/clusters")
        self.assertEqual((workstation.service("ActiveState"), workstation.service("UnitFileState")),
                         ("inactive", "disabled"))
        # A backup creates files, so it exercises the sandbox.
        cli("snapshot save backup --endpoint https://127.0.3.1:7373")

        server = servers[0]
        server.sh("systemd-analyze security --threshold=20 slotkeeper; man -w slotkeeper-serve")
        server.sh(". /usr/share/bash-completion/completions/slotkeeper; complete -p slotkeeper")
        self.assertIn("Seccomp:\t2", server.sh(f"cat /proc/{server.service('MainPID')}/status"))
        pid = server.service("MainPID")
        server.sh("sudo systemctl reload slotkeeper")
        eventually(lambda: "reloaded the Redis access settings" in server.journal())
        self.assertEqual(server.service("MainPID"), pid)
        for restart in ("sudo systemctl kill -s KILL slotkeeper", "sudo dpkg -i slotkeeper.deb"):
            pid = server.service("MainPID")
            server.sh(restart)
            eventually(lambda: server.service("MainPID") not in (pid, "0"))
            eventually(lambda: workstation.sh("curl -fi --cacert group/tls/ca.pem https://127.0.3.1:7373/readyz"))

        eventually(lambda: cli("member remove 3 --yes"))
        eventually(lambda: servers[2].service("ActiveState") == "failed")
        self.assertEqual((servers[2].service("ExecMainStatus"), servers[2].service("NRestarts")), ("11", "0"))

        pid = server.service("MainPID")
        server.sh(f"sudo apt-get remove -y slotkeeper; test ! -e /proc/{pid}")
        server.sh("sudo dpkg -i slotkeeper.deb; sudo systemctl start slotkeeper; sudo apt-get purge -y slotkeeper")
        server.sh("sudo test -s /var/lib/slotkeeper/slotkeeper.member")
        eventually(lambda: count("ALERTS") > 0)

    def test_backup_guide_restores_the_second_backup(self):
        workstation, servers = self.start_machines(3)
        self.start_redis("127.0.4.12")
        workstation.sh(on_loopback(guide_commands("install.md", r"[1-3]\. ")))

        def admin(script):
            return workstation.sh(f"export SLOTKEEPER_CLIENT_CONFIG=group/client.toml\n{script}")

        # The production checklist of SECURITY.md replaces the first token.
        token = admin("slotkeeper token create alice --role admin").strip()
        admin(f"slotkeeper token revoke first --yes; echo {token} > group/admin.token")
        backup = guide_commands("back-up.md", "# Back up")
        admin(backup)
        admin("slotkeeper cluster create second-day --driver cache")
        # The name of a backup has a resolution of one second.
        time.sleep(1)
        admin(backup)
        newest = workstation.sh("ls -t *.snapshot").split()[0]

        restore, check = map(on_loopback, guide_blocks("back-up.md", "Restore"))
        restore = restore.replace("MILLISECONDS", run("date", "+%s000").strip())
        for server in servers:
            server.sh("sudo systemctl stop slotkeeper; sudo find /var/lib/slotkeeper -mindepth 1 -delete")
        for n, server in enumerate(servers, 1):
            workstation.sh(f"scp {newest} 127.0.3.{n}:backup.snapshot")
            server.sh(restore.replace("--member-id 1", f"--member-id {n}"))
            # The machines share one loopback interface, so only the first can listen on 127.0.0.1.
            server.sh(f"sudo sed -i '/^listen/s/127.0.3/127.0.0/' {CONFIG}; sudo systemctl start slotkeeper")
        servers[0].sh(f"(umask 077; echo {token} > alice.token)")
        script = f"sudo bash -e <<'END'\n{check}\nslotkeeper cluster list\nEND"
        self.assertIn("second-day", eventually(lambda: servers[0].sh(script), seconds=30))
        with self.assertRaisesRegex(AssertionError, "unauthenticated"):
            servers[0].sh(script.replace("alice.token", "/etc/slotkeeper/admin.token"))

    def test_member_guide_replaces_all_members(self):
        workstation, servers = self.start_machines(4)
        workstation.sh(on_loopback(guide_commands("install.md", r"[12]\. ")))
        register, start = map(on_loopback, guide_blocks("manage-members.md", "Add a member"))
        join, endpoints = map(on_loopback, guide_blocks("manage-members.md", "Add a member", "toml"))

        def admin(script):
            return workstation.sh(f"export SLOTKEEPER_CLIENT_CONFIG=group/client.toml\n{script}")

        def copy(files, target):
            workstation.sh(f"scp {files} 127.0.3.4:")
            servers[3].sh(f"sudo mkdir -p {target}; for f in {files}; do sudo cp $(basename $f) {target}; done")

        workstation.sh("scp slotkeeper_*.deb 127.0.3.4:slotkeeper.deb")
        servers[3].sh("sudo apt-get install -y ./slotkeeper.deb")
        workstation.sh(on_loopback(guide_commands("tls.md", "Renew").replace("10.0.0.3", "10.0.0.3,10.0.0.4")))
        copy("group/tls/{ca.pem,{server,peer}.{pem,key}}", "/etc/slotkeeper/tls")
        config = servers[0].sh(f"sudo grep -vE '^(member_id|initial_)' {CONFIG}").replace("127.0.3.1", "127.0.3.4")
        servers[3].sh(f"sudo tee {CONFIG} <<'END'\n{join}\n{config}END")
        with ThreadPoolExecutor() as pool:
            registration = pool.submit(admin, f"timeout 2m {register.strip()}")
            eventually(lambda: workstation.sh("cat join.token"))
            copy("join.token", "/etc/slotkeeper")
            servers[3].sh(start)
            registration.result()
        workstation.sh(f"sed -i '/^endpoints/c {endpoints.strip()}' group/client.toml")

        for member in (1, 2, 3):
            admin(f"slotkeeper member remove {member} --yes")
            eventually(lambda: servers[member - 1].service("ActiveState") == "failed")
        # The member that `join` names is gone.
        servers[3].sh("sudo systemctl restart slotkeeper")
        member = json.loads(eventually(lambda: admin("slotkeeper member list -o jsonl")))
        self.assertEqual((member["id"], member["role"]), (4, "voter"))

    def test_tarball_runs_a_single_controller(self):
        machine = Machine(self, "127.0.3.20", (ROOT / "target/dist").glob("*.tar.gz"))
        machine.sh(guide_commands("install.md", "Other Linux") + "sudo systemctl start slotkeeper; man -w slotkeeper")
        eventually(lambda: machine.sh("sudo slotkeeper token list --token-file /var/lib/slotkeeper/admin.token"))

        machine.sh("echo 'unknown = 1' | sudo tee -a /etc/slotkeeper/slotkeeper.toml")
        machine.sh("sudo systemctl restart --no-block slotkeeper")
        eventually(lambda: machine.service("ActiveState") == "failed")
        self.assertEqual((machine.service("ExecMainStatus"), machine.service("NRestarts")), ("2", "0"))

    def test_service_starts_again_when_a_full_disk_has_space(self):
        machine = Machine(self, "127.0.3.30", (ROOT / "target/dist").glob("*.deb"))
        machine.sh("sudo dpkg -i *.deb; sudo mount -t tmpfs -o size=32m tmpfs /var/lib/slotkeeper --mkdir")

        def cli(arguments):
            return machine.sh(f"sudo slotkeeper {arguments} --token-file /var/lib/slotkeeper/admin.token")

        def fill_disk():
            error = machine.sh("sudo sh -c 'cat /dev/zero >> /var/lib/slotkeeper/filler' 2>&1 || true")
            self.assertIn("No space left on device", error)

        def keep_disk_full_for_three_restarts():
            restarts = int(machine.service("NRestarts")) + 3
            for attempt in itertools.count():
                fill_disk()
                with contextlib.suppress(AssertionError):
                    acknowledged.append(cli(f"token create t{restarts}-{attempt} --role viewer --timeout 2s").strip())
                self.assertNotEqual(machine.service("ActiveState"), "failed", machine.journal())
                self.assertLess(attempt, 500, machine.journal())
                if int(machine.service("NRestarts")) >= restarts:
                    return

        # The disk is full first before the store exists, and then under a running member.
        acknowledged = []
        for _ in range(2):
            fill_disk()
            machine.sh("sudo systemctl start slotkeeper")
            keep_disk_full_for_three_restarts()
            machine.sh("sudo rm /var/lib/slotkeeper/filler")
            eventually(lambda: cli("token list"))
            acknowledged.append(cli(f"token create after-{len(acknowledged)} --role viewer").strip())
        self.assertIn("failed to write to the store: database or disk is full", machine.journal())
        for token in acknowledged:
            machine.sh(f"curl -fsS --oauth2-bearer {token} http://127.0.0.1:7373/v1/clusters")

    def test_binaries_are_stripped(self):
        for binary in (BINARY, *(ROOT / "target/dist").glob("*-static")):
            self.assertNotRegex(run("readelf", "--sections", binary), r"\.symtab|\.debug_info")

    def test_crates_contain_their_sources_and_embedded_files(self):
        # This check replaces the verification build of `cargo package`. install-sdks compiles the SDK's crates.
        for crate in (ROOT, *(ROOT / "crates").iterdir()):
            name = "slotkeeper" if crate == ROOT else f"slotkeeper-{crate.name}"
            packaged = run("cargo", "package", "--list", "--offline", "--allow-dirty", "-p", name, env=os.environ)
            needed = {path for path in (crate / "src").rglob("*") if path.is_file()} | set(crate.glob("askama.toml"))
            for source in (crate / "src").rglob("*.rs"):
                for path in re.findall(r'include_(?:str|bytes)!\(\s*"(.*?)"', source.read_text()):
                    needed.add((source.parent / path).resolve())
            needed = {os.path.relpath(path, crate) for path in needed if not path.is_relative_to(ROOT / "tests")}
            self.assertEqual(needed - set(packaged.splitlines()), set(), crate)
