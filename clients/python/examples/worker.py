"""Counts requests in memory, and saves the counts only on release. Usage: worker.py CONTROLLER_URL HOST:PORT"""

import json
import os
import sqlite3
import sys
import threading

from flask import Flask, request
from werkzeug.serving import make_server

from slotkeeper import TopologyCache, Worker

app, lock = Flask(__name__), threading.Lock()
database = sqlite3.connect("counts.db", check_same_thread=False)
database.execute("CREATE TABLE IF NOT EXISTS saved (slot, number, counts)")
counts: dict[int, dict[str, int]] = {}


def acquire(slots: dict[int, int]) -> None:
    with lock:  # The highest ownership number wins, so the late save of a former owner changes nothing.
        saved = dict(database.execute("SELECT slot, counts FROM saved ORDER BY number, rowid"))
        counts.update({slot: json.loads(saved.get(slot, "{}")) for slot in slots})


def release(slots: dict[int, int]) -> None:
    rows = [(slot, number, json.dumps(counts[slot])) for slot, number in slots.items() if counts[slot]]
    with lock, database:
        database.executemany("INSERT INTO saved VALUES (?, ?, ?)", rows)


@app.post("/counters/<key>")
def count(key: str) -> str:
    slot, _ = request.environ["slotkeeper.ownership"]
    with lock:
        counts[slot][key] = counts[slot].get(key, 0) + 1
        return f"{counts[slot][key]}\n"


host, port = sys.argv[2].rsplit(":", 1)
cache = TopologyCache(sys.argv[1], token=os.environ.get("SLOTKEEPER_TOKEN"))
worker = Worker(cache, (host, int(port)), acquire=acquire, release=release)
app.add_url_rule("/", "probe", lambda: worker.wsgi_probe)
app.add_url_rule("/ready", "ready", lambda: "ok\n")
service = worker.wsgi_middleware(app, key=lambda r: r.path.split("/")[2] if r.path.startswith("/counters/") else None)
worker.serve(make_server(host, int(port), service, threaded=True))  # Hands the slots over on SIGINT or SIGTERM.
