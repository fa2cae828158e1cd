"""One connection to a router, on asyncio's transports or through httpx. `_sync/connection.py` has the same names.

`send` connects if it must, and raises only `Broken`. It never resends: that is for the call to decide (I9).
"""

from __future__ import annotations

import asyncio
import ssl
import time
from socket import SOCK_STREAM
from typing import Any

import anyio
import httpx

from .._addresses import Addresses
from .._call import Broken
from .._forks import Lineage
from .._http import IDLE_SECONDS, Incoming, Origin, Outgoing, Reader, as_httpx, from_httpx, input_check, to_httpx


class _Stream(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(self) -> None:
        self.reader = Reader()
        self.waiter: asyncio.Future[Incoming | Broken] | None = None

    def finish(self, result: Incoming | Broken) -> None:
        waiter, self.waiter = self.waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(result)

    def time_out(self) -> None:
        self.finish(Broken(None, sent=True))

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        if self.waiter is None:
            # These bytes must not pass for the response to a later request.
            self.transport.abort()
            return
        try:
            if response := self.reader.feed(data):
                self.finish(response)
        except httpx.RequestError as error:
            self.finish(Broken(error, sent=True))

    def connection_lost(self, error: Exception | None) -> None:
        self.reader.keep_alive = False
        if error is not None:
            self.finish(Broken(as_httpx(error, httpx.ReadError, httpx.ReadTimeout), sent=True))
        elif self.waiter is not None:
            self.data_received(b"")


async def _connect_any(
    loop: asyncio.AbstractEventLoop, origin: Origin, deadline: float, options: dict[str, Any]
) -> tuple[asyncio.Transport, _Stream]:
    if isinstance(loop, asyncio.BaseEventLoop):
        # The usual delay before the next address could use up a short deadline.
        delay = min(0.25, max(deadline - time.monotonic(), 0) / 8)
        return await loop.create_connection(_Stream, origin.host, origin.port, happy_eyeballs_delay=delay, **options)
    # uvloop cannot try several addresses at once, and would wait for the first without end.
    addresses = Addresses(await loop.getaddrinfo(origin.host, origin.port, type=SOCK_STREAM), deadline)
    while True:
        address, seconds = addresses.take()
        try:
            with anyio.fail_after(seconds):
                connection = await loop.create_connection(_Stream, *address, **options)
        except ssl.SSLError:
            # The address has answered, and another one's error would hide this.
            raise
        except OSError:
            if not addresses.failed():
                raise
        else:
            addresses.connected()
            return connection


class SocketConnection:
    def __init__(self, router: str, tls: ssl.SSLContext) -> None:
        self._origin, self._tls = Origin(router), tls
        self._stream: _Stream | None = None
        self._lineage = Lineage()
        self._idle_until = 0.0

    async def send(self, request: Outgoing, deadline: float) -> Incoming:
        loop, stream = asyncio.get_running_loop(), self._stream
        if stream is None or not self._is_usable(stream):
            self._abort()
            stream = await self._connect(loop, deadline)
        if (left := deadline - time.monotonic()) <= 0:
            raise Broken(None, sent=False)
        stream.reader.expect()
        waiter: asyncio.Future[Incoming | Broken] = loop.create_future()
        stream.waiter = waiter
        timer = loop.call_later(left, stream.time_out)
        try:
            stream.transport.write(self._origin.encode(request))
            result = await waiter
        finally:
            timer.cancel()
        if isinstance(result, Broken):
            raise result
        self._idle_until = time.monotonic() + IDLE_SECONDS
        if not stream.reader.keep_alive:
            self._abort()
        return result

    def _is_usable(self, stream: _Stream) -> bool:
        """A write on a connection that the server has closed would get an unknown outcome for no reason."""
        is_open = stream.reader.keep_alive and not stream.transport.is_closing()
        # The event loop may not have seen the end of the stream yet.
        return is_open and time.monotonic() < self._idle_until and not self._has_input()

    async def _connect(self, loop: asyncio.AbstractEventLoop, deadline: float) -> _Stream:
        origin = self._origin
        options: dict[str, Any] = {}
        if origin.secure:
            self._tls.set_alpn_protocols(["http/1.1"])
            options = {"ssl": self._tls, "server_hostname": origin.host}
        try:
            with anyio.move_on_after(deadline - time.monotonic()):
                transport, stream = await _connect_any(loop, origin, deadline, options)
                self._stream = stream
                if transport.is_closing():
                    raise ConnectionResetError("the server closed the connection before the request")
                socket = transport.get_extra_info("socket")
                self._lineage.opened(socket)
                self._has_input = input_check(socket.fileno())
                return stream
        except OSError as error:
            raise Broken(as_httpx(error, httpx.ConnectError, httpx.ConnectTimeout), sent=False) from error
        raise Broken(None, sent=False)

    def _abort(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.transport.abort()

    async def close(self) -> None:
        self._abort()
        # The event loop closes the socket in its next turn.
        await asyncio.sleep(0)


class HttpxConnection:
    def __init__(self, router: str, tls: ssl.SSLContext) -> None:
        self._router, self._transport = router, httpx.AsyncHTTPTransport(verify=tls)
        self._lineage = Lineage()

    async def send(self, request: Outgoing, deadline: float) -> Incoming:
        message, sent = to_httpx(self._router, request), False

        async def trace(event: str, info: dict[str, Any]) -> None:
            nonlocal sent
            sent = sent or event.startswith("http11.")
            if event == "connection.connect_tcp.complete":
                self._lineage.opened(info["return_value"].get_extra_info("socket"))

        message.extensions["trace"] = trace
        try:
            with anyio.move_on_after(deadline - time.monotonic()):
                response = await self._transport.handle_async_request(message)
                return from_httpx(response, await response.aread())
        except (httpx.RequestError, OSError) as error:
            raise Broken(error, sent=sent) from error
        raise Broken(None, sent=sent)

    async def close(self) -> None:
        await self._transport.aclose()


Connection = SocketConnection | HttpxConnection
