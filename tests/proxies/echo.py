"""A worker that describes each request instead of forwarding it, so that a test sees the choice of the proxy."""

import json
import socket
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    """The header `Hold` delays the response by its seconds, or until `release`. `Drop` names a worker to hang up."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path))
        self.server.release.wait(float(self.headers.get("Hold", 0)))
        if self.headers.get("Drop") == self.server.address:
            self.close_connection = True
            return
        headers = {name.lower(): value for name, value in self.headers.items()}
        echo = {"worker": self.server.address, "target": self.path, "headers": headers, "body_bytes": len(body)}
        reply = json.dumps(echo).encode()
        self.send_response(int(self.headers.get("Status", 200)))
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    do_GET = do_PUT = do_POST = do_PATCH = do_MOVE = respond

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, *_):
        pass


class Echo(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, host="127.0.0.1", ip="127.0.0.1", port=0):
        self.address_family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        super().__init__((ip, port), Handler)
        self.address = f"{host}:{self.server_port}"
        self.requests, self.connections, self.release = [], [], threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def process_request(self, request, client_address):
        self.connections.append(request)
        super().process_request(request, client_address)

    def server_close(self):
        """Closes all connections too, as the exit of a process does."""
        self.shutdown()
        self.socket.close()
        for connection in self.connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self.release.set()
