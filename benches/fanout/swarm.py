"""Thousands of clients in one thread. They follow the client protocol, but keep only the epoch of a topology."""

import random
import re
import select
import socket
import ssl
import time
from collections import Counter
from contextlib import suppress

HEARTBEAT_SECONDS = 3
GRACE_SECONDS = 1.5
CONNECT_TIMEOUT_SECONDS = 2
RECONNECT_SPREAD_SECONDS = 1
TIMER_INTERVAL_SECONDS = 0.05
IP_BIND_ADDRESS_NO_PORT = 24
EPOCHS = re.compile(rb'"epoch":(\d+)|"from":(\d+),"to":(\d+)')
CONTENT_LENGTH = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


class Client:
    __slots__ = ("buffer", "deadline", "endpoints", "epoch", "failures", "head", "on_ready", "socket", "updated_at")

    def __init__(self, endpoints, start_at):
        self.endpoints, self.deadline = random.sample(endpoints, len(endpoints)), start_at
        self.socket = self.on_ready = None
        self.buffer = self.head = b""
        self.epoch, self.updated_at, self.failures = -1, 0, 0


class Swarm:
    """`dialect` builds the requests of one kind of server. Without `streams`, the clients only long-poll."""

    def __init__(self, dialect, endpoints, count, *, streams, ca_file=None, source="127.0.0.1", per_second=3000):
        self.dialect, self.streams, self.source = dialect, streams, source
        self.wait_seconds = HEARTBEAT_SECONDS
        self.tls = ca_file and ssl.create_default_context(cafile=ca_file)
        if self.tls:
            # OpenSSL's default, which a system's configuration can replace with a much slower group.
            self.tls.set_ecdh_curve("X25519")
        # More handshakes at once would keep this process from reading its other sockets.
        self.connects_per_round = 50 if ca_file else count
        self.clients = [Client(endpoints, time.monotonic() + index / per_second) for index in range(count)]
        self.by_descriptor, self.epoll, self.events = {}, select.epoll(), Counter()

    def close(self):
        for client in self.clients:
            self.disconnect(client)
        self.epoll.close()

    def run(self, seconds, until=lambda: False):
        """Serves the clients for `seconds`, or until the condition holds. Returns whether it does."""
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            while True:
                for descriptor, _ in self.epoll.poll(TIMER_INTERVAL_SECONDS / 5, len(self.clients)):
                    self.step(self.by_descriptor[descriptor])
                if time.monotonic() >= now + TIMER_INTERVAL_SECONDS:
                    break
            # Everything that had arrived by `now` has been read, so a busy process causes no timeouts.
            due = [client for client in self.clients if client.deadline < now]
            for client in [client for client in due if not client.socket][: self.connects_per_round]:
                self.connect(client)
            for client in due:
                if client.socket and client.deadline < now:
                    self.fail(client, f"timeout in {client.on_ready.__name__}")
            if until():
                return True
        return False

    def wait_until_readable(self, change):
        """Calls `change`, and returns the seconds until every client has data. Reading it would slow the server."""
        with select.epoll() as arrivals:
            for descriptor in self.by_descriptor:
                arrivals.register(descriptor, select.EPOLLIN | select.EPOLLONESHOT)
            started, left = time.monotonic(), len(self.clients)
            change()
            while left:
                ready = arrivals.poll(20, left)
                if not ready:
                    raise TimeoutError(f"{left} clients got no answer")
                left -= len(ready)
                time.sleep(0.002)
            return time.monotonic() - started

    def count_settled(self):
        """Counts the clients that wait for a change in the way that they prefer."""
        reader = self.read_events if self.streams else self.read_response
        return sum(client.on_ready == reader and client.epoch >= 0 for client in self.clients)

    def has_reached(self, epoch):
        return all(client.epoch >= epoch for client in self.clients)

    def step(self, client):
        try:
            client.on_ready(client)
        except (BlockingIOError, ssl.SSLWantReadError):
            pass
        except OSError as error:
            if client.on_ready == self.read_events:
                self.events["stream closed"] += 1
                self.disconnect(client, random.uniform(0, RECONNECT_SPREAD_SECONDS))
            else:
                self.fail(client, type(error).__name__)

    def connect(self, client):
        client.socket = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        client.socket.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
        client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.socket.bind((self.source, 0))
        with suppress(OSError):
            client.socket.connect(client.endpoints[0])
        client.on_ready, client.deadline = self.finish_connecting, time.monotonic() + CONNECT_TIMEOUT_SECONDS
        self.by_descriptor[client.socket.fileno()] = client
        self.epoll.register(client.socket, select.EPOLLOUT)

    def finish_connecting(self, client):
        if error := client.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(error, "cannot connect")
        self.epoll.modify(client.socket, select.EPOLLIN)
        if not self.tls:
            return self.poll(client)
        client.socket = self.tls.wrap_socket(client.socket, server_hostname="localhost", do_handshake_on_connect=False)
        client.on_ready = self.shake_hands
        return self.shake_hands(client)

    def shake_hands(self, client):
        client.socket.do_handshake()
        self.poll(client)

    def disconnect(self, client, pause_seconds=0):
        if client.socket:
            self.by_descriptor.pop(client.socket.fileno(), None)
            client.socket.close()
        client.socket = client.on_ready = None
        client.buffer, client.deadline = b"", time.monotonic() + pause_seconds

    def fail(self, client, reason):
        self.events[reason] += 1
        client.failures += 1
        client.endpoints.append(client.endpoints.pop(0))
        rounds, tried = divmod(client.failures, len(client.endpoints))
        self.disconnect(client, (0.1 if tried else min(2**rounds / 2, 10)) * random.uniform(0.5, 1))

    def poll(self, client):
        self.send(client, self.dialect.poll(client, self.wait_seconds), self.read_response)

    def send(self, client, request, reader):
        client.on_ready, client.deadline = reader, time.monotonic() + self.wait_seconds + GRACE_SECONDS
        client.socket.send(request)

    def receive(self, client):
        data = client.socket.recv(65536)
        if not data:
            raise ConnectionResetError
        client.buffer += data

    def read_response(self, client):
        self.receive(client)
        head, is_complete, body = client.buffer.partition(b"\r\n\r\n")
        length = CONTENT_LENGTH.search(head)
        if not is_complete or (length and len(body) < int(length[1])):
            return None
        client.buffer, status = b"", int(head[9:12])
        # Nchan ends a long poll with 408.
        if status not in (200, 204, 408):
            return self.fail(client, f"status {status}")
        client.failures = 0
        if status == 200:
            client.head = head
            self.store(client, body)
        if self.streams and (status == 204 or self.dialect.streams_at_once):
            return self.send(client, self.dialect.stream(client, self.wait_seconds), self.read_stream_head)
        return self.poll(client)

    def read_stream_head(self, client):
        self.receive(client)
        head, is_complete, rest = client.buffer.partition(b"\r\n\r\n")
        if is_complete and head[9:12] != b"200":
            self.fail(client, f"status {head[9:12].decode()}")
        elif is_complete:
            client.buffer, client.on_ready = rest, self.read_events
            self.store_events(client)

    def read_events(self, client):
        self.receive(client)
        self.store_events(client)

    def store_events(self, client):
        client.deadline = time.monotonic() + self.wait_seconds + GRACE_SECONDS
        *events, client.buffer = client.buffer.split(b"\n\n")
        for event in events:
            if b"data: " in event:
                self.store(client, event)

    def store(self, client, document):
        found = EPOCHS.search(document)
        if not found:
            raise ConnectionAbortedError
        epoch = int(found[1] or found[3])
        if epoch <= client.epoch or (found[2] and int(found[2]) != client.epoch):
            self.events["wrong version"] += 1
        self.events["versions"] += 1
        client.epoch, client.updated_at = epoch, time.monotonic()
