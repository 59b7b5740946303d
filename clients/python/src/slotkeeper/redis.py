"""The redis-py adapters. Install them with the `redis` extra."""

import asyncio
import inspect
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any, Literal, NoReturn, TypeVar

import redis
import redis.asyncio
import redis.asyncio.retry
import redis.retry
from redis.backoff import NoBackoff
from redis.commands.core import AsyncCoreCommands, CoreCommands

from ._adapter import DEFAULT_TIMEOUT_SECONDS, LOCK_POLL_SECONDS, check_hot_ttl, check_options
from ._breaker import Breaker
from ._cache import log
from ._errors import NoRouteError
from ._fork import reset_after_fork
from ._markers import TopologySource
from ._redis_calls import SERVER_FAILURES, Call, Operation, is_unreachable
from ._redis_markers import INFO_SECTIONS, ServerState
from ._redis_router import Command, Router
from ._topology import Node

__all__ = ["AsyncPipeline", "AsyncRedisClient", "Pipeline", "RedisClient"]

_REJECTED_OPTIONS = "host port unix_socket_path connection_pool single_connection_client cache_config".split()
# A health check only helps a client that retries.
_RETRY_OPTIONS = "retry", "retry_on_error", "retry_on_timeout", "health_check_interval"
# An exhausted pool says nothing about the server. redis-py 5 has no such class and no default limit.
_POOL_ERRORS = getattr(redis.exceptions, "MaxConnectionsError", ())

T = TypeVar("T")


class _Server:
    """The redis-py client and the circuit breaker of one server."""

    def __init__(self, node: Node, client: Any, state: ServerState) -> None:
        self.client, self.state = client, state
        self._node = node
        self.breaker = Breaker()
        self._last_failure = ""

    def send(self, calls: list[Call]) -> Any:
        """Returns the reply to a single call, or a list of replies. Returns an awaitable for an asyncio client."""
        if len(calls) == 1 and not calls[0].atomic:
            return self.client.execute_command(*calls[0].args, **calls[0].options)
        pipeline = self.client.pipeline(transaction=calls[0].atomic)
        for call in calls:
            pipeline.execute_command(*call.args, **call.options)
        return pipeline.execute(raise_on_error=False)

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Records the result of one round trip. Raises `ConnectionError` at once if the server failed recently."""
        if not self.breaker.allow():
            raise redis.ConnectionError(f"server {self._node} is skipped after a recent failure: {self._last_failure}")
        started_at = time.monotonic()
        try:
            yield
        except _POOL_ERRORS:
            raise
        except (*SERVER_FAILURES, redis.ResponseError) as error:
            if is_unreachable(error):
                self._last_failure = str(error)
                self.state.refuses_connections = isinstance(error.__context__, ConnectionRefusedError)
                self.breaker.record_failure(time.monotonic() - started_at)
            else:
                self.breaker.record_success()
            raise
        self.breaker.record_success()


class _Commands:
    """Replaces the commands of redis-py that bypass `execute_command`, in the adapters and in their pipelines."""

    _event_dispatcher: Any = None  # Only the type annotations of redis-py's commands need this.

    def register_script(self, script: Any) -> Any:
        """Returns a function of `keys`, `args` and `client` that runs the script with `EVAL`."""

        def run_script(keys: Sequence[Any] = (), args: Sequence[Any] = (), client: Any = None) -> Any:
            target: Any = self if client is None else client
            return target.eval(script, len(keys), *keys, *args)

        return run_script

    def watch(self, *names: Any) -> NoReturn:
        """Raises `redis.DataError`. Use a script to read and write a key atomically."""
        raise redis.DataError("cannot route WATCH: it needs a connection of its own, and its keys can move")

    def unwatch(self) -> NoReturn:
        """Raises `redis.DataError`, like `watch`."""
        raise redis.DataError("cannot route UNWATCH: WATCH is not supported")


class _Client(_Commands):
    """The options and servers of both adapters."""

    _client_class: Any
    _retry_class: Any
    _set_up_connection: Any

    def __init__(
        self,
        cache: TopologySource,
        *,
        read_previous: bool = True,
        ignore_exc: bool = False,
        hot: Callable[[Any], bool] | None = None,
        hot_ttl: int = 2,
        adopt: Callable[[Any], tuple[str, int]] | None = None,
        **options: Any,
    ) -> None:
        check_hot_ttl(hot_ttl)
        for option in _REJECTED_OPTIONS:
            if options.get(option):
                raise ValueError(f"{option} is not supported because the adapter manages the connections to each node")
        check_options(options, self._client_class)
        self._cache = cache
        self._options = {option: value for option, value in options.items() if option not in _RETRY_OPTIONS}
        timeout_seconds = options.get("socket_timeout") or DEFAULT_TIMEOUT_SECONDS
        self._options |= {
            "retry": self._retry_class(NoBackoff(), 0),
            "socket_timeout": timeout_seconds,
            "socket_connect_timeout": options.get("socket_connect_timeout") or timeout_seconds,
            "max_connections": options.get("max_connections") or 2**31,
        }
        # redis-py connects lazily, so this only validates the options.
        encoder = self._client_class(**self._options).get_encoder()
        self._router = Router(
            cache,
            encoder,
            timeout_seconds,
            read_previous,
            ignore_exc,
            hot,
            hot_ttl,
            adopt,
            self._is_down,
            lambda node: self._server(node).state,
            int(options.get("db") or 0),
        )
        self._nodes: frozenset[Node] = frozenset()
        self._servers: dict[Node, _Server] = {}
        self._inherited: list[object] = []
        self._has_warned_of_info = False
        reset_after_fork(self)

    def get_encoder(self) -> Any:
        return self._router.encoder

    def _server(self, node: Node) -> _Server:
        if server := self._servers.get(node):
            return server
        state = ServerState()
        options = self._options | {"redis_connect_func": partial(self._set_up_connection, state)}
        client = self._client_class(host=node.host, port=node.port, **options)
        return self._servers.setdefault(node, _Server(node, client, state))

    def _note_process(self, state: ServerState, info: bytes) -> None:
        state.note_process(info)
        if not info and not self._has_warned_of_info:
            self._has_warned_of_info = True
            log.warning("a cache server refuses INFO, which protects against old values after its restart")

    def _is_down(self, node: Node) -> bool:
        server = self._servers.get(node)
        return server is not None and server.breaker.is_open

    def _remove_departed_servers(self) -> list[_Server]:
        try:
            topology = self._cache.topology
        except NoRouteError:
            return []
        known, self._nodes = self._nodes, topology.nodes
        if known is topology.nodes:
            return []
        return [server for node in known - topology.nodes if (server := self._servers.pop(node, None))]

    def _after_fork(self) -> None:
        # Finalizers must not run: they take the parent's locks and unregister sockets from its event loop.
        self._inherited.append(self._servers)
        self._servers = {}


class RedisClient(_Client, CoreCommands):
    """A thread-safe client with redis-py's commands, for standalone Redis or Valkey servers that are used as a cache.

    A command that cannot be routed raises `redis.DataError`. A key whose slot is unassigned raises `NoRouteError`.

    Args:
        cache: A `TopologyCache`, or another object with a `topology` property.
        read_previous: Whether a read that misses moves the value from its previous owner. Writes always do.
        ignore_exc: Whether a failed read is a miss and a failed write returns `False`, also in a pipeline.
        hot: Returns whether a key is hot. `get` then spreads over copies on several servers.
        hot_ttl: The TTL of those copies in seconds, which bounds their staleness.
        adopt: Returns the host and port on which the application's former client stores a key.
        options: Arguments for `redis.Redis`. A missing timeout means one second. Retries and health checks are off.
    """

    _is_async_client: Literal[False] = False
    _client_class = redis.Redis
    _retry_class = redis.retry.Retry

    def execute_command(self, *args: Any, **options: Any) -> Any:
        return self._run(self._router.execute, Command(args, options))

    def pipeline(self, transaction: bool | None = None) -> "Pipeline":
        """Returns a pipeline that takes one round trip per server.

        By default, it is a transaction if all its keys are in one slot. `transaction=True` requires that.
        """
        return Pipeline(self, transaction)

    def close(self) -> None:
        """Closes the connections to the servers. The topology cache stays open."""
        servers, self._servers = self._servers, {}
        for server in list(servers.values()):
            server.client.close()

    def __enter__(self) -> "RedisClient":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _run(self, start: Callable[..., Operation[T]], *arguments: Any) -> T:
        # Another thread may still use a departed server, so garbage collection closes its connections.
        self._remove_departed_servers()
        operation = start(*arguments)
        replies: Any = None
        while True:
            try:
                calls = operation.send(replies)
            except StopIteration as stop:
                return stop.value  # type: ignore[no-any-return]
            if not calls:
                time.sleep(LOCK_POLL_SECONDS)
            batches = _group(calls)
            replies = _ungroup(calls, batches, [self._send(node, batch) for node, batch in batches.items()])

    def _set_up_connection(self, state: ServerState, connection: Any) -> None:
        (self._options.get("redis_connect_func") or type(connection).on_connect)(connection)
        info = b""
        with suppress(redis.ResponseError):
            for section in INFO_SECTIONS:
                connection.send_command("INFO", section)
                info += connection.read_response(disable_decoding=True)
        self._note_process(state, info)

    def _send(self, node: Node, calls: list[Call]) -> Any:
        server = self._server(node)
        try:
            with server.guard():
                return server.send(calls)
        except (*SERVER_FAILURES, redis.ResponseError) as error:
            return error


class AsyncRedisClient(_Client, AsyncCoreCommands):  # type: ignore[misc]
    """`RedisClient` for one asyncio event loop. It sends to several servers concurrently.

    A command continues in the background if its caller is cancelled.
    """

    _is_async_client: Literal[True] = True
    _client_class = redis.asyncio.Redis
    _retry_class = redis.asyncio.retry.Retry

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        return await self._run(self._router.execute, Command(args, options))

    def pipeline(self, transaction: bool | None = None) -> "AsyncPipeline":
        """Like `RedisClient.pipeline`."""
        return AsyncPipeline(self, transaction)

    async def aclose(self) -> None:
        """Waits for running commands and closes the connections to the servers. The topology cache stays open."""
        if self._tasks:
            await asyncio.wait(self._tasks)
        servers, self._servers = self._servers, {}
        for server in servers.values():
            await server.client.aclose()

    async def __aenter__(self) -> "AsyncRedisClient":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _run(self, start: Callable[..., Operation[T]], *arguments: Any) -> T:
        # Cancellation would leave a move lock behind and hide a hung server from its circuit breaker.
        task = asyncio.create_task(self._complete(start, *arguments))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return await asyncio.shield(task)

    async def _complete(self, start: Callable[..., Operation[T]], *arguments: Any) -> T:
        for server in self._remove_departed_servers():
            with suppress(*SERVER_FAILURES):
                await server.client.connection_pool.disconnect(inuse_connections=False)
        operation = start(*arguments)
        replies: Any = None
        while True:
            try:
                calls = operation.send(replies)
            except StopIteration as stop:
                return stop.value  # type: ignore[no-any-return]
            if not calls:
                await asyncio.sleep(LOCK_POLL_SECONDS)
            batches = _group(calls)
            sends = [self._send(node, batch) for node, batch in batches.items()]
            replies = _ungroup(calls, batches, [await sends[0]] if len(sends) == 1 else await asyncio.gather(*sends))

    async def _set_up_connection(self, state: ServerState, connection: Any) -> None:
        result = (self._options.get("redis_connect_func") or type(connection).on_connect)(connection)
        if inspect.isawaitable(result):
            await result
        info = b""
        with suppress(redis.ResponseError):
            for section in INFO_SECTIONS:
                await connection.send_command("INFO", section)
                info += await connection.read_response(disable_decoding=True)
        self._note_process(state, info)

    async def _send(self, node: Node, calls: list[Call]) -> Any:
        server = self._server(node)
        try:
            with server.guard():
                return await server.send(calls)
        except (*SERVER_FAILURES, redis.ResponseError) as error:
            return error

    @cached_property
    def _tasks(self) -> set[asyncio.Task[Any]]:
        """The running commands. The event loop keeps only weak references to tasks."""
        return set()

    def _after_fork(self) -> None:
        super()._after_fork()
        self._inherited.append(self._tasks)
        del self._tasks


class _Pipeline(_Commands):
    """The queue of both pipelines."""

    def __init__(self, client: RedisClient | AsyncRedisClient, transaction: bool | None) -> None:
        self._client = client
        self._transaction = transaction
        self._commands: list[Command] = []

    def execute_command(self, *args: Any, **options: Any) -> Any:
        self._commands.append(Command(args, options))
        return self

    def get_encoder(self) -> Any:
        return self._client.get_encoder()

    def __len__(self) -> int:
        return len(self._commands)

    def __bool__(self) -> bool:
        return True

    def _flush(self, raise_on_error: bool) -> Any:
        commands, self._commands = self._commands, []
        return self._client._run(self._client._router.execute_pipeline, commands, self._transaction, raise_on_error)


class Pipeline(_Pipeline, CoreCommands):
    """Queues commands for `RedisClient`. `WATCH` is not supported."""

    _is_async_client: Literal[False] = False

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        """Runs the commands and returns their replies in order.

        A failed command or server does not stop the others. This method then raises the first error, or returns the
        errors in place of the replies if `raise_on_error` is false.
        """
        return list(self._flush(raise_on_error))

    def reset(self) -> None:  # type: ignore[override]
        """Discards the queued commands."""
        self._commands = []

    def __enter__(self) -> "Pipeline":
        return self

    def __exit__(self, *_: object) -> None:
        self.reset()


class AsyncPipeline(_Pipeline, AsyncCoreCommands):  # type: ignore[misc]
    """Queues commands for `AsyncRedisClient`. As in redis-py, awaiting a queued command is optional."""

    _is_async_client: Literal[True] = True

    async def execute(self, raise_on_error: bool = True) -> list[Any]:
        """Like `Pipeline.execute`."""
        return list(await self._flush(raise_on_error))

    async def reset(self) -> None:  # type: ignore[override]
        """Discards the queued commands."""
        self._commands = []

    async def __aenter__(self) -> "AsyncPipeline":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.reset()

    def __await__(self) -> Generator[Any, None, "AsyncPipeline"]:
        return self.__aenter__().__await__()


def _group(calls: list[Call]) -> dict[Node, list[Call]]:
    batches: dict[Node, list[Call]] = {}
    for call in calls:
        batches.setdefault(call.node, []).append(call)
    return batches


def _ungroup(calls: list[Call], batches: dict[Node, list[Call]], results: list[Any]) -> list[Any]:
    """Returns one reply per call, given one result of `_Server.send` or one error per batch."""
    replies = {}
    for (node, batch), result in zip(batches.items(), results, strict=True):
        is_list = (len(batch) > 1 or batch[0].atomic) and not isinstance(result, Exception)
        replies[node] = iter(result if is_list else [result] * len(batch))
    return [next(replies[call.node]) for call in calls]
