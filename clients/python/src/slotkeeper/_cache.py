"""The topology caches and their polling thread."""

from __future__ import annotations

import _thread
import asyncio
import logging
import os
import random
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from urllib.parse import quote, urlencode

from ._errors import InvalidTopologyError, NoRouteError, SlotkeeperError
from ._file import read_topology_file, write_topology_file
from ._fork import reset_after_fork
from ._http import Endpoint, ResponseError
from ._topology import Key, Node, Topology, Version

log = logging.getLogger("slotkeeper")
# Forked workers and applications that seed `random` must not all choose the same endpoint.
_random = random.SystemRandom()

# All times are in seconds.
MIN_DELAY = 0.1
MAX_DELAY = 10.0
STALE_POLL_WAIT = 2.0
# The clients of a member whose streams have closed wait for a random part of this, so that they do not move at once.
RECONNECT_SPREAD = 1.0
# The average time after which a client picks a member again, so that a new or restarted member gets its share.
RESHUFFLE_INTERVAL = 600.0
# How long the first response waits for those of the other members.
SURVEY_TIMEOUT = 1.0
SURVEY_RETRY_PAUSES = 1, 2, 4, 8, 16


class _BaseCache:
    """The state and the polling thread of both caches. Only the way to wait differs between them."""

    def __init__(
        self,
        endpoints: str | Sequence[str],
        cluster: str = "default",
        *,
        token: str | None = None,
        ssl_context: ssl.SSLContext | None = None,
        file: str | os.PathLike[str] | None = None,
        wait: float = 3.0,
        timeout: float = 1.5,
        spread: bool = True,
    ) -> None:
        self._urls = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
        if not self._urls:
            raise ValueError("at least one endpoint is required")
        if not 1 <= wait <= 55:
            raise ValueError(f"invalid wait {wait!r}: expected 1 to 55 seconds")
        if not timeout > 0:
            raise ValueError(f"invalid timeout {timeout!r}: expected a positive number of seconds")
        self.error: str | None = None
        self._cluster_path = f"/v1/clusters/{quote(cluster, safe='')}"
        self._path = f"{self._cluster_path}/topology"
        self._token, self._ssl_context = token, ssl_context
        self._wait, self._timeout, self._spread = wait, timeout, spread
        self._file = None if file is None else Path(file).absolute()
        self._topology: Topology | None = None
        self._polled_at: float | None = None
        self._reported: set[object] = set()
        self._closed = self._has_surveyed = False
        self._start()
        reset_after_fork(self)

    @property
    def topology(self) -> Topology:
        """The current topology. Raises `NoRouteError` until the first one arrives."""
        if self._topology is None:
            raise NoRouteError(f"no topology is available: {self.error or 'no controller has responded yet'}")
        return self._topology

    @property
    def poll_age(self) -> float | None:
        """Seconds since the last successful poll or heartbeat, or `None` before the first one.

        A poll counts only if the member had contact with a leader in the 10 s before its response.
        """
        return None if self._polled_at is None else time.monotonic() - self._polled_at

    def route(self, key: Key) -> Node:
        """Returns the primary for a key. Raises `NoRouteError` if there is none."""
        return (self._topology or self.topology).route(key)

    @property
    def _silence_max(self) -> float:
        """The seconds after which the cache leaves a silent member."""
        return self._wait + self._timeout

    def _newer_than(self, after: Version | None) -> Topology | None:
        topology = self._topology
        return topology if topology and (after is None or topology.version > after) else None

    @contextmanager
    def _watching(self, after: Version | None, wake: Callable[[], object]) -> Iterator[None]:
        """Calls `wake`, from any thread, once the topology is newer than `after` or the cache is closed."""

        def check() -> None:
            if self._closed or self._newer_than(after):
                wake()

        self._watchers.add(check)
        try:
            check()
            yield
        finally:
            self._watchers.discard(check)

    def _notify(self) -> None:
        for check in self._watchers.copy():
            # The event loop of a watcher may be closed.
            with suppress(RuntimeError):
                check()

    def _close(self) -> None:
        with self._lock:
            self._closed = True
        self._notify()

    def _start(self) -> None:
        self._lock = threading.RLock()
        self._survey_lock = threading.Lock()
        self._watchers: set[Callable[[], None]] = set()
        self._controller_found = threading.Event()
        self._confirming: set[str] = set()
        # An event loop can take this lock, whereas the other one is held while the file is written.
        self._confirming_lock = threading.Lock()
        self._endpoints = [Endpoint(url.strip(), self._token, self._ssl_context) for url in self._urls]
        self._reshuffle(self._endpoints)
        # `Thread.start` waits for the thread. With gevent, that would run other greenlets in the middle of a fork.
        _thread.start_new_thread(self._run, (self._endpoints,))

    def _reshuffle(self, endpoints: list[Endpoint]) -> None:
        if self._spread:
            # Unlike `shuffle`, one assignment never shows a forked child a list that lacks an endpoint.
            endpoints[:] = _random.sample(endpoints, len(endpoints))
        self._reshuffle_at = time.monotonic() + RESHUFFLE_INTERVAL * _random.uniform(0.5, 1.5)
        self._may_stream = True

    def _after_fork(self) -> None:
        for endpoint in self._endpoints:
            endpoint.abandon()
        self._start()

    def _run(self, endpoints: list[Endpoint]) -> None:
        def is_active() -> bool:
            # With gevent, this thread is a greenlet, which survives a fork. The child has started another one.
            return not self._closed and endpoints is self._endpoints

        count, index, failures, backoff = len(endpoints), 0, 0, MIN_DELAY
        while is_active():
            if not failures and time.monotonic() >= self._reshuffle_at:
                endpoints[index].disconnect()
                self._reshuffle(endpoints)
            endpoint, started = endpoints[index], time.monotonic()
            # Once every endpoint has failed, a member that has lost its leader is better than none.
            require_fresh = failures < count
            try:
                wait = self._wait if require_fresh else min(self._wait, STALE_POLL_WAIT)
                changed = self._poll(endpoint, require_fresh, wait)
                self.error, failures, backoff = None, 0, MIN_DELAY
                # A proxy or a member that is shutting down may end each long poll at once.
                delay = 0 if changed else started + MIN_DELAY - time.monotonic()
                is_idle = not changed and time.monotonic() - started >= self._wait / 2
                if is_idle and require_fresh and self._may_stream and is_active():
                    delay = self._follow_stream(endpoint, is_active)
            except Exception as error:  # No response may end the thread.
                if not is_active():
                    break
                endpoint.disconnect()
                self._record_failure(endpoint, error)
                index, failures, delay = (index + 1) % count, failures + 1, MIN_DELAY
                if failures % count == 0:
                    self._fall_back_to_file()
                    backoff = min(backoff * 2, MAX_DELAY)
                    retry_after = error.retry_after if isinstance(error, ResponseError) else 0
                    delay = max(backoff * _random.uniform(0.5, 1), min(retry_after, MAX_DELAY))
            if self._controller_found.wait(max(delay, 0)):
                self._controller_found.clear()
        endpoints[index].disconnect()

    def _request_confirmation(self) -> None:
        """Asks the controllers to confirm the topology now, in the background, even if the polls are backing off.

        Each endpoint gets a thread, so that a silent one causes no delay.
        """
        with self._confirming_lock:
            urls = set() if self._closed else set(self._urls) - self._confirming
            self._confirming |= urls
        for url in urls:
            _thread.start_new_thread(self._confirm, (url,))

    def _confirm(self, url: str) -> None:
        if self._poll_once(url):
            self._controller_found.set()
        with self._confirming_lock:
            self._confirming.discard(url)

    def _poll_once(self, url: str) -> bool:
        """Polls a member without waiting for a change. Returns whether that has succeeded."""
        endpoint = Endpoint(url.strip(), self._token, self._ssl_context)
        try:
            self._poll(endpoint, require_fresh=True, wait=0)
        except Exception as error:  # The polling thread reports the errors of the endpoints.
            log.debug("%s has not confirmed the topology: %s", endpoint.url, error)
            return False
        finally:
            endpoint.disconnect()
        return True

    def _catch_up(self) -> None:
        """Gets every change that was committed before this call, unless no member can confirm that."""

        def read(endpoint: Endpoint) -> None:
            if body := endpoint.get(f"{self._path}?consistency=linearizable", self._silence_max):
                self._receive(endpoint, Topology(body), None, time.monotonic())

        self._ask_any_member(read)

    def _request_probe(self, node: Node) -> None:
        """Asks the controller to probe a worker now, and waits for that. Ignores a failure."""
        target = f"{self._cluster_path}/nodes/{quote(str(node), safe=':')}/probe"
        self._ask_any_member(lambda endpoint: endpoint.post(target, None, self._timeout))

    def _ask_any_member(self, send: Callable[[Endpoint], object]) -> None:
        for url in [endpoint.url for endpoint in self._endpoints]:
            endpoint = Endpoint(url, self._token, self._ssl_context)
            try:
                send(endpoint)
                return
            except Exception as error:  # The polling thread reports the errors of the endpoints.
                log.debug("a request to %s has failed: %s", url, error)
            finally:
                endpoint.disconnect()

    def _follow_stream(self, endpoint: Endpoint, is_active: Callable[[], bool]) -> float:
        """Waits for changes on a stream, which costs the member less than long polls. Returns the seconds to pause.

        Raises `TimeoutError` if the member hangs. If the stream ends in any other way, the next poll finds the reason.
        """
        after = self.topology.version
        query = {"after": str(after), "max_stale": "10s", "heartbeat": f"{round(self._wait * 1000)}ms"}
        # A proxy may refuse or buffer the stream. Polls then continue until the next shuffle.
        self._may_stream = is_open = False
        try:
            with closing(endpoint.stream(f"{self._path}/events?{urlencode(query)}", self._silence_max)) as events:
                next(events)
                is_open = True
                for body in events:
                    self._may_stream, now = True, time.monotonic()
                    # Another member may have sent the new generation. Only a poll shows whether this one has it too.
                    if not is_active() or self.topology.version.generation != after.generation:
                        break
                    if body is None:
                        self._polled_at = now
                    else:
                        self._store(self.topology.apply(body) if body.get("kind") == "delta" else Topology(body), now)
                    if now >= self._reshuffle_at:
                        break
        except TimeoutError:
            raise
        except OSError:
            # A member that stops does not show that streams fail.
            self._may_stream = is_open
            return _random.uniform(0, RECONNECT_SPREAD)
        except (SlotkeeperError, HTTPException, ValueError) as error:
            log.debug("the topology stream of %s has ended: %s", endpoint.url, error)
        finally:
            endpoint.disconnect()
        return 0

    def _poll(self, endpoint: Endpoint, require_fresh: bool, wait: float, delta: bool = True) -> bool:
        """Returns whether a newer topology arrived."""
        base = self._topology
        query = {"max_stale": "10s"} if require_fresh else {}
        if base:
            query.update(after=str(base.version), wait=f"{round(wait * 1000)}ms", delta="true" if delta else "false")
        # The first request is no long poll, but it gets as much time, because the member must encode the topology.
        body = endpoint.get(f"{self._path}?{urlencode(query)}", wait + self._timeout)
        polled_at = time.monotonic() if require_fresh else self._polled_at
        if body is None:
            topology = None
        elif base and delta and body.get("kind") == "delta":
            try:
                topology = base.apply(body)
            except InvalidTopologyError:
                return self._poll(endpoint, require_fresh, wait, delta=False)
        else:
            topology = Topology(body)
        return self._receive(endpoint, topology, base, polled_at)

    def _receive(
        self, source: Endpoint, topology: Topology | None, base: Topology | None, polled_at: float | None
    ) -> bool:
        """Takes a successful response, in which `topology` may be missing. Returns whether there was one.

        After a `force-new-group`, the abandoned members can still serve their old table. The first response is
        therefore compared with those of the other members, and further ones wait for that.
        """
        with self._survey_lock:
            # A topology that is cached before the survey comes from the file.
            if not self._has_surveyed and (known := topology or base):
                topology = self._survey(source, known) or topology
            if topology:
                self._store_unless_overtaken(topology, base, polled_at)
            else:
                self._polled_at = polled_at
            self._has_surveyed = self._topology is not None
        return topology is not None

    def _survey(self, source: Endpoint, known: Topology) -> Topology | None:
        """Returns the newest topology after `known` that another member sends in time."""
        others = [endpoint.url for endpoint in self._endpoints if endpoint.url != source.url]
        newer: list[Topology] = []
        answered: set[str] = set()
        ended = threading.Semaphore(0)

        def ask(url: str) -> None:
            endpoint = Endpoint(url, self._token, self._ssl_context)
            try:
                if body := endpoint.get(f"{self._path}?after={known.version}&wait=0ms", SURVEY_TIMEOUT):
                    topology = Topology(body)
                    if topology.cluster_id == known.cluster_id and topology.version > known.version:
                        newer.append(topology)
                answered.add(url)
            except Exception as error:  # The polling thread reports the errors of the endpoints.
                log.debug("a request to %s has failed: %s", url, error)
            finally:
                endpoint.disconnect()
                ended.release()

        deadline = time.monotonic() + SURVEY_TIMEOUT
        for url in others:
            _thread.start_new_thread(ask, (url,))
        for _ in others:
            ended.acquire(timeout=max(deadline - time.monotonic(), 0))
        for url in set(others) - answered:
            _thread.start_new_thread(self._ask_again, (url,))
        return max(newer, key=lambda topology: topology.version, default=None)

    def _ask_again(self, url: str) -> None:
        """A member that has not answered the survey may be the only one of a new group."""
        for seconds in SURVEY_RETRY_PAUSES:
            time.sleep(seconds)
            if self._closed or self._poll_once(url):
                return

    def _store_unless_overtaken(self, topology: Topology, base: Topology | None, polled_at: float | None) -> None:
        """Several threads can fetch the same version. `base` is the topology that the request has named."""
        with self._lock:
            cached = self._topology
            if cached and cached is not base and cached.version >= topology.version:
                self._polled_at = polled_at
            else:
                self._store(topology, polled_at)

    def _store(self, topology: Topology, polled_at: float | None) -> None:
        with self._lock:
            if self._closed:
                return
            cached = self._topology
            if cached and cached.cluster_id != topology.cluster_id:
                raise SlotkeeperError(
                    f"cluster ID changed from {cached.cluster_id} to {topology.cluster_id}; restart to switch"
                )
            if cached and topology.version <= cached.version:
                raise SlotkeeperError(f"version {topology.version} is not newer than {cached.version}")
            saved = None if cached else self._load()
            if saved and saved.cluster_id == topology.cluster_id and saved.version > topology.version:
                topology = saved
            self._topology, self._polled_at = topology, polled_at
            self._notify()
            self._save()

    def _record_failure(self, endpoint: Endpoint, error: Exception) -> None:
        """Warns once about each kind of error until a poll succeeds."""
        if not self.error:
            self._reported.clear()
        kind = error.status if isinstance(error, ResponseError) else type(error)
        level = logging.DEBUG if kind in self._reported else logging.WARNING
        self._reported.add(kind)
        message = f"{endpoint.url}: {error}"
        log.log(level, "topology refresh failed, retrying: %s", message)
        self.error = message

    def _fall_back_to_file(self) -> None:
        """The file may be old, so it is used only after the controllers had a chance to respond."""
        with self._lock:
            if not self._topology and (saved := self._load()):
                log.warning("no controller supplied a topology; using %s from %s", saved.version, self._file)
                self._topology = saved
                self._notify()

    def _load(self) -> Topology | None:
        try:
            return read_topology_file(self._file) if self._file else None
        except FileNotFoundError:
            return None
        except (OSError, InvalidTopologyError) as error:
            log.warning("ignoring the topology file %s: %s", self._file, error)
            return None

    def _save(self) -> None:
        if self._file:
            try:
                write_topology_file(self._file, self.topology)
            except OSError as error:
                log.warning("cannot write the topology file %s: %s", self._file, error)


class TopologyCache(_BaseCache):
    """The newest topology of one cluster, kept up to date by a background thread until `close` is called.

    Lookups never block and keep working while all controllers are down. The version never decreases. The cache is
    thread-safe, works with gevent, and restarts its thread in a forked child.

    Args:
        endpoints: URLs of the members of one controller group, as a sequence or separated by commas.
            `HOST:PORT` uses HTTPS, unless the host is loopback and there is no `ssl_context`.
        cluster: The cluster name.
        token: A bearer token. The `client` role is sufficient.
        ssl_context: TLS settings for `https` endpoints. The default trusts the system's certificate authorities.
        file: Where to keep a copy of the topology, for starting while no controller responds.
        wait: The duration of a long poll and the interval of heartbeats in seconds, from 1 to 55.
        timeout: The cache leaves a member that sends nothing for `wait + timeout` seconds.
        spread: Whether to try the endpoints in random order, which spreads clients across members.

    Attributes:
        error: Why the last poll failed, or `None` if it succeeded.

    Raises:
        ValueError: An argument is invalid.
    """

    def ready(self, timeout: float = 10.0) -> Topology:
        """Waits up to `timeout` seconds for the first topology, then uses the file or raises `NoRouteError`."""
        if not self._wait_for(None, timeout):
            self._fall_back_to_file()
        return self.topology

    def wait_for_change(self, after: Version, timeout: float | None = None) -> Topology | None:
        """Returns a topology newer than `after`, or `None` after `timeout` seconds or when the cache is closed."""
        return self._wait_for(after, timeout)

    def close(self) -> None:
        """Stops the updates. Lookups keep using the last topology, and the thread ends with its pending request."""
        self._close()

    def __enter__(self) -> TopologyCache:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wait_for(self, after: Version | None, timeout: float | None) -> Topology | None:
        done = threading.Event()
        with self._watching(after, done.set):
            done.wait(timeout)
        return self._newer_than(after)


class AsyncTopologyCache(_BaseCache):
    """A `TopologyCache` for asyncio, with the same arguments and attributes.

    A background thread does all I/O, so a busy event loop does not delay the updates. The cache belongs to no event
    loop, and an application can create it at import time.
    """

    async def ready(self, timeout: float = 10.0) -> Topology:
        """Waits up to `timeout` seconds for the first topology, then uses the file or raises `NoRouteError`."""
        if not await self._wait_for(None, timeout):
            await asyncio.to_thread(self._fall_back_to_file)
        return self.topology

    async def wait_for_change(self, after: Version, timeout: float | None = None) -> Topology | None:
        """Returns a topology newer than `after`, or `None` after `timeout` seconds or when the cache is closed."""
        return await self._wait_for(after, timeout)

    async def aclose(self) -> None:
        """Stops the updates. Lookups keep using the last topology, and the thread ends with its pending request."""
        await asyncio.to_thread(self._close)

    async def __aenter__(self) -> AsyncTopologyCache:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _wait_for(self, after: Version | None, timeout: float | None) -> Topology | None:
        loop, done = asyncio.get_running_loop(), asyncio.Event()
        with self._watching(after, lambda: loop.call_soon_threadsafe(done.set)), suppress(asyncio.TimeoutError):
            await asyncio.wait_for(done.wait(), timeout)
        return self._newer_than(after)
