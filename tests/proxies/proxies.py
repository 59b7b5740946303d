"""Runs HAProxy and nginx with the files of deploy/proxies. `scripts/provide haproxy nginx` provides both."""

import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "service"))

from deployment import BINARY, ROOT, eventually, free_port, send

KINDS = ("haproxy", "nginx")
FILES = ROOT / "deploy/proxies"
CONFIGURATIONS = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}
TOOLS = ROOT / "target/tools"
UNPACKED = TOOLS / "apt/root"
TEMPORARY_PATHS = " ".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))


def find_program(name):
    program = shutil.which(name, path=f"{TOOLS / 'bin'}:{os.environ['PATH']}")
    assert program, f"{name} is missing; run `scripts/provide {name}`"
    return program


def create_directory(deployment):
    """Returns a directory that the user of a proxy can enter, unlike that of the deployment."""
    directory = Path(deployment.enter_context(tempfile.TemporaryDirectory()))
    directory.chmod(0o755)
    return directory


def localize(text, directory, address):
    """Replaces the paths, the users and the address of an installation. Under root, a proxy still drops its rights."""
    replacements = {
        "/etc/slotkeeper-proxy/?.lua;;": f"{directory}/?.lua;{UNPACKED}/usr/share/lua/5.1/?.lua;;",
        "/etc/slotkeeper-proxy": str(directory),
        "/var/lib/slotkeeper-proxy": str(directory),
        "/usr/lib/nginx": f"{UNPACKED}/usr/lib/nginx",
        "/run/nginx.pid": "nginx.pid",
        "/var/log/nginx/error.log": "stderr",
        "access_log off;": f"access_log off; {TEMPORARY_PATHS}",
        "user www-data;": "user nobody nogroup;",
        "user haproxy": "user nobody" if os.geteuid() == 0 else "",
        "group haproxy": "group nogroup" if os.geteuid() == 0 else "",
        "127.0.0.1:8080": address,
    }
    return re.sub("|".join(map(re.escape, replacements)), lambda match: replacements[match[0]], text)


def build_command(kind, directory):
    """Like Debian's services, both proxies have a master process."""
    options = {
        "haproxy": ["-W", "-db", "-f"],
        "nginx": ["-p", str(directory), "-e", "stderr", "-g", "daemon off;", "-c"],
    }
    return [find_program(kind), *options[kind], str(directory / CONFIGURATIONS[kind])]


def spawn_watch(deployment, name, token, directory):
    """Starts `topology watch` with a umask that would hide the file from the proxy."""
    token_file = deployment.directory / f"{name}.token"
    token_file.touch(0o600)
    token_file.write_text(token)
    command = [BINARY, "topology", "watch", "--proxy-file", directory / "routes", "--token-file", token_file]
    return deployment.spawn(name, "sh", "-c", 'umask 077 && exec "$@"', "sh", *command)


def spawn_proxy(deployment, name, kind, directory, edit=str):
    """Starts a proxy that reads `directory`/routes, with `edit` applied to its configuration. Returns its address."""
    address = f"127.0.0.1:{free_port()}"
    for module in FILES.glob("*.lua"):
        shutil.copy(module, directory)
    configuration = directory / CONFIGURATIONS[kind]
    configuration.write_text(localize(edit((FILES / configuration.name).read_text()), directory, address))
    process = deployment.spawn(name, *build_command(kind, directory))

    @deployment.callback
    def terminate():
        # SIGKILL would leave the proxy's worker processes behind.
        process.child.terminate()
        process.child.wait()

    def responds():
        assert process.child.poll() is None, process.log.read_text()
        return send(address, "GET", "/")

    eventually(responds, name)
    return address


def start_proxy(deployment, kind, token):
    """Starts the processes `KIND` and `KIND-watch`. Returns the proxy's address once it has the cluster's table."""
    directory = create_directory(deployment)
    watch = spawn_watch(deployment, f"{kind}-watch", token, directory)

    def has_written():
        assert watch.child.poll() is None, watch.log.read_text()
        return (directory / "routes").exists()

    eventually(has_written, "the file of the proxy")
    # A proxy reads the file before it accepts a request.
    return spawn_proxy(deployment, kind, kind, directory)
