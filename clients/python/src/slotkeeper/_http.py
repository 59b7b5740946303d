"""A keep-alive connection to one controller. It ignores proxies and redirects, so the token goes nowhere else."""

import gzip
import json
import socket
import ssl
from contextlib import suppress
from http.client import HTTPConnection, HTTPSConnection
from typing import Any
from urllib.parse import urlsplit

from ._errors import SlotkeeperError

CONNECT_TIMEOUT = 2.0
RESPONSE_MAX_BYTES = 64 << 20


class ResponseError(SlotkeeperError):
    def __init__(self, status: int, body: bytes, retry_after: str) -> None:
        detail = "the response has no problem details"
        with suppress(ValueError, LookupError, TypeError):
            detail = json.loads(body)["detail"]
        super().__init__(f"status {status}: {detail}")
        self.retry_after = int(retry_after) if retry_after.isdecimal() else 0


def _enable_keepalive(connection: HTTPConnection) -> None:
    """Detects a dead host after about 10 s, instead of at the end of the long poll."""
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in ("TCP_KEEPIDLE", 5), ("TCP_KEEPINTVL", 2), ("TCP_KEEPCNT", 2):
        if hasattr(socket, option):
            connection.sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


class Endpoint:
    def __init__(self, url: str, token: str | None, ssl_context: ssl.SSLContext | None) -> None:
        parts = urlsplit(url)
        if "@" in url:
            raise ValueError("invalid endpoint: credentials in the URL are not supported; use a token")
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.query or parts.fragment:
            raise ValueError(f"invalid endpoint {url!r}: expected http://HOST:PORT or https://HOST:PORT")
        if token and not (token.isascii() and token.strip().isprintable()):
            raise ValueError("invalid token: expected printable ASCII characters")
        if parts.scheme == "http":
            if ssl_context:
                raise ValueError(f"invalid endpoint {url!r}: ssl_context requires https")
            self._connection = HTTPConnection(parts.hostname, parts.port or 80, timeout=CONNECT_TIMEOUT)
        else:
            self._connection = HTTPSConnection(
                parts.hostname, parts.port or 443, timeout=CONNECT_TIMEOUT, context=ssl_context
            )
        self.url = url
        self._prefix = parts.path.rstrip("/")
        self._headers = {"Accept": "application/json", "Accept-Encoding": "gzip", "User-Agent": "slotkeeper-python"}
        if token:
            self._headers["Authorization"] = f"Bearer {token.strip()}"
        self._interrupted = False

    def get(self, target: str, timeout: float) -> dict[str, Any] | None:
        """Returns the JSON body, or `None` for status 204. After an exception, the caller must call `disconnect`."""
        if self._connection.sock is None:
            self._connection.connect()
            _enable_keepalive(self._connection)
        self._connection.request("GET", self._prefix + target, headers=self._headers)
        # `interrupt` finds no socket while the connection is being established.
        if self._interrupted:
            raise SlotkeeperError("the cache is closed")
        self._connection.sock.settimeout(timeout)
        with self._connection.getresponse() as response:
            stream = gzip.GzipFile(fileobj=response) if response.getheader("Content-Encoding") == "gzip" else response
            body = stream.read(RESPONSE_MAX_BYTES + 1)
        if len(body) > RESPONSE_MAX_BYTES:
            raise SlotkeeperError(f"response too large (limit {RESPONSE_MAX_BYTES} bytes)")
        if response.status == 204:
            return None
        if response.status != 200:
            raise ResponseError(response.status, body, response.getheader("Retry-After", ""))
        document = json.loads(body)
        if not isinstance(document, dict):
            raise SlotkeeperError("invalid response: expected a JSON object")
        return document

    def disconnect(self) -> None:
        self._connection.close()

    def interrupt(self) -> None:
        """Makes the pending request and all later ones fail. Any thread may call this method."""
        self._interrupted = True
        if sock := self._connection.sock:
            with suppress(OSError):
                # `SSLSocket.shutdown` would discard the TLS state that the polling thread is using.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)
