"""Drives each SDK through its program from clients/conformance/README.md."""

import json
import os
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from clusters import Cluster
from support.processes import ROOT, Process, eventually, free_port

LANGUAGES = {"Go": "go", "Java": "java", "Python": "python", "Rust": "rust", "TypeScript": "typescript"}
POLL_SECONDS = 0.002


class Client:
    """A program that follows the cluster's topology."""

    def __init__(self, cluster: Cluster, language: str) -> None:
        self.cluster, self.language, self.address = cluster, language, f"127.0.0.1:{free_port()}"
        self.process: Process | None = None
        token = cluster.call("/v1/tokens", {"name": LANGUAGES[language], "role": "client"})
        self.token: str = json.loads(token)["secret"]

    def call(self, method: str, path: str, body: str | None = None) -> bytes:
        with closing(HTTPConnection(self.address, timeout=60)) as connection:
            connection.request(method, path, body)
            return connection.getresponse().read()

    def catch_up(self) -> None:
        epoch = self.cluster.read_epoch()

        def is_current() -> bool:
            status: dict[str, Any] = json.loads(self.call("GET", "/status"))
            assert not status["error"], f"{self.language} cannot poll: {status['error']}"
            return bool(status["version"]) and int(status["version"].split(".")[1]) >= epoch

        eventually(is_current, f"{self.language} to have epoch {epoch}", 20, interval=POLL_SECONDS, ignore=OSError)

    def start(self) -> None:
        variables = {"LISTEN": self.address, "SLOTKEEPER_ENDPOINT": f"http://{self.cluster.address}"}
        variables |= {"SLOTKEEPER_CLUSTER": "default", "SLOTKEEPER_TOKEN": self.token}
        program = ROOT / "target/clients" / LANGUAGES[self.language]
        self.process = Process([program], self.cluster.directory / f"{self.language}.log", os.environ | variables)
        self.catch_up()

    def close(self) -> None:
        if self.process:
            self.process.kill()

    def add_and_follow(self, node: str) -> None:
        self.cluster.change(add=[node])
        self.catch_up()
