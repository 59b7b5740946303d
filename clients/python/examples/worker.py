"""Counts requests in memory, and saves the counters only on release. Usage: worker.py CONTROLLER_URL PORT"""

import json
import os
import signal
import sqlite3
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from slotkeeper import NotOwnerError, TopologyCache, Worker

# The condition fences a former owner: it cannot overwrite what a later one has saved.
SAVE = """INSERT INTO saved VALUES (?, ?, ?) ON CONFLICT (slot) DO UPDATE
          SET number = excluded.number, counts = excluded.counts WHERE number <= excluded.number"""
database = sqlite3.connect("counters.db", check_same_thread=False)
database.execute("CREATE TABLE IF NOT EXISTS saved (slot PRIMARY KEY, number, counts)")
counts: dict[int, dict[str, int]] = {}
database_lock, counts_lock, stopping = threading.Lock(), threading.Lock(), threading.Event()


def acquire(slots: dict[int, int]) -> None:
    with database_lock:
        saved = dict(database.execute("SELECT slot, counts FROM saved"))
    counts.update({slot: json.loads(saved[slot]) if slot in saved else {} for slot in slots})


def release(slots: dict[int, int]) -> None:
    with database_lock, database:
        database.executemany(SAVE, [(slot, slots[slot], json.dumps(counts[slot])) for slot in slots if counts[slot]])
    for slot in slots:
        del counts[slot]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.reply(*worker.answer_probe(self.headers))

    def do_POST(self) -> None:
        try:
            with worker.guard(self.path) as (slot, _), counts_lock:
                counts[slot][self.path] = count = counts[slot].get(self.path, 0) + 1
                self.reply(200, "text/plain", b"%d\n" % count)
        except (NotOwnerError, TimeoutError) as error:
            self.reply(503, "text/plain", f"{error}\n".encode())

    def reply(self, status: int, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.end_headers()
        self.wfile.write(body)


address = "127.0.0.1", int(sys.argv[2])
server = ThreadingHTTPServer(address, Handler)
cache = TopologyCache(sys.argv[1], token=os.environ.get("SLOTKEEPER_TOKEN"))
worker = Worker(cache, address, acquire=acquire, release=release)
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
threading.Thread(target=server.serve_forever, daemon=True).start()
stopping.wait()
worker.stop(timeout=20)
