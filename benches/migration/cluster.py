"""The cluster of a scenario. Each shard has one replica."""

import binascii
import itertools
import os
import sys
from pathlib import Path

import network
import redis

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/support"))

from processes import TIMEOUT, eventually

PORT = 6379
SLOTS = 16384
# The numbers below 120,000 hash to every slot.
HASH_TAGS = {binascii.crc_hqx(b"%d" % number, 0) % SLOTS: number for number in range(120_000)}
FILL_SCRIPT = "for index = 0, ARGV[1] - 1 do redis.call('SET', KEYS[1] .. index, ARGV[2]) end"
# Half of the default soft limit of a replica's output buffer.
MAX_UNREPLICATED_BYTES = 32 << 20


def key_name(slot, suffix):
    return f"{{{HASH_TAGS[slot]}}}:{suffix}"


def wait_for(description, condition):
    eventually(condition, description, interval=0.05, ignore=redis.RedisError)


class Server:
    """A server with stock settings on a host of its own. `client` uses a Unix socket, which has no added delay."""

    def __init__(self, stack, parent_directory, binary, host):
        directory = parent_directory / str(host)
        directory.mkdir()
        self.ip = network.ip_of(host)
        self.address = f"{self.ip}:{PORT}"
        self.socket_path = str(directory / "socket")
        options = ["--cluster-enabled", "yes", "--protected-mode", "no"]
        options += ["--dir", directory, "--unixsocket", self.socket_path, "--logfile", "log"]
        self.pid = stack.enter_context(network.spawn("unshare", "--net", binary, *options)).pid
        self.client = redis.Redis(unix_socket_path=self.socket_path, socket_timeout=TIMEOUT, protocol=2, retry=None)
        stack.enter_context(self.client)
        wait_for(f"{self.address} to start", self.client.ping)
        self.id = self.cluster("MYID").decode()

    def cluster(self, *words):
        return self.client.execute_command("CLUSTER", *words)

    def read_slots(self):
        owned = [entry for entry in self.cluster("SLOTS") if entry[2][2].decode() == self.id]
        return {slot for first, last, *_ in owned for slot in range(first, last + 1)}

    def count_keys(self, slots):
        """Returns the number of keys in each of the slots."""
        pipeline = self.client.pipeline(transaction=False)
        for slot in slots:
            pipeline.execute_command("CLUSTER", "COUNTKEYSINSLOT", slot)
        return dict(zip(slots, pipeline.execute(), strict=True))

    def is_ready(self, replicas):
        return (
            b"cluster_state:ok" in self.cluster("INFO")
            and self.cluster("NODES").count(b"slave") == replicas
            and self.client.info("replication").get("master_link_status", "up") == "up"
        )

    def wait_for_replica(self):
        if not self.client.wait(1, TIMEOUT * 1000 // 2):
            raise RuntimeError(f"the replica of {self.address} does not confirm the loaded keys")


class Cluster:
    """The servers and the data of a scenario. The servers run until `stack` closes."""

    def __init__(self, stack, directory, binary, scenario):
        self.directory = directory
        self.scenario = scenario
        ranges = scenario.list_initial_ranges()
        shards = len(ranges)
        self.servers = [Server(stack, directory, binary, network.MOVER_HOST + 1 + n) for n in range(2 * shards)]
        self.primaries = self.servers[:shards]
        self.replica_of = dict(zip(self.primaries, self.servers[shards:], strict=True))
        self.seed = self.primaries[0]
        self.filled_slots = []
        pids = [server.pid for server in self.servers]
        network.connect(stack, directory, pids, scenario.rtt_ms, scenario.mover_rtt_ms)
        self._form(ranges)
        for primary, slots in zip(self.primaries, ranges, strict=True):
            self._fill(primary, scenario.select_filled_slots(slots))

    def _form(self, ranges):
        # The first synchronization would wait for 5 s. The stock value returns before the measurement.
        sync_delay = "repl-diskless-sync-delay"
        stock_value = self.seed.client.config_get(sync_delay)[sync_delay]
        for epoch, server in enumerate(self.servers, 1):
            server.client.config_set(sync_delay, 0)
            server.cluster("SET-CONFIG-EPOCH", epoch)
        for primary, slots in zip(self.primaries, ranges, strict=True):
            if slots:
                primary.cluster("ADDSLOTS", *slots)
        self._meet()
        for primary, replica in self.replica_of.items():
            replica.cluster("REPLICATE", primary.id)
        # A second handshake announces the roles and slots seconds before gossip would.
        self._meet()
        wait_for("the cluster to form", lambda: all(server.is_ready(len(ranges)) for server in self.servers))
        for server in self.servers:
            server.client.config_set(sync_delay, stock_value)

    def _meet(self):
        for server, other in itertools.permutations(self.servers, 2):
            server.cluster("MEET", other.ip, PORT)
        wait_for("the handshakes", lambda: all(b"handshake" not in server.cluster("NODES") for server in self.servers))

    def _fill(self, primary, slots):
        unreplicated_bytes = 0
        for slot in slots:
            # MIGRATE and snapshots compress each value, which random bytes prevent.
            value = os.urandom(self.scenario.value_bytes)
            primary.client.eval(FILL_SCRIPT, 1, key_name(slot, ""), self.scenario.keys_per_slot, value)
            unreplicated_bytes += self.scenario.keys_per_slot * len(value)
            if unreplicated_bytes > MAX_UNREPLICATED_BYTES:
                primary.wait_for_replica()
                unreplicated_bytes = 0
        primary.wait_for_replica()
        self.filled_slots += slots

    def read_owners(self):
        """Returns the primary of each slot."""
        return {slot: primary for primary in self.primaries for slot in primary.read_slots()}

    def count_keys(self):
        """Returns the number of keys in each filled slot, by primary."""
        return {primary: primary.count_keys(self.filled_slots) for primary in self.primaries}

    def count_calls(self, command):
        statistics = [primary.client.info("commandstats") for primary in self.primaries]
        return sum(commands.get(f"cmdstat_{command}", {}).get("calls", 0) for commands in statistics)

    def count_reply_bytes(self):
        """Returns what the servers have sent to their clients."""
        statistics = [server.client.info("stats") for server in self.servers]
        return sum(stats["total_net_output_bytes"] - stats["total_net_repl_output_bytes"] for stats in statistics)

    def wait_for_replicas(self, primaries):
        wait_for(
            "each replica to have as many keys as its primary",
            lambda: all(primary.client.dbsize() == self.replica_of[primary].client.dbsize() for primary in primaries),
        )
