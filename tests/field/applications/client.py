"""Runs commands on redis-py with its default options. src/applications.rs describes the protocol."""

import json
import socket
import sys

from redis.cluster import RedisCluster

closed = 0
close_socket = socket.socket.close


def count_and_close(self):
    global closed
    closed += 1
    close_socket(self)


socket.socket.close = count_and_close

options = json.loads(sys.argv[1])
if tls := options.pop("tls"):
    options.update(ssl=True, ssl_ca_certs=tls["ca"], ssl_certfile=tls["cert"], ssl_keyfile=tls["key"])
client = RedisCluster(**options)

for line in sys.stdin:
    closed = 0
    try:
        result = {"reply": client.execute_command(*line.split())}
    except Exception as error:
        # redis-py removes the server's error code from the message.
        code = getattr(error, "status_code", None) or ""
        result = {"error": f"{type(error).__name__}: {code} {error}"}
    print(json.dumps({**result, "closed": closed}, default=bytes.decode), flush=True)
