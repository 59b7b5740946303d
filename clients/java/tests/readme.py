"""Installs the package outside the checkout, and runs the code and the commands of the README.

Usage: readme.py SLOTKEEPER DIST_DIRECTORY [MAVEN_OPTION...]
"""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import zipfile
from contextlib import ExitStack, suppress
from pathlib import Path

README = (Path(__file__).resolve().parent.parent / "README.md").read_text()
POM = """<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>trial</groupId><artifactId>trial</artifactId><version>1</version>
  <properties>
    <maven.compiler.release>17</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>
  <dependencies>DEPENDENCY</dependencies>
  <build>
    <sourceDirectory>.</sourceDirectory>
    <plugins><plugin>
      <artifactId>maven-compiler-plugin</artifactId><version>${compiler.version}</version>
    </plugin></plugins>
  </build>
</project>
"""


def list_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", README, re.M | re.S)


def use_free_ports(script):
    with ExitStack() as sockets:
        pattern = r"(?<=127\.0\.0\.1:)\d+"
        listed = sorted(set(re.findall(pattern, script)))
        free = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in listed]
    # The order of the addresses decides which worker gets which slots.
    ports = dict(zip(listed, sorted(free), strict=True))
    return re.sub(pattern, lambda port: str(ports[port[0]]), script)


def run_trial(script, directory, environment):
    with (directory / "output").open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-ec", script], cwd=directory, env=environment, stdout=output, start_new_session=True
        )
        try:
            assert shell.wait(180) == 0, (directory / "output").read_text()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    return (directory / "output").read_text().splitlines()


def main(root):
    binary, dist, *options = sys.argv[1:]
    assert Path(binary).is_file(), f"{binary} is missing; run `make build` in the repository's root"
    install, trial = list_blocks("sh")
    (dependency,) = list_blocks("xml")
    repository, project = root / "repository", root / "project"
    options += ["--quiet", f"-Dmaven.repo.local={repository}"]
    subprocess.run(install.split() + options, cwd=dist, check=True)
    (package,) = repository.glob("slotkeeper/*/*/*.jar")
    assert "META-INF/LICENSE" in zipfile.ZipFile(package).namelist()

    project.mkdir()
    for source in list_blocks("java"):
        lines = [line for line in source.splitlines() if line and not line.startswith("import ")]
        assert len(lines) < 40, f"an example has {len(lines)} lines"
        (project / (re.search(r"public class (\w+)", source)[1] + ".java")).write_text(source)
    # The worker imports Gson, so this also shows that the package brings its dependency.
    (project / "pom.xml").write_text(POM.replace("DEPENDENCY", dependency))
    subprocess.run(["mvn", "compiler:compile", *options], cwd=project, check=True)

    gson = next(repository.glob("com/google/code/gson/gson/*/*.jar"))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SLOTKEEPER_")} | {
        "CLASSPATH": f"{package}:{gson}",
        "PATH": f"{Path(binary).resolve().parent}:{os.environ['PATH']}",
    }
    trial = use_free_ports(trial)
    expected = re.findall(r"# ([\d.:]+)$", trial, re.M)
    output = run_trial(trial, project, environment)
    assert len(expected) == 4 and output[-4:] == expected, f"expected {expected} at the end of {output}"
    assert list(project.glob("counts/*/*.json")), "the worker that has stopped did not own the key"
    print("1 passed, 0 failed")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
