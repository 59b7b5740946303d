"""A keep-alive connection to one controller. It ignores proxies and redirects, so the token goes nowhere else."""

import gzip
import json
import os
import socket
import ssl
from collections.abc import Generator
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from ._errors import SlotkeeperError

CONNECT_TIMEOUT = 2.0
RESPONSE_MAX_BYTES = 64 << 20
# How OpenSSL reports an HTTP response to its handshake. The name depends on its version.
_PLAINTEXT_REPLIES = "WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"


class ResponseError(SlotkeeperError):
    def __init__(self, status: int, body: bytes, retry_after: str) -> None:
        detail = "the response has no problem details"
        with suppress(ValueError, LookupError, TypeError):
            detail = json.loads(body)["detail"]
        super().__init__(f"status {status}: {detail}")
        self.status = status
        self.retry_after = int(retry_after) if retry_after.isdecimal() else 0


def _add_scheme(url: str, has_tls_options: bool) -> str:
    """An endpoint without a scheme uses HTTPS, because each request carries the token.

    Only a loopback host without TLS options uses HTTP.
    """
    if "://" in url:
        return url
    is_plaintext = _is_loopback(urlsplit(f"//{url}").hostname or "") and not has_tls_options
    return f"http://{url}" if is_plaintext else f"https://{url}"


def _is_loopback(host: str) -> bool:
    """Does not resolve a name, because the answer could be another one at the time of the connection."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class Endpoint:
    def __init__(self, url: str, token: str | None, ssl_context: ssl.SSLContext | None) -> None:
        url = _add_scheme(url, has_tls_options=ssl_context is not None)
        parts = urlsplit(url)
        if "@" in url:
            raise ValueError("invalid endpoint: credentials in the URL are not supported; use a token")
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.query or parts.fragment:
            raise ValueError(f"invalid endpoint {url!r}: expected HOST:PORT, https://HOST:PORT or http://HOST:PORT")
        if token and not (token.isascii() and token.strip().isprintable()):
            raise ValueError("invalid token: expected printable ASCII characters")
        if parts.scheme == "http" and ssl_context:
            raise ValueError(f"invalid endpoint {url!r}: ssl_context requires https")
        self._is_tls, self._ssl_context = parts.scheme == "https", ssl_context
        self._host, self._port = parts.hostname, parts.port or (443 if self._is_tls else 80)
        self._connection: HTTPConnection | None = None
        # The connection gives up its socket if the response has `Connection: close`.
        self._socket: socket.socket | None = None
        self.url = url
        self._prefix = parts.path.rstrip("/")
        self._headers = {"Accept": "application/json", "Accept-Encoding": "gzip", "User-Agent": "slotkeeper-python"}
        if token:
            self._headers["Authorization"] = f"Bearer {token.strip()}"
        self._is_abandoned = False

    def get(self, target: str, timeout: float) -> dict[str, Any] | None:
        """Returns the JSON body, or `None` for status 204. After an exception, the caller must call `disconnect`.

        `timeout` limits the seconds without any data, so a large body may take longer.
        """
        with self._send(target, self._headers, timeout) as response:
            return _read_json(response)

    def post(self, target: str, body: dict[str, Any] | None, timeout: float) -> dict[str, Any] | None:
        """Sends `body` as JSON, if there is one, and otherwise behaves like `get`."""
        headers = self._headers if body is None else self._headers | {"Content-Type": "application/json"}
        with self._send(target, headers, timeout, b"" if body is None else json.dumps(body).encode()) as response:
            return _read_json(response)

    def stream(self, target: str, timeout: float) -> Generator[dict[str, Any] | None, None, None]:
        """Yields the JSON of each `topology` event, and `None` for each heartbeat. It starts with a heartbeat.

        Raises `TimeoutError` after `timeout` seconds without data, `ConnectionError` if the stream is closed, and
        `SlotkeeperError` if the member refuses or ends it. The caller must call `disconnect` afterwards.
        """
        headers = self._headers | {"Accept": "text/event-stream", "Accept-Encoding": "identity"}
        with self._send(target, headers, timeout) as response:
            if response.status != 200 or not _read_line(response).startswith(b":"):
                raise SlotkeeperError(f"the response with status {response.status} is not a stream")
            yield None
            event = b""
            while True:
                field, colon, value = _read_line(response).partition(b":")
                if not colon or field == b"event":
                    event = value.strip()
                elif not field:
                    yield None
                elif field == b"data" and event == b"topology":
                    yield _parse(value)
                elif field == b"data" and event == b"problem":
                    raise SlotkeeperError("the member has ended the stream")

    def disconnect(self) -> None:
        if self._connection:
            self._connection.close()

    def abandon(self) -> None:
        """Makes the pending request and all later ones fail in a forked child, without disturbing the parent."""
        self._is_abandoned = True
        if self._socket:
            # A greenlet may still wait for this descriptor. It must stay open, but must not yield the parent's data.
            with suppress(OSError), socket.socket() as unconnected:
                os.dup2(unconnected.fileno(), self._socket.fileno(), inheritable=False)

    def _send(self, target: str, headers: dict[str, str], timeout: float, body: bytes | None = None) -> HTTPResponse:
        connection = self._connect()
        self._socket = connection.sock
        # `abandon` finds no socket while the connection is being established.
        if self._is_abandoned:
            raise SlotkeeperError("the connection belongs to the parent process")
        connection.sock.settimeout(timeout)
        connection.request("GET" if body is None else "POST", self._prefix + target, body, headers)
        return connection.getresponse()

    def _connect(self) -> HTTPConnection:
        # The constructor does not do this, because loading the system's certificates would block an event loop.
        if self._connection is None:
            if self._is_tls:
                self._connection = HTTPSConnection(
                    self._host, self._port, timeout=CONNECT_TIMEOUT, context=self._ssl_context
                )
            else:
                self._connection = HTTPConnection(self._host, self._port, timeout=CONNECT_TIMEOUT)
        if self._connection.sock is None:
            try:
                self._connection.connect()
            except ssl.SSLError as error:
                if error.reason not in _PLAINTEXT_REPLIES:
                    raise
                plaintext_url = urlsplit(self.url)._replace(scheme="http").geturl()
                raise ConnectionError(
                    f"the server does not use TLS; to send the token unencrypted, write {plaintext_url}"
                ) from error
        return self._connection


def _read_json(response: HTTPResponse) -> dict[str, Any] | None:
    stream = gzip.GzipFile(fileobj=response) if response.getheader("Content-Encoding") == "gzip" else response
    body = stream.read(RESPONSE_MAX_BYTES + 1)
    if len(body) > RESPONSE_MAX_BYTES:
        raise SlotkeeperError(f"response too large (limit {RESPONSE_MAX_BYTES} bytes)")
    if response.status == 204:
        return None
    if response.status != 200:
        raise ResponseError(response.status, body, response.getheader("Retry-After", ""))
    return _parse(body)


def _read_line(response: HTTPResponse) -> bytes:
    with suppress(HTTPException):
        line = response.readline(RESPONSE_MAX_BYTES)
        if line.endswith(b"\n"):
            return line
    raise ConnectionError("the stream was closed, or has a line that is too long")


def _parse(body: bytes) -> dict[str, Any]:
    document = json.loads(body)
    if not isinstance(document, dict):
        raise SlotkeeperError("invalid response: expected a JSON object")
    return document
