"""Workers that count in memory, and a link to the controller that a test can hold up."""

import asyncio
import socket
import threading
from collections import Counter
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from fleet import TIMEOUT, free_port
from slotkeeper import AsyncWorker, Node, Worker


def in_background(function, *arguments, **options):
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Link:
    """Relays connections to the controller."""

    def __init__(self, fleet, member=0):
        self.listener = fleet.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.is_open, self.sockets = threading.Event(), []
        self.is_open.set()
        in_background(self.accept, int(fleet.urls[member].rsplit(":", 1)[1]))

    def accept(self, port):
        while True:
            near, _ = self.listener.accept()
            try:
                far = socket.create_connection(("127.0.0.1", port))
            except ConnectionRefusedError:
                near.close()
                continue
            self.sockets.append(near)
            in_background(self.pump, near, far)
            in_background(self.pump, far, near)

    def pump(self, source, sink):
        with source:
            while data := source.recv(65536):
                self.is_open.wait()
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    @contextmanager
    def held(self, then_cut=False):
        """With `then_cut`, what was under way never arrives."""
        self.is_open.clear()
        yield
        for near in self.sockets.copy() if then_cut else []:
            with suppress(OSError):
                near.shutdown(socket.SHUT_RDWR)
        self.is_open.set()


class Store:
    """What the workers of a cluster share. `overlaps` has each slot that was acquired before its release."""

    def __init__(self):
        self.saved, self.holders, self.overlaps = {}, {}, []


class ThreadedApp:
    """Has one counter per slot, which only a release saves."""

    def __init__(self, fleet, store, cache, port=None, **options):
        self.address, self.store, self.cache = Node("127.0.0.1", port or free_port()), store, cache
        self.counts, self.failures, self.probes = {}, Counter(), 0
        self.worker = self.create_worker(fleet, options)
        app = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                status, content_type, body = app.answer_probe(self.headers)
                app.probes += 1
                self.send_response(status)
                self.send_header("Content-Type", content_type)
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        self.server = ThreadingHTTPServer(self.address, Handler)
        in_background(self.server.serve_forever, 0.02)
        fleet.callback(self.close)

    def close(self):
        self.server.shutdown()
        self.server.server_close()

    def fail_if_planned(self, name):
        if self.failures[name]:
            self.failures[name] -= 1
            raise OSError(f"planned failure of {name}")

    def acquire(self, slots):
        self.fail_if_planned("acquire")
        for slot in slots:
            if self.store.holders.setdefault(slot, self) is not self or slot in self.counts:
                self.store.overlaps.append(slot)
            self.counts[slot] = self.store.saved.get(slot, 0)

    def release(self, slots):
        self.fail_if_planned("release")
        for slot in slots:
            self.store.saved[slot] = self.counts.pop(slot)
            self.store.holders.pop(slot, None)

    def increment(self, slot):
        self.counts[slot] += 1
        return self.counts[slot]

    def create_worker(self, fleet, options):
        return Worker(self.cache, self.address, acquire=self.acquire, release=self.release, **options)

    def answer_probe(self, headers, error=None):
        return self.worker.answer_probe(headers, error)

    def stop(self, timeout):
        return self.worker.stop(timeout)

    def count(self, key, **options):
        with self.worker.guard(key, **{"timeout": TIMEOUT} | options) as (slot, _):
            return self.increment(slot)

    def count_slowly(self, key, has_begun, may_end):
        with self.worker.guard(key, timeout=TIMEOUT):
            has_begun.set()
            may_end.wait(TIMEOUT)
            return self.count(key, timeout=0)


class AsyncApp(ThreadedApp):
    def create_worker(self, fleet, options):
        self.loop = asyncio.new_event_loop()
        in_background(self.loop.run_forever)
        fleet.callback(self.loop.call_soon_threadsafe, self.loop.stop)

        def on_loop(function):
            async def call(slots):
                assert asyncio.get_running_loop() is self.loop
                await asyncio.sleep(0)
                function(slots)

            return call

        async def create():
            callbacks = {"acquire": on_loop(self.acquire), "release": on_loop(self.release)}
            return AsyncWorker(self.cache, self.address, **callbacks, **options)

        return self.run(create())

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

    def answer_probe(self, headers, error=None):
        return self.run(self.worker.answer_probe(headers, error))

    def stop(self, timeout):
        return self.run(self.worker.stop(timeout))

    async def count_async(self, key, **options):
        async with self.worker.guard(key, **{"timeout": TIMEOUT} | options) as (slot, _):
            return self.increment(slot)

    def count(self, key, **options):
        return self.run(self.count_async(key, **options))

    def count_slowly(self, key, has_begun, may_end):
        async def work():
            async with self.worker.guard(key, timeout=TIMEOUT):
                has_begun.set()
                await asyncio.to_thread(may_end.wait, TIMEOUT)
                return await asyncio.create_task(self.count_async(key, timeout=0))

        return self.run(work())


class FormerApp(ThreadedApp):
    """Uses only the methods of version 0.3.0."""

    def create_worker(self, fleet, options):
        return Worker(self.cache, self.address)

    def answer_probe(self, headers, error=None):
        reason = self.worker.check_health(headers["Slotkeeper-Node"])
        return 503 if reason else 200, "text/plain", (reason or "").encode()
