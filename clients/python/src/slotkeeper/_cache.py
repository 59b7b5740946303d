"""The topology cache and its polling thread."""

from __future__ import annotations

import logging
import os
import random
import ssl
import threading
import time
from collections.abc import Sequence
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


class TopologyCache:
    """The newest topology of one cluster, kept up to date by a daemon thread until `close` is called.

    Lookups never block and keep working while all controllers are down. The version never decreases. The cache is
    thread-safe, and it restarts its thread in a forked child.

    Args:
        endpoints: URLs of the members of one controller group, as a sequence or separated by commas.
        cluster: The cluster name.
        token: A bearer token. The `client` role is sufficient.
        ssl_context: TLS settings for `https` endpoints. The default trusts the system's certificate authorities.
        file: Where to keep a copy of the topology, for starting while no controller responds.
        wait: The duration of a long poll in seconds, from 1 to 55.
        timeout: Seconds to wait for a response, in addition to `wait`.
        spread: Whether to try the endpoints in random order, which spreads clients across members.

    Attributes:
        error: Why the last poll failed, or `None` if it succeeded.

    Raises:
        ValueError: An argument is invalid.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        cluster: str = "default",
        *,
        token: str | None = None,
        ssl_context: ssl.SSLContext | None = None,
        file: str | os.PathLike[str] | None = None,
        wait: float = 30.0,
        timeout: float = 5.0,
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
        self._path = f"/v1/clusters/{quote(cluster, safe='')}/topology"
        self._token, self._ssl_context = token, ssl_context
        self._wait, self._timeout, self._spread = wait, timeout, spread
        self._file = None if file is None else Path(file).absolute()
        self._topology: Topology | None = None
        # The copy may be old, so it is held back until the controllers had a chance to respond.
        self._saved = self._load()
        self._closed = False
        self._start()
        reset_after_fork(self)

    @property
    def topology(self) -> Topology:
        """The current topology. Raises `NoRouteError` until the first one arrives."""
        if self._topology is None:
            raise NoRouteError(f"no topology is available: {self.error or 'no controller has responded yet'}")
        return self._topology

    def route(self, key: Key) -> Node:
        """Returns the primary for a key. Raises `NoRouteError` if there is none."""
        return self.topology.route(key)

    def ready(self, timeout: float = 10.0) -> Topology:
        """Waits up to `timeout` seconds for the first topology, then uses the file or raises `NoRouteError`."""
        with self._changed:
            self._changed.wait_for(lambda: self._topology or self._closed, timeout)
        self._fall_back_to_saved()
        return self.topology

    def wait_for_change(self, after: Version, timeout: float | None = None) -> Topology | None:
        """Returns a topology newer than `after`, or `None` after `timeout` seconds or when the cache is closed."""

        def newer() -> Topology | None:
            return self._topology if self._topology and self._topology.version > after else None

        with self._changed:
            self._changed.wait_for(lambda: newer() or self._closed, timeout)
            return newer()

    def close(self) -> None:
        """Stops polling. Lookups keep using the last topology."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        for endpoint in self._endpoints:
            endpoint.interrupt()
        self._thread.join()

    def __enter__(self) -> TopologyCache:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self) -> None:
        self._changed = threading.Condition()
        self._endpoints = [Endpoint(url.strip(), self._token, self._ssl_context) for url in self._urls]
        if self._spread:
            _random.shuffle(self._endpoints)
        self._thread = threading.Thread(target=self._run, name="slotkeeper", daemon=True)
        self._thread.start()

    def _after_fork(self) -> None:
        if not self._closed:
            self._start()

    def _run(self) -> None:
        count, index, failures, backoff = len(self._endpoints), 0, 0, MIN_DELAY
        while not self._closed:
            endpoint, started = self._endpoints[index], time.monotonic()
            try:
                # Once every endpoint has failed, a member that has lost its leader is better than none.
                changed = self._poll(endpoint, require_fresh=failures < count)
            except Exception as error:  # No response may end the thread.
                endpoint.disconnect()
                self._record_failure(f"{endpoint.url}: {error}")
                index, failures, delay = (index + 1) % count, failures + 1, MIN_DELAY
                if failures % count == 0:
                    self._fall_back_to_saved()
                    backoff = min(backoff * 2, MAX_DELAY)
                    retry_after = error.retry_after if isinstance(error, ResponseError) else 0
                    delay = max(backoff * _random.uniform(0.5, 1), min(retry_after, MAX_DELAY))
            else:
                self.error, failures, backoff = None, 0, MIN_DELAY
                # A proxy or a member that is shutting down may end each long poll at once.
                delay = 0 if changed else started + MIN_DELAY - time.monotonic()
            with self._changed:
                self._changed.wait_for(lambda: self._closed, delay)
        self._endpoints[index].disconnect()

    def _poll(self, endpoint: Endpoint, require_fresh: bool, delta: bool = True) -> bool:
        """Returns whether a newer topology arrived."""
        base, wait = self._topology, 0.0
        query = {"max_stale": "10s"} if require_fresh else {}
        if base:
            wait = self._wait if require_fresh else min(self._wait, STALE_POLL_WAIT)
            query.update(after=str(base.version), wait=f"{round(wait * 1000)}ms", delta="true" if delta else "false")
        body = endpoint.get(f"{self._path}?{urlencode(query)}", wait + self._timeout)
        if body is None:
            return False
        if base and delta and body.get("kind") == "delta":
            try:
                topology = base.apply(body)
            except InvalidTopologyError:
                return self._poll(endpoint, require_fresh, delta=False)
        else:
            topology = Topology(body)
        self._store(topology)
        self._save()
        return True

    def _store(self, topology: Topology) -> None:
        with self._changed:
            cached, saved = self._topology, self._saved
            if cached and cached.cluster_id != topology.cluster_id:
                raise SlotkeeperError(
                    f"cluster ID changed from {cached.cluster_id} to {topology.cluster_id}; restart to switch"
                )
            if cached and topology.version <= cached.version:
                raise SlotkeeperError(f"version {topology.version} is not newer than {cached.version}")
            if saved and saved.cluster_id == topology.cluster_id and saved.version > topology.version:
                topology = saved
            self._topology, self._saved = topology, None
            self._changed.notify_all()

    def _record_failure(self, message: str) -> None:
        if not self._closed:
            log.log(logging.DEBUG if self.error else logging.WARNING, "topology refresh failed, retrying: %s", message)
            self.error = message

    def _fall_back_to_saved(self) -> None:
        with self._changed:
            if self._saved:
                log.warning("no controller supplied a topology; using %s from %s", self._saved.version, self._file)
                self._store(self._saved)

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
