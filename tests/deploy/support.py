"""Process helpers for the deployment tests. All files are in /run, which is private to the test run."""

import functools
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/support"))

import processes

ROOT = processes.ROOT
TOOLS = Path(os.environ["TOOLS"])
BINARY = ROOT / "target/dist-stage/bin/slotkeeper"
# Nothing is inherited, so the tests cannot use the developer's kubeconfig or controller.
ENV = {"PATH": f"{BINARY.parent}:{TOOLS}/bin:{TOOLS}/kubernetes/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/run"}

eventually = functools.partial(processes.eventually, interval=0.5, ignore=(AssertionError, OSError))


def directory():
    path = Path(tempfile.mkdtemp(dir="/run"))
    path.chmod(0o755)
    return path


def run(*command, env=ENV, cwd=ROOT, input=""):
    """Returns the standard output of a command. Raises AssertionError if the command fails."""
    result = subprocess.run(command, env=env, cwd=cwd, input=input, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, f"{command} exited with {result.returncode}\n{result.stdout}{result.stderr}"
    return result.stdout


def guide_blocks(page, heading, language="sh"):
    """Returns the code blocks of the sections whose heading matches a regular expression."""
    sections = (ROOT / "docs/how-to" / page).read_text().split("\n## ")
    text = "".join(section for section in sections if re.match(heading, section))
    blocks = re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
    assert blocks, f"{page} has no {language} block under {heading}"
    return blocks


def guide_commands(page, heading):
    return "".join(guide_blocks(page, heading))


class Process(subprocess.Popen):
    """A background process that logs to target/deploy-logs/NAME.log."""

    def __init__(self, name, command):
        self.log = ROOT / f"target/deploy-logs/{name}.log"
        self.log.parent.mkdir(exist_ok=True)
        with self.log.open("w") as log:
            super().__init__(command, env=ENV, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def children(self):
        return subprocess.run(["pgrep", "-P", str(self.pid)], capture_output=True, text=True).stdout.split()

    def stop(self):
        # bwrap does not forward signals.
        if "bwrap" in self.args and self.poll() is None:
            for child in self.children():
                os.kill(int(child), signal.SIGTERM)
        else:
            self.terminate()
        self.wait(120)


def container(name, user, mounts, env, hosts):
    """Returns a command prefix that imitates a container: a read-only Debian root and an unprivileged user.

    `user` is (uid, gid), `mounts` holds (source, target, read_only), and `hosts` maps names to IP addresses.
    """
    hosts_file = directory() / "hosts"
    hosts_file.write_text("".join(f"{address} {host}\n" for host, address in hosts.items()))
    image = [(TOOLS / "debian" / path, f"/{path}") for path in ("usr", "bin", "lib", "lib64", "etc/ssl")]
    image += [(hosts_file, "/etc/hosts"), (BINARY.parent, "/usr/local/bin"), (TOOLS / "valkey", "/valkey")]
    command = ["bwrap", "--unshare-uts", "--hostname", name, "--proc", "/proc", "--dev", "/dev", "--chdir", "/"]
    for source, target, read_only in [(*entry, True) for entry in image if entry[0].exists()] + mounts:
        command += ["--dir", Path(target).parent, "--ro-bind" if read_only else "--bind", source, target]
    command += ["--remount-ro", "/", "setpriv", f"--reuid={user[0]}", f"--regid={user[1]}", "--clear-groups"]
    return command + ["env", "-i", "PATH=/usr/local/bin:/usr/bin:/valkey/bin", *map("=".join, env.items())]
