"""Sends one request to another worker. `http.client` knows no proxy variables, redirects or compression."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection, IncompleteRead

from ._http import CONNECT_TIMEOUT
from ._relay import NoResponse, Response, Send, encode_target

CHUNK_MAX_BYTES = 1 << 16
# The owner's work has no time limit, so only these options end the wait for a machine that has gone.
KEEPALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}


class Exchange:
    """A request on a connection of its own. On a reused one, a `POST` would fail if the owner had just closed it."""

    def __init__(self, request: Send, ssl_context: ssl.SSLContext | None) -> None:
        self._request = request
        host, port = request.owner
        self._connection = (
            HTTPSConnection(host, port, timeout=CONNECT_TIMEOUT, context=ssl_context)
            if ssl_context
            else HTTPConnection(host, port, timeout=CONNECT_TIMEOUT)
        )
        self._response: HTTPResponse | None = None
        self._is_interrupted = False

    def send(self) -> Response | NoResponse:
        try:
            self._connect()
        except OSError as error:
            return NoResponse(was_connected=False, cause=str(error))
        # The owner may respond and close the connection before it has read the whole request.
        with suppress(OSError):
            self._write_request()
        try:
            return self._read_head()
        except (OSError, HTTPException) as error:
            return NoResponse(was_connected=True, cause=str(error))

    def read(self) -> bytes:
        """Returns the next part of the response's body, which is empty at its end. Raises if the body is cut off."""
        assert self._response, "the owner has responded"
        chunk = self._response.read1(CHUNK_MAX_BYTES)
        if not chunk and self._response.length:
            raise IncompleteRead(b"", self._response.length)
        return chunk

    def interrupt(self) -> None:
        """Makes a `send` or a `read` in another thread end."""
        self._is_interrupted = True
        if sock := self._connection.sock:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        if self._response:
            self._response.close()
        self._connection.close()

    def _connect(self) -> None:
        self._connection.connect()
        # `interrupt` finds no socket while the connection is being established.
        if self._is_interrupted:
            raise ConnectionAbortedError("the request was cancelled")
        sock = self._connection.sock
        sock.settimeout(None)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEPALIVE.items():
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def _write_request(self) -> None:
        method, target, fields = self._request.head
        has_host = any(name == "host" for name, _ in fields)
        self._connection.putrequest(method, encode_target(target), skip_host=has_host, skip_accept_encoding=True)
        for name, value in fields:
            self._connection.putheader(name, value)
        self._connection.endheaders(self._request.body)

    def _read_head(self) -> Response:
        # Unlike `getresponse`, this leaves the socket with the connection, where `interrupt` finds it.
        response = self._response = HTTPResponse(self._connection.sock, method=self._request.head.method)
        response.begin()
        # `begin` takes an interim response such as 103 for the final one, and reads another only without headers.
        while response.status < 200:
            response.headers = None  # type: ignore[assignment]
            response.begin()
        return Response(response.status, [(name.lower(), value) for name, value in response.getheaders()])
