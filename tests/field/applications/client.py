"""Runs commands on redis-py with its default options. src/applications.rs describes the protocol."""

import json
import sys

from redis.cluster import RedisCluster

options = json.loads(sys.argv[1])
if tls := options.pop("tls"):
    options.update(ssl=True, ssl_ca_certs=tls["ca"], ssl_certfile=tls["cert"], ssl_keyfile=tls["key"])
client = RedisCluster(**options)

for line in sys.stdin:
    name, *arguments = json.loads(line)
    try:
        reply = int(getattr(client, name.lower())(*arguments))
    except Exception as error:
        reply = f"{type(error).__name__}: {error}"
    print(json.dumps(reply), flush=True)
