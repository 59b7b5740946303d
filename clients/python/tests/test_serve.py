"""Tests how the server behind `Worker.serve` ends. test_forward.py runs it with a worker."""

import signal
import socket
import threading
import time
from socketserver import StreamRequestHandler, TCPServer

from fleet import TIMEOUT
from slotkeeper._serve import serve_until_signal
from worker_rig import in_background


class Handler(StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"!")
        self.rfile.read()


def test_signal_to_any_thread_ends_the_server_despite_an_idle_connection(monkeypatch, caplog):
    monkeypatch.setattr("slotkeeper._serve.QUIT_SECONDS", 0.1)
    has_stopped, handler = threading.Event(), signal.getsignal(signal.SIGINT)

    def interrupt(connection):
        connection.recv(1)
        time.sleep(0.2)
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
        if not (is_noticed := has_stopped.wait(10)):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        return is_noticed

    with TCPServer(("127.0.0.1", 0), Handler) as server, socket.create_connection(server.server_address) as connection:
        is_noticed = in_background(interrupt, connection)
        serve_until_signal(server, has_stopped.set)
    assert is_noticed.result(TIMEOUT)
    assert "cutting off the connections that are still open after 0.1 s: 1" in caplog.text
    assert signal.getsignal(signal.SIGINT) is handler
