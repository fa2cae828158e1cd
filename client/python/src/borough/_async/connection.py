"""One connection to a router, on asyncio's transports or through httpx. `_sync/connection.py` has the same names.

`send` connects if it must, and raises only `Broken`. It never resends: that is for the call to decide (I9).
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, TypeVar

import anyio
import httpx

from .._addresses import Address, Addresses
from .._call import Broken
from .._forks import Lineage
from .._http import IDLE_SECONDS, Incoming, Origin, Outgoing, Reader, as_httpx, from_httpx, input_check, to_httpx

T = TypeVar("T")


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


async def _look_up(host: str, port: int) -> Sequence[tuple[Any, ...]]:
    # A lookup waits for one of the loop's threads, and the program may be using them all.
    with suppress(ValueError):
        return [(0, 0, 0, "", (str(ip_address(host)), port))]
    return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)


async def _connect_any(
    host: str,
    port: int,
    deadline: float,
    connect: Callable[[Address], Awaitable[T]],
    close: Callable[[T], Awaitable[None]],
) -> T:
    """Races the name's addresses. asyncio and anyio would forget which have failed, and uvloop cannot race."""
    addresses = Addresses(await _look_up(host, port), deadline)
    streams: list[T] = []
    errors: list[OSError] = []

    async def attempt(address: Address, ended: anyio.Event) -> None:
        try:
            streams.append(await connect(address))
        except OSError as error:
            errors.append(error)
        else:
            addresses.connected(address)
            race.cancel_scope.cancel()
        ended.set()

    try:
        async with anyio.create_task_group() as race:
            for address in addresses.waiting:
                race.start_soon(attempt, address, ended := anyio.Event())
                # The usual delay before the next address could use up a short deadline.
                with anyio.move_on_after(min(0.25, (deadline - time.monotonic()) / 8)):
                    await ended.wait()
                if streams:
                    break
                # A slow one stays in the race, and gets its place back if it wins.
                addresses.failed(address)
        if not streams:
            raise errors[-1]
        return streams.pop(0)
    finally:
        for stream in streams:
            with anyio.CancelScope(shield=True):
                await close(stream)


async def _open_socket(address: Address) -> socket.socket:
    # asyncio sets TCP_NODELAY only if the socket names its protocol.
    opened = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET, proto=socket.IPPROTO_TCP)
    try:
        opened.setblocking(False)
        await asyncio.get_running_loop().sock_connect(opened, address)
    except BaseException:
        opened.close()
        raise
    return opened


async def _close_socket(opened: socket.socket) -> None:
    opened.close()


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
                opened = await _connect_any(origin.host, origin.port, deadline, _open_socket, _close_socket)
                transport, stream = await loop.create_connection(_Stream, sock=opened, **options)
                self._stream = stream
                if transport.is_closing():
                    raise ConnectionResetError("the server closed the connection before the request")
                opened = transport.get_extra_info("socket")
                self._lineage.opened(opened)
                self._has_input = input_check(opened.fileno())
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
        self._deadline = 0.0
        # httpx has no public way to choose an address. If its private one changes, it still connects by itself.
        with suppress(AttributeError):
            self._choose_addresses(self._transport._pool._network_backend)

    def _choose_addresses(self, backend: Any) -> None:
        # httpx has loaded it by now. At the top, it would slow every program's start.
        from httpcore import ConnectError, ConnectTimeout

        connect = backend.connect_tcp

        async def connect_any(host: str, port: int, **options: Any) -> Any:
            async def connect_one(address: Address) -> Any:
                try:
                    return await connect(*address, **options)
                except (ConnectError, ConnectTimeout) as error:
                    raise OSError(str(error)) from error

            try:
                return await _connect_any(host, port, self._deadline, connect_one, lambda stream: stream.aclose())
            except OSError as error:
                raise as_httpx(error, httpx.ConnectError, httpx.ConnectTimeout) from error

        backend.connect_tcp = connect_any

    async def send(self, request: Outgoing, deadline: float) -> Incoming:
        self._deadline = deadline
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
