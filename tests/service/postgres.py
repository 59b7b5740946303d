"""Runs real PostgreSQL servers on loopback."""

import signal

import psycopg
from deployment import ROOT, eventually, free_port


class Postgres:
    """A running server that ends with `deployment`. Its data directory is `name`, which is created if it is missing."""

    def __init__(self, deployment, name="postgres"):
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"postgresql://postgres@{self.address}/postgres"
        self.directory = deployment.directory / name
        self.process = deployment.spawn(name, ROOT / "scripts/run-postgres", self.directory, self.port)
        deployment.callback(self.kill)
        self.wait_until_ready()

    def connect(self):
        return psycopg.connect(self.url, autocommit=True)

    def query(self, statement, parameters=None):
        """Runs one statement on a new connection, and returns its rows."""
        with self.connect() as connection:
            cursor = connection.execute(statement, parameters)
            return cursor.fetchall() if cursor.description else []

    def kill(self):
        """Ends the server without a checkpoint, so that its next start is a crash recovery."""
        # SIGKILL would leave the child processes and the shared memory behind.
        self.process.child.send_signal(signal.SIGQUIT)
        self.process.child.wait()

    def start(self):
        self.process.start()
        self.wait_until_ready()

    def wait_until_ready(self):
        def poll():
            assert self.process.child.poll() is None, self.process.log.read_text()
            return self.query("SELECT 1")

        eventually(poll, f"PostgreSQL on {self.address}", [psycopg.OperationalError])
