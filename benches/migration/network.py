"""Hosts as network namespaces, joined by a relay that delays every packet."""

import fcntl
import os
import signal
import struct
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

MOVER_HOST = 1
ISOLATED_VARIABLE = "SLOTKEEPER_BENCH_ISOLATED"
# Large packets keep the relay's CPU time low, as segmentation offload does on a real host.
MTU_BYTES = 60_000
# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000


def isolate():
    """Restarts this program in a network namespace of its own, unless it already has one."""
    if ISOLATED_VARIABLE not in os.environ:
        os.environ[ISOLATED_VARIABLE] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])


def ip_of(host):
    return f"10.77.0.{host}"


@contextmanager
def spawn(*command, **options):
    """Runs a process. Leaving the context kills it and its children, such as the fork that writes a snapshot."""
    process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, process_group=0, **options)
    try:
        yield process
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def connect(stack, directory, server_pids, rtt_ms, mover_rtt_ms):
    """Connects this process, as MOVER_HOST, and the servers, as the hosts after it, until `stack` closes."""
    devices = []
    for host, pid in enumerate([os.getpid(), *server_pids], MOVER_HOST):
        name = f"tun{host}"
        device = os.open("/dev/net/tun", os.O_RDWR)
        stack.callback(os.close, device)
        devices.append(device)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        subprocess.run(["ip", "link", "set", name, "netns", str(pid)], check=True)
        script = (
            "link set lo up\n"
            f"address add {ip_of(host)}/24 dev {name}\n"
            f"link set {name} mtu {MTU_BYTES} txqueuelen 5000 up\n"
        )
        subprocess.run(["nsenter", "--net", f"--target={pid}", "ip", "-batch", "-"], input=script.encode(), check=True)
    relay = directory / "relay"
    subprocess.run(["cc", "-O2", "-o", relay, Path(__file__).with_name("relay.c")], check=True)
    delays_us = [round(1000 * mover_rtt_ms), round(1000 * rtt_ms)]
    # With a normal priority, busy servers would lengthen the delay.
    stack.enter_context(spawn("nice", "-n", "-15", relay, *delays_us, *devices, pass_fds=devices))
