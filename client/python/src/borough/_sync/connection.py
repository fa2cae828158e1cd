"""One connection to a router, on a blocking socket or through httpx. `_async/connection.py` has the same names.

`send` connects if it must, and raises only `Broken`. It never resends: that is for the call to decide (I9).
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, TypeVar

import httpx

from .._addresses import Address, Addresses
from .._call import Broken
from .._forks import Lineage
from .._http import IDLE_SECONDS, Incoming, Origin, Outgoing, Reader, as_httpx, from_httpx, input_check, to_httpx

T = TypeVar("T")

_READ_BYTES = 64 << 10
_WRITE_BYTES = 16 << 10


def _left(deadline: float) -> float:
    if (left := deadline - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return left


def _connect_any(host: str, port: int, deadline: float, connect: Callable[[Address, float], T]) -> T:
    """`socket.create_connection` would give each address of the name the whole time."""
    addresses = Addresses(socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM), deadline)
    while True:
        address, seconds = addresses.take()
        try:
            stream = connect(address, seconds)
        # httpcore's errors have no other base class.
        except Exception:
            addresses.failed(address)
            if not addresses.waiting:
                raise
        else:
            addresses.connected(address)
            return stream


class SocketConnection:
    def __init__(self, router: str, tls: ssl.SSLContext) -> None:
        self._origin, self._tls = Origin(router), tls
        self._socket: socket.socket | None = None
        self._lineage = Lineage()
        self._idle_until = 0.0

    def send(self, request: Outgoing, deadline: float) -> Incoming:
        try:
            # A write on a connection that the server has closed would get an unknown outcome for no reason.
            if self._socket is None or time.monotonic() > self._idle_until or self._has_input():
                self.close()
                self._socket = self._connect(deadline)
            stream, reader = self._socket, self._reader
            stream.settimeout(_left(deadline))
        except OSError as error:
            raise Broken(as_httpx(error, httpx.ConnectError, httpx.ConnectTimeout), sent=False) from error
        reader.expect()
        is_whole = _write(stream, self._origin.encode(request), deadline)
        try:
            response = None
            while response is None:
                stream.settimeout(_left(deadline))
                response = reader.feed(stream.recv(_READ_BYTES))
        except OSError as error:
            raise Broken(as_httpx(error, httpx.ReadError, httpx.ReadTimeout), sent=True) from error
        except httpx.RequestError as error:
            raise Broken(error, sent=True) from error
        if is_whole and reader.keep_alive:
            self._idle_until = time.monotonic() + IDLE_SECONDS
        else:
            self.close()
        return response

    def _connect(self, deadline: float) -> socket.socket:
        origin = self._origin
        stream = _connect_any(origin.host, origin.port, deadline, socket.create_connection)
        try:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if origin.secure:
                stream.settimeout(_left(deadline))
                self._tls.set_alpn_protocols(["http/1.1"])
                stream = self._tls.wrap_socket(stream, server_hostname=origin.host)
            self._lineage.opened(stream)
            self._reader, self._has_input = Reader(), input_check(stream.fileno())
        except BaseException:
            stream.close()
            raise
        return stream

    def close(self) -> None:
        stream, self._socket = self._socket, None
        if stream is not None:
            stream.close()


def _write(stream: socket.socket, data: bytes, deadline: float) -> bool:
    """Returns whether all was sent. A server that stops reading may still have said why."""
    try:
        sent = stream.send(data)
        while sent < len(data):
            stream.settimeout(_left(deadline))
            sent += stream.send(memoryview(data)[sent:])
    except TimeoutError as error:
        raise Broken(as_httpx(error, httpx.WriteError, httpx.WriteTimeout), sent=True) from error
    except OSError:
        return False
    return True


class HttpxConnection:
    """It has a transport of its own, because the work of httpx's pool grows with its size.

    httpx times each read and write separately, so a response that trickles in would outlast any timeout.
    """

    def __init__(self, router: str, tls: ssl.SSLContext) -> None:
        self._router, self._transport = router, httpx.HTTPTransport(verify=tls)
        self._lineage = Lineage()
        self._deadline = 0.0
        self._sent = False
        # httpx has no public way to choose an address. If its private one changes, it still connects by itself.
        with suppress(AttributeError):
            self._share_deadline(self._transport._pool._network_backend)
            # One thread at a time uses this pool, and a signal's exception could leave it locked.
            pool: Any = self._transport._pool
            pool._optional_thread_lock = nullcontext()

    def _share_deadline(self, backend: Any) -> None:
        connect = backend.connect_tcp

        def connect_any(host: str, port: int, timeout: object = None, **options: Any) -> Any:
            try:
                return _connect_any(host, port, self._deadline, lambda to, seconds: connect(*to, seconds, **options))
            except OSError as error:
                raise as_httpx(error, httpx.ConnectError, httpx.ConnectTimeout) from error

        backend.connect_tcp = connect_any

    def _left(self) -> float:
        if (left := self._deadline - time.monotonic()) <= 0:
            raise httpx.TimeoutException("timed out")
        return left

    def _trace(self, event: str, info: dict[str, Any]) -> None:
        if event == "http11.send_request_headers.started":
            self._sent = True
        elif event in ("connection.connect_tcp.complete", "connection.start_tls.complete"):
            self._bound(info["return_value"])
            self._lineage.opened(info["return_value"].get_extra_info("socket"))

    def _bound(self, stream: Any) -> None:
        read, write, start_tls = stream.read, stream.write, stream.start_tls

        def write_in_time(buffer: bytes, timeout: object = None) -> None:
            for start in range(0, len(buffer), _WRITE_BYTES):
                write(buffer[start : start + _WRITE_BYTES], self._left())

        stream.write = write_in_time
        stream.read = lambda max_bytes, timeout=None: read(max_bytes, self._left())
        stream.start_tls = lambda **options: start_tls(**{**options, "timeout": self._left()})

    def send(self, request: Outgoing, deadline: float) -> Incoming:
        self._deadline, self._sent = deadline, False
        message = to_httpx(self._router, request)
        try:
            message.extensions.update(trace=self._trace, timeout={"connect": self._left()})
            response = self._transport.handle_request(message)
            return from_httpx(response, response.read())
        except (httpx.RequestError, OSError) as error:
            raise Broken(error, sent=self._sent) from error

    def close(self) -> None:
        self._transport.close()


Connection = SocketConnection | HttpxConnection
