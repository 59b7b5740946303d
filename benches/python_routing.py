"""Compares the time to route a key in the Python client and in pymemcache. Run it with `make bench-python`."""

import time
import timeit

from pymemcache.client.rendezvous import RendezvousHash

from slotkeeper import Topology

KEYS = [f"user:{number}:profile" for number in range(1000)]


def build_topology(hosts):
    shards = []
    for index, host in enumerate(hosts):
        slots = [index * 16384 // len(hosts), (index + 1) * 16384 // len(hosts) - 1]
        shards.append({"id": host, "primary": {"host": host, "port": 11211}, "replicas": [], "ranges": [slots]})
    header = {"kind": "full", "cluster_id": "c", "generation": 1, "epoch": 1}
    hashing = {"slots": 16384, "key_hash": "crc16-xmodem", "hash_tag": "{}"}
    return Topology(header | hashing | {"shards": shards, "unassigned": [], "moving": []})


def microseconds_per_key(route):
    runs = timeit.repeat(lambda: list(map(route, KEYS)), timer=time.process_time, number=1, repeat=5)
    return min(runs) / len(KEYS) * 1e6


print("nodes  slotkeeper, µs  pymemcache, µs")
for count in 3, 10, 100:
    hosts = [f"10.0.0.{index + 1}" for index in range(count)]
    slots = microseconds_per_key(build_topology(hosts).route)
    rendezvous = microseconds_per_key(RendezvousHash([f"{host}:11211" for host in hosts]).get_node)
    print(f"{count:5}  {slots:14.2f}  {rendezvous:14.2f}")
