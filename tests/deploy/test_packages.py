"""Installs the packages on Debian machines that systemd-nspawn boots."""

import json
import os
import re
import shutil
import tarfile
import unittest

from support import BINARY, ROOT, TOOLS, Process, directory, eventually, guide_commands, run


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


class Packages(unittest.TestCase):
    def test_installation_guide_creates_a_monitored_group(self):
        workstation = Machine(self, "127.0.3.10", (ROOT / "target/dist").iterdir())
        servers = [Machine(self, f"127.0.3.{n}") for n in (1, 2, 3)]
        key = workstation.sh("ssh-keygen -qN '' -t ed25519 -f ~/.ssh/id_ed25519; cat .ssh/*.pub")
        for server in servers:
            server.sh(f"mkdir .ssh; echo '{key}' > .ssh/authorized_keys")

        output = workstation.sh(guide_commands("install.md", r"\d\. ").replace("10.0.0.", "127.0.3."))
        (ROOT / "target/deploy-logs/install-guide.log").write_text(output)

        def count(query):
            return workstation.sh(f"promtool query instant http://localhost:9090 '{query}'").count("=>")

        eventually(lambda: count("slotkeeper_raft_has_leader == 1") == 3)
        self.assertEqual(count("slotkeeper_tls_certificate_expiry_timestamp_seconds"), 9)
        self.assertTrue(json.loads(workstation.sh("curl -f localhost:9090/api/v1/rules"))["data"]["groups"])
        eventually(lambda: count("ALERTS") == 0)
        with self.assertRaisesRegex(AssertionError, "error: 401"):
            workstation.sh("curl -f --cacert secrets/tls/ca.pem https://127.0.3.1:7373/v1/clusters")
        self.assertEqual((workstation.service("ActiveState"), workstation.service("UnitFileState")),
                         ("inactive", "disabled"))
        # A backup creates files, so it exercises the sandbox.
        workstation.sh("slotkeeper snapshot save backup --endpoint https://127.0.3.1:7373 "
                       "--cacert secrets/tls/ca.pem --token-file secrets/admin.token")

        server = servers[0]
        server.sh("systemd-analyze security --threshold=20 slotkeeper; man -w slotkeeper-serve")
        server.sh(". /usr/share/bash-completion/completions/slotkeeper; complete -p slotkeeper")
        self.assertIn("Seccomp:\t2", server.sh(f"cat /proc/{server.service('MainPID')}/status"))
        for restart in ("sudo systemctl kill -s KILL slotkeeper", "sudo dpkg -i slotkeeper.deb"):
            pid = server.service("MainPID")
            server.sh(restart)
            eventually(lambda: server.service("MainPID") not in (pid, "0"))
            eventually(lambda: workstation.sh("curl -fi --cacert secrets/tls/ca.pem https://127.0.3.1:7373/readyz"))

        pid = server.service("MainPID")
        server.sh(f"sudo apt-get remove -y slotkeeper; test ! -e /proc/{pid}")
        server.sh("sudo dpkg -i slotkeeper.deb; sudo systemctl start slotkeeper; sudo apt-get purge -y slotkeeper")
        server.sh("sudo test -s /var/lib/slotkeeper/slotkeeper.member")
        eventually(lambda: count("ALERTS") > 0)

    def test_tarball_runs_a_single_controller(self):
        machine = Machine(self, "127.0.3.20", (ROOT / "target/dist").glob("*.tar.gz"))
        machine.sh(guide_commands("install.md", "Other Linux") + "sudo systemctl start slotkeeper; man -w slotkeeper")
        eventually(lambda: machine.sh("sudo slotkeeper token list --token-file /var/lib/slotkeeper/admin.token"))

        machine.sh("echo 'unknown = 1' | sudo tee -a /etc/slotkeeper/slotkeeper.toml")
        machine.sh("sudo systemctl restart --no-block slotkeeper")
        eventually(lambda: machine.service("ActiveState") == "failed")
        self.assertEqual((machine.service("ExecMainStatus"), machine.service("NRestarts")), ("2", "0"))

    def test_binary_is_stripped(self):
        self.assertNotRegex(run("readelf", "--sections", BINARY), r"\.symtab|\.debug_info")

    def test_crate_and_image_context_contain_the_embedded_files(self):
        name = "-".join(run(BINARY, "--version").split()[:2])
        with tarfile.open(ROOT / f"target/package/{name}.crate") as crate:
            packaged = {path.removeprefix(name + "/") for path in crate.getnames()}
        context = (ROOT / "deploy/docker/Dockerfile.dockerignore").read_text().splitlines()
        needed = {path for path in (ROOT / "src").rglob("*") if path.is_file()} | {ROOT / "askama.toml"}
        for source in (ROOT / "src").rglob("*.rs"):
            for path in re.findall(r'include_(?:str|bytes)!\(\s*"(.*?)"', source.read_text()):
                needed.add((source.parent / path).resolve())
        for path in (path.relative_to(ROOT) for path in needed):
            self.assertTrue(str(path) in packaged, f"{path} is not in the crate")
            if path.parts[0] != "tests":
                self.assertIn("!" + path.parts[0], context)

    def test_image_context_contains_every_cargo_target(self):
        context = (ROOT / "deploy/docker/Dockerfile.dockerignore").read_text().splitlines()
        metadata = json.loads(run("cargo", "metadata", "--offline", "--no-deps", "--format-version=1", env=os.environ))
        for target in metadata["packages"][0]["targets"]:
            if target["kind"] != ["test"]:  # Cargo.toml does not declare the tests.
                self.assertIn("!" + os.path.relpath(target["src_path"], ROOT).split("/")[0], context)
