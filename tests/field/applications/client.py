"""Runs commands on redis-py with its default options. src/client.rs describes the protocol."""

import json
import re
import socket
import ssl
import sys

from redis.cluster import RedisCluster

REFUSAL = re.compile(rb"^-(MOVED|ASK|TRYAGAIN|CLUSTERDOWN|NOREPLICAS|OOM|LOADING) ", re.MULTILINE)
key = None
# The socket of each attempt at the present command that no server has refused.
attempts = []


def observe(socket_class):
    sendall, recv = socket_class.sendall, socket_class.recv

    def observe_sendall(self, data, *flags):
        if key and key in bytes(data):
            attempts.append(self)
        return sendall(self, data, *flags)

    def observe_recv(self, *arguments):
        data = recv(self, *arguments)
        if self in attempts and REFUSAL.search(data):
            attempts.remove(self)
        return data

    socket_class.sendall, socket_class.recv = observe_sendall, observe_recv


observe(socket.socket)
observe(ssl.SSLSocket)

options = json.loads(sys.argv[1])
if tls := options.pop("tls"):
    options.update(ssl=True, ssl_ca_certs=tls["ca"], ssl_certfile=tls["cert"], ssl_keyfile=tls["key"])
client = RedisCluster(**options)

for line in sys.stdin:
    words = line.split()
    key = words[1].encode()
    attempts.clear()
    try:
        result = {"reply": client.execute_command(*words)}
    except Exception as error:
        result = {"error": f"{type(error).__name__}: {error}"}
    print(json.dumps({**result, "attempts": len(attempts)}, default=bytes.decode), flush=True)
