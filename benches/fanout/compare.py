"""Serves the same topology from one member and from nginx with Nchan, which stores nothing and checks no token.

Both use all cores. For plain long polls, limit.c shows the time that the kernel alone needs.
"""

import functools
import http.client
import json
import re
import ssl
import statistics
import subprocess
import tempfile
import threading
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from servers import CLUSTER, LimitDialect, NchanDialect, SlotkeeperDialect, call, measure_usage
from swarm import HEARTBEAT_SECONDS, Swarm

from fleet import BINARY, Processes, eventually, free_port

ISOLATED_CHANGES = 15
CONSECUTIVE_CHANGES = 40
CHANGE_INTERVAL_SECONDS = 0.05
IDLE_SECONDS = 9
# Longer than a series of isolated changes, so that only a change makes a socket readable.
QUIET_WAIT_SECONDS = 55
ADMIN_TOKEN = "sk_first_" + "0123456789abcdef" * 2
NODES = "".join(
    f"{n + 1:040x} 127.0.1.1:{7000 + n}@{17000 + n} master - 0 0 {n + 1} connected {n * 4096}-{n * 4096 + 4095}\n"
    for n in range(4)
)


@dataclass
class Result:
    last_client_ms: float
    change_cpu_us: float
    series_lag_ms: float
    series_cpu_us: float
    idle_cpu_us: float
    client_kib: float
    empty_mib: float


class Slotkeeper:
    def __init__(self, processes, address, ca_file, _clients, _body):
        options = ["--data-dir", "data", "--listen", "{}:{}".format(*address), "--log-level", "error"]
        (processes.directory / "token").touch(0o600)
        (processes.directory / "token").write_text(ADMIN_TOKEN)
        options += ["--initial-admin-token-file", "token"]
        options += ["--tls-cert-file", "server.pem", "--tls-key-file", "server.key"] if ca_file else ["--insecure-dev"]
        self.pid = processes.spawn("slotkeeper", BINARY, "serve", *options).child.pid
        self.call = functools.partial(call, address, token=ADMIN_TOKEN, ca_file=ca_file)
        cluster = json.dumps({"name": "default", "driver": "cache", "policy": {"health": {"probe": "off"}}})
        eventually(lambda: self.call("POST", "/v1/clusters", cluster))
        self.call("POST", f"{CLUSTER}/adopt", NODES, {"Content-Type": "text/plain"})
        self.body = self.call("GET", f"{CLUSTER}/topology?consistency=linearizable")[1]
        self.epoch = json.loads(self.body)["epoch"]
        token = ca_file and json.loads(self.call("POST", "/v1/tokens", '{"name": "a", "role": "client"}')[1])["secret"]
        self.dialect = SlotkeeperDialect(json.loads(self.body)["generation"], token, delta=False, streams_at_once=True)
        self.revision = self.call("GET", f"{CLUSTER}/nodes/{1:040x}")[0]["ETag"]

    def change(self, connection):
        self.epoch += 1
        headers = {"Authorization": f"Bearer {ADMIN_TOKEN}", "Content-Type": "application/json"}
        body = json.dumps({"zone": f"z{self.epoch}"})
        connection.request("PATCH", f"{CLUSTER}/nodes/{1:040x}", body, headers | {"If-Match": self.revision})
        with connection.getresponse() as response:
            assert response.status == 200, response.read()
            self.revision = response.headers["ETag"]
            response.read()


class Relay:
    """A server that only passes on a body."""

    def change(self, connection):
        self.epoch += 1
        connection.request("POST", self.target(), re.sub(rb'"epoch":\d+', b'"epoch":%d' % self.epoch, self.body))
        with connection.getresponse() as response:
            assert response.status < 300, response.read()
            response.read()


class Limit(Relay):
    def __init__(self, processes, address, _ca_file, _clients, body):
        program = processes.directory / "limit"
        subprocess.run(["cc", "-O2", "-pthread", Path(__file__).with_name("limit.c"), "-o", program], check=True)
        self.pid = processes.spawn("limit", program, str(address[1])).child.pid
        self.body, self.epoch, self.dialect = body, json.loads(body)["epoch"], LimitDialect()
        eventually(lambda: call(address, "POST", self.target(), body))

    def target(self):
        return f"/{self.epoch}"


class Nchan(Relay):
    def __init__(self, processes, address, ca_file, clients, body):
        locations = "".join(
            f"""location /poll/{seconds} {{ nchan_subscriber longpoll; nchan_subscriber_timeout {seconds}; }}
                location /stream/{seconds} {{ nchan_subscriber eventsource; nchan_subscriber_first_message newest;
                  nchan_eventsource_ping_interval {seconds}; nchan_eventsource_ping_comment heartbeat;
                  nchan_eventsource_ping_event ""; }}"""
            for seconds in (HEARTBEAT_SECONDS, QUIET_WAIT_SECONDS)
        )
        tls = (
            "ssl_protocols TLSv1.3; ssl_ecdh_curve X25519; ssl_certificate server.pem; ssl_certificate_key server.key;"
        )
        (processes.directory / "nginx.conf").write_text(f"""
            load_module /usr/lib/nginx/modules/ngx_nchan_module.so;
            daemon off; worker_processes auto; pid nginx.pid;
            events {{ worker_connections {clients * 9 // 8 + 100}; }}
            http {{ access_log off; keepalive_requests 1000000;
              client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp;
              scgi_temp_path tmp;
              server {{ listen {address[0]}:{address[1]} backlog=4096 reuseport {f"ssl; {tls}" if ca_file else ";"}
                nchan_channel_id topology; nchan_message_buffer_length 1;
                location /publish {{ nchan_publisher; }} {locations} }} }}""")
        command = ["/usr/sbin/nginx", "-p", processes.directory, "-c", "nginx.conf", "-e", "stderr"]
        master = processes.spawn("nginx", *command).child
        # Killing the master would leave its workers running.
        processes.callback(lambda: (master.terminate(), master.wait()))
        self.pid = master.pid
        self.body, self.epoch = body, json.loads(body)["epoch"]
        self.dialect = NchanDialect(ca_file and ADMIN_TOKEN)
        eventually(lambda: call(address, "POST", "/publish", body, ca_file=ca_file))

    def target(self):
        return "/publish"


class Measurement:
    def __init__(self, server, address, ca_file, clients, streams):
        self.server, self.address, self.ca_file, self.clients, self.streams = server, address, ca_file, clients, streams

    def connect_writer(self):
        if self.ca_file:
            context = ssl.create_default_context(cafile=self.ca_file)
            connection = http.client.HTTPSConnection(*self.address, context=context)
        else:
            connection = http.client.HTTPConnection(*self.address)
        connection.connect()
        return closing(connection)

    def connect_clients(self, wait_seconds):
        options = {"streams": self.streams, "ca_file": self.ca_file, "per_second": 600 if self.ca_file else 3000}
        swarm = Swarm(self.server.dialect, [self.address], self.clients, **options)
        swarm.wait_seconds = wait_seconds
        assert swarm.run(60, lambda: swarm.count_settled() == self.clients), swarm.events
        swarm.run(1)
        return closing(swarm)

    def cpu_us_per_client(self):
        return measure_usage(self.server.pid)[0] * 1e6 / self.clients

    def settle(self, swarm):
        assert swarm.run(60, lambda: swarm.has_reached(self.server.epoch)), swarm.events
        swarm.run(0.5)

    def time_isolated_change(self, swarm):
        with self.connect_writer() as writer:
            seconds = swarm.wait_until_readable(lambda: self.server.change(writer))
        self.settle(swarm)
        return seconds

    def time_series(self, swarm):
        """Returns the seconds from sending the last change of a series until every client has it."""
        due_at = [time.monotonic() + index * CHANGE_INTERVAL_SECONDS for index in range(CONSECUTIVE_CHANGES)]
        sent_at = []

        def write():
            with self.connect_writer() as writer:
                for moment in due_at:
                    time.sleep(max(moment - time.monotonic(), 0))
                    sent_at.append(time.monotonic())
                    self.server.change(writer)

        thread = threading.Thread(target=write)
        thread.start()
        swarm.run(120, lambda: not thread.is_alive())
        self.settle(swarm)
        return max(client.updated_at for client in swarm.clients) - sent_at[-1]

    def time_isolated_changes(self, swarm):
        """Returns the median milliseconds until the last client, and the CPU microseconds per client and change."""
        started_us = self.cpu_us_per_client()
        times = [self.time_isolated_change(swarm) for _ in range(ISOLATED_CHANGES)]
        return statistics.median(times) * 1000, (self.cpu_us_per_client() - started_us) / ISOLATED_CHANGES

    def run_isolated_changes(self):
        with self.connect_clients(QUIET_WAIT_SECONDS) as swarm:
            return self.time_isolated_changes(swarm)

    def run(self):
        time.sleep(2)
        empty_kib = measure_usage(self.server.pid)[1]
        with self.connect_clients(QUIET_WAIT_SECONDS) as swarm:
            last_ms, change_us = self.time_isolated_changes(swarm)
            client_kib = (measure_usage(self.server.pid)[1] - empty_kib) / self.clients
            started_us = self.cpu_us_per_client()
            lag = self.time_series(swarm)
            series_us = self.cpu_us_per_client() - started_us
            assert set(swarm.events) == {"versions"}, swarm.events
        with self.connect_clients(HEARTBEAT_SECONDS) as swarm:
            started_us = self.cpu_us_per_client()
            swarm.run(IDLE_SECONDS)
            idle_us = (self.cpu_us_per_client() - started_us) / IDLE_SECONDS
            assert set(swarm.events) == {"versions"}, swarm.events
        return Result(last_ms, change_us, lag * 1000, series_us, idle_us, client_kib, empty_kib / 1024)


def measure(kind, clients, streams, is_secure, body=None, method=Measurement.run):
    """Returns the result, and the topology that the server started with."""
    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        subprocess.run([BINARY, "init", "--certs-only", "--dir", directory], check=True, capture_output=True)
        address, ca_file = ("127.0.0.1", free_port()), f"{directory}/ca.pem" if is_secure else None
        server = kind(processes, address, ca_file, clients, body)
        return method(Measurement(server, address, ca_file, clients, streams)), server.body


def report(clients, streams, is_secure):
    """Prints the rows of one scenario."""
    ours, body = measure(Slotkeeper, clients, streams, is_secure)
    scenario = ("Streams" if streams else "Long polls") + (", tokens and TLS" if is_secure else "")
    print_row(scenario, "slotkeeper", vars(ours).values(), "{:,.1f}")
    theirs, _ = measure(Nchan, clients, streams, is_secure, body)
    print_row("", "Nchan", vars(theirs).values(), "{:,.1f}")
    print_row("", "Ratio", [vars(ours)[name] / value for name, value in vars(theirs).items()], "{:.2f}")
    if not streams and not is_secure:
        (last_ms, change_us), _ = measure(Limit, clients, streams, is_secure, body, Measurement.run_isolated_changes)
        print_row("", "Limit", [last_ms, change_us], "{:,.1f}")
        print_row("", "Ratio", [ours.last_client_ms / last_ms, ours.change_cpu_us / change_us], "{:.2f}")


def print_header():
    print(
        "| Scenario | Server | Last client, ms | CPU per client, µs | Series: last client, ms "
        "| Series: CPU per client, µs | Idle client, µs/s | KiB per client | Empty, MiB |"
    )
    print("|---|---|--:|--:|--:|--:|--:|--:|--:|")


def print_row(scenario, server, values, pattern):
    print("| " + " | ".join([scenario, server, *map(pattern.format, values)]) + " |", flush=True)
