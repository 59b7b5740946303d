"""Executes the actions of the `manual` driver under leases. See docs/reference/mover-protocol.md."""

import logging
import re
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from http import HTTPStatus
from http.client import HTTPException
from typing import Any
from urllib.parse import quote, urlencode

from ._errors import SlotkeeperError
from ._http import Endpoint, ResponseError
from ._topology import Node, Topology, Version

__all__ = ["Lease", "LeaseLostError", "Mover"]

log = logging.getLogger("slotkeeper.mover")

POLL_SECONDS = 0.5
RECONCILE_SECONDS = 1.0
REQUEST_TIMEOUT_SECONDS = 2.0
# A request is repeated for this long, so that an election of the controllers does not waste a finished copy.
RETRY_SECONDS = 10.0
RETRY_DELAY_SECONDS = 0.1
RENEWALS_PER_TIMEOUT = 3
ERROR_MAX_BYTES = 1024
_UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}
_LEASEABLE_STATES = {"running": "pending", "rolling_back": "done"}


class LeaseLostError(SlotkeeperError):
    """The lease has ended, and another mover may be executing its action."""


class _Controllers:
    """Sends the requests for one cluster to any member that answers. It is thread-safe."""

    def __init__(self, endpoints: list[Endpoint], cluster: str) -> None:
        self._endpoints = endpoints
        self._prefix = f"/v1/clusters/{quote(cluster, safe='')}"
        self._lock = threading.Lock()

    def call(self, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """Posts `body`, or sends a GET if there is none."""
        deadline = time.monotonic() + RETRY_SECONDS
        with self._lock:
            while True:
                endpoint = self._endpoints[0]
                is_last = time.monotonic() >= deadline
                try:
                    if body is None:
                        return endpoint.get(self._prefix + path, REQUEST_TIMEOUT_SECONDS) or {}
                    return endpoint.post(self._prefix + path, body, REQUEST_TIMEOUT_SECONDS) or {}
                except (OSError, EOFError, ValueError, HTTPException, SlotkeeperError) as error:
                    endpoint.disconnect()
                    if _is_refusal(error):
                        raise
                    self._endpoints.append(self._endpoints.pop(0))
                    if is_last:
                        raise SlotkeeperError(f"no controller answers; {endpoint.url}: {error}") from error
                time.sleep(RETRY_DELAY_SECONDS)

    def read_topology(self) -> Topology:
        return Topology(self.call("/topology?consistency=linearizable"))

    def disconnect(self) -> None:
        with self._lock:
            self._endpoints[0].disconnect()


class Lease:
    """The right to execute one action. A `Mover` creates it and passes it to a handler.

    Attributes:
        action: The action as the API returns it, with `kind` and the fields of that kind.
        fence: The fencing number. The storage must refuse it once it has seen a higher one.
        is_reverting: Whether a rollback undoes the action.
        slots: The slots of the action in ascending order, if it has any.
        source: The primary that gives up `slots`, or `None`. In a rollback, it is already swapped with `target`.
        target: The primary that receives `slots`, or `None`.
    """

    def __init__(self, controllers: _Controllers, path: str, action: dict[str, Any]) -> None:
        self.action = action
        self.fence = Version(*map(int, action["fence"].split(".")))
        self.is_reverting: bool = action["state"] == "reverting"
        self._controllers = controllers
        self.slots = [slot for first, last in action.get("ranges", []) for slot in range(first, last + 1)]
        self.source = self._find_primary(action.get("from")) if self.slots else None
        self.target = self._find_primary(action["to"]) if self.slots else None
        if self.is_reverting:
            self.source, self.target = self.target, self.source
        self._path = path
        self._has_ended = threading.Event()
        self._progress: Counter[str] = Counter()
        self._progress_lock = threading.Lock()

    @cached_property
    def topology(self) -> Topology:
        """A topology that is at least as new as the lease. The first use reads it, and can raise `SlotkeeperError`."""
        return self._controllers.read_topology()

    def add_progress(self, keys: int = 0, bytes: int = 0) -> None:
        """Adds to the rollout's progress. Raises `LeaseLostError` if the lease is known to have ended.

        The error only saves work. The lease can end right after this call, so it does not replace fencing.
        """
        if self._has_ended.is_set():
            raise LeaseLostError(f"the lease {self.fence} has ended")
        with self._progress_lock:
            self._progress.update(keys=keys, bytes=bytes)

    def find_node(self, node_id: str) -> Node:
        """Asks the controllers for the address of a node that the action names. Raises `SlotkeeperError`."""
        node = self._controllers.call(f"/nodes/{quote(node_id, safe='')}")
        host, _, port = node["address"].rpartition(":")
        return Node(host.strip("[]"), int(port))

    def _find_primary(self, shard_id: str | None) -> Node | None:
        """Reads one shard, because a rollout that read the topology for each action would take quadratic time."""
        if shard_id is None:
            return None
        try:
            shard = self._controllers.call(f"/shards/{quote(shard_id, safe='')}")
        except ResponseError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return None
            raise
        return self.find_node(shard["primary"])

    def _report(self, event: str, **fields: object) -> None:
        try:
            self._controllers.call(f"{self._path}/{event}", {"fence": str(self.fence), **fields})
        except ResponseError as error:
            # A restored controller may not know the plan.
            if error.status not in (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND):
                raise
            self._has_ended.set()
            raise LeaseLostError(f"the lease {self.fence} has ended: {error}") from error

    def _report_progress(self, event: str) -> None:
        with self._progress_lock:
            progress = self._progress
            self._progress = Counter()
        self._report(event, **progress)

    def _report_failure(self, reason: str, retry: bool) -> None:
        log.warning("%s has failed: %s", self._path, reason)
        line = "".join(character if character.isprintable() else " " for character in reason)
        self._report("failed", error=line.encode()[:ERROR_MAX_BYTES].decode(errors="ignore"), retry=retry)

    def _renew(self, interval_seconds: float) -> None:
        while not self._has_ended.wait(interval_seconds):
            try:
                self._report_progress("renew")
            except SlotkeeperError as error:
                log.warning("cannot renew the lease on %s: %s", self._path, error)

    @contextmanager
    def _renewing(self, timeout_seconds: float) -> Iterator[None]:
        thread = threading.Thread(target=self._renew, args=[timeout_seconds / RENEWALS_PER_TIMEOUT], daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._has_ended.set()
            thread.join()


class Mover:
    """Executes the actions of one cluster, one at a time. Any number of movers can run side by side.

    Args:
        endpoints: URLs of the members of one controller group, as a sequence or separated by commas.
            `HOST:PORT` uses HTTPS, unless the host is loopback and there is no `ssl_context`.
        cluster: The cluster name.
        handlers: A function for each supported kind of action, such as `move_slots`. The action is done when the
            function returns. After an exception, the rollout shows its text, and the action is tried again. An
            action of another kind fails and waits for an operator.
        reconcile: Called between actions, about once a second, with the current topology. An abort or a restore can
            leave an action half done, and no handler is called for it again.
        token: A bearer token with the `mover` role.
        ssl_context: TLS settings for `https` endpoints. The default trusts the system's certificate authorities.

    Raises:
        ValueError: An argument is invalid.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        cluster: str = "default",
        *,
        handlers: Mapping[str, Callable[[Lease], object]],
        reconcile: Callable[[Topology], object] | None = None,
        token: str | None = None,
        ssl_context: ssl.SSLContext | None = None,
    ) -> None:
        urls = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        if not urls:
            raise ValueError("at least one endpoint is required")
        self._controllers = _Controllers([Endpoint(url.strip(), token, ssl_context) for url in urls], cluster)
        self._cluster = cluster
        self._handlers = handlers
        self._reconcile = reconcile
        self._reconcile_at = time.monotonic()
        self._is_stopping = threading.Event()

    def run(self) -> None:
        """Works until `stop` is called. Failures are logged to `slotkeeper.mover` and retried."""
        while not self._is_stopping.is_set():
            try:
                self._reconcile_if_due()
                self._run_actions()
            except SlotkeeperError as error:
                log.warning("cannot work on the cluster %s: %s", self._cluster, error)
            time.sleep(POLL_SECONDS)
        self._controllers.disconnect()

    def stop(self) -> None:
        """Makes `run` return after its current action. Another thread or a signal handler may call it."""
        self._is_stopping.set()

    def _reconcile_if_due(self) -> None:
        if self._reconcile is None or time.monotonic() < self._reconcile_at:
            return
        topology = self._controllers.read_topology()
        try:
            self._reconcile(topology)
        except Exception:
            log.exception("cannot reconcile the topology %s", topology.version)
        self._reconcile_at = time.monotonic() + RECONCILE_SECONDS

    def _run_actions(self) -> None:
        cluster = self._controllers.call("")
        rollout = cluster.get("rollout")
        if not rollout or rollout["state"] not in _LEASEABLE_STATES:
            return
        plan = f"/plans/{cluster['active_plan']}"
        timeout_seconds = _parse_seconds(cluster["policy"]["lease_timeout"])
        # What stops one action also stops the others between the same shards, and each attempt is a replicated write.
        blocked_routes = set()
        for action in self._list_actions(plan, _LEASEABLE_STATES[rollout["state"]]):
            if self._is_stopping.is_set():
                return
            route = (action["kind"], action.get("from"), action.get("to"), action.get("node"))
            if route in blocked_routes:
                continue
            lease = self._lease(f"{plan}/rollout/actions/{action['id']}")
            if lease is None or not self._execute(lease, timeout_seconds):
                blocked_routes.add(route)
            self._reconcile_if_due()

    def _list_actions(self, plan: str, state: str) -> Iterator[dict[str, Any]]:
        query = {"state": state}
        while True:
            page = self._controllers.call(f"{plan}/actions?{urlencode(query)}")
            yield from page["items"]
            if not page.get("next"):
                return
            query["cursor"] = page["next"]

    def _lease(self, path: str) -> Lease | None:
        try:
            action = self._controllers.call(f"{path}/begin", {})["rollout"]["actions"][0]
        except ResponseError as error:
            if error.status == HTTPStatus.CONFLICT:
                return None
            raise
        # An action that has nothing left to do ends at once.
        return Lease(self._controllers, path, action) if action.get("fence") else None

    def _execute(self, lease: Lease, timeout_seconds: float) -> bool:
        """Returns whether the action is done."""
        kind = lease.action["kind"]
        if kind not in self._handlers:
            lease._report_failure(f"the mover does not support actions of the kind {kind}", retry=False)
            return False
        try:
            with lease._renewing(timeout_seconds):
                self._handlers[kind](lease)
        except Exception as error:
            lease._report_failure(f"{type(error).__name__}: {error}", retry=True)
            return False
        lease._report_progress("done")
        log.info("%s is done", lease._path)
        return True


def _is_refusal(error: Exception) -> bool:
    """Returns whether every member would answer in the same way."""
    if not isinstance(error, ResponseError):
        return False
    is_transient = error.status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
    return error.status < HTTPStatus.INTERNAL_SERVER_ERROR and not is_transient


def _parse_seconds(duration: str) -> float:
    return sum(int(count) * _UNIT_SECONDS[unit] for count, unit in re.findall(r"(\d+)([a-z]+)", duration))
