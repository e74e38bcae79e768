"""gRPC between simulated processes: with delays, deadlines, cancellation and broken connections."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Self

import grpc.aio
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from prism_contract.errors import PrismError
from prism_contract.rpc.status import DETAILS_KEY, code_from_number, to_status
from prism_control.calls.agent_calls import encode, find_method
from prism_daemon_base import caller
from tests.sim.data.processes import Condition, Process, current, delay, running_loop

#: A connection to a silent process breaks after this time.
_KEEPALIVE_S = 10.0


class _Call:
    """A call with a stream of responses. It is also the context that the server gets."""

    def __init__(
        self,
        address: str,
        method: str,
        decode: Callable[[bytes], Any],
        request: Any,
        timeout: float | None = None,
        metadata: Any = None,
    ) -> None:
        loop = self._loop = running_loop()
        self._method = find_method(method)
        self._decode = decode
        self._client = current.get()
        self._server = loop.servers[address]
        self._metadata = tuple(metadata or ())
        self._responses = deque[bytes]()
        self._news = Condition()
        self._status: tuple[StatusCode, str, Any] | None = None
        self._callbacks: list[Callable[[Self], None]] = []
        self._timer = self._task = None
        if timeout is not None:
            self._timer = loop.call_later(timeout, self._end, StatusCode.DEADLINE_EXCEEDED)
        self._client.on_kill[self._break] = self._server.on_kill[self._break] = None
        if self._server.is_alive and self._server.services:
            sent = request if self._method.client_streaming else encode(request)
            self._task = self._server.start(self._serve(self._server, sent))
        else:
            loop.call_later(loop.delay_s(), self._break)

    async def _serve(self, server: Process, request: Any) -> None:
        method = self._method
        parse = GetMessageClass(method.input_type).FromString
        serve = getattr(server.services[method.containing_service.name], method.name)
        if method.client_streaming:
            request = stream(*[parse(encode(each)) async for each in request])
        await self._travel()
        caller.metadata.set(self._metadata)
        status: tuple[Any, ...] = (StatusCode.OK,)
        try:
            answer = serve(request if method.client_streaming else parse(request), self)
            if inspect.isasyncgen(answer):
                async with contextlib.aclosing(answer):
                    async for each in answer:
                        await self.write(each)
            elif (response := await answer) is not None:
                await self.write(response)
        except PrismError as error:
            await self._travel()
            sent = to_status(error)
            details = ((DETAILS_KEY, sent.SerializeToString()),)
            status = code_from_number(sent.code), sent.message, details
        self._task = None
        self._end(*status)

    async def _travel(self) -> None:
        """Wait for a message. It arrives late or never if one of the two ends is silent."""
        await delay()
        for each in (self._client, self._server):
            if each.stalls_until_s > self._loop.time():
                await asyncio.sleep(each.stalls_until_s - self._loop.time())
        end_s = self._loop.time() + _KEEPALIVE_S
        while self._client.is_silent or self._server.is_silent:
            if self._loop.time() > end_s:
                self._break()
            await asyncio.sleep(0.25)

    def _break(self) -> None:
        self._end(StatusCode.UNAVAILABLE, "the connection broke")

    def _end(self, code: StatusCode, text: str = "", details: Any = ()) -> None:
        if self._status is not None:
            return
        loop = self._loop
        self._status = (code, text, details)
        if loop.trace:
            who = f"{self._client.name} → {self._server.name}"
            loop.trace(f"  {who} {self._method.name}: {code.name} {text}")
        for each in (self._client, self._server):
            each.on_kill.pop(self._break, None)
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            loop.call_later(loop.delay_s(), self._task.cancel, context=self._server.context)
        for callback in self._callbacks:
            callback(self)
        self._news.notify_all()

    # ── for the server ──

    async def write(self, response: Any) -> None:
        await self._travel()
        if self._status is None:
            self._responses.append(encode(response))
            self._news.notify_all()

    def time_remaining(self) -> float | None:
        return None if self._timer is None else self._timer.when() - self._loop.time()

    def invocation_metadata(self) -> tuple[Any, ...]:
        return self._metadata

    def auth_context(self) -> dict[str, Any]:
        return {}

    def leave_encoded(self) -> None:
        pass

    # ── for the client ──

    def _check(self) -> None:
        code, text, details = self._status
        if code is not StatusCode.OK:
            raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), details, text)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        while not (self._responses or self.done()):
            await self._news.changed()
        if self._responses:
            return self._decode(self._responses.popleft())
        self._check()
        raise StopAsyncIteration

    def __iter__(self) -> Iterator[Any]:
        while self._responses or not self.done():
            if self._responses:
                yield self._decode(self._responses.popleft())
            else:
                self._news.wait()
        self._check()

    def cancel(self) -> None:
        self._end(StatusCode.CANCELLED)

    def done(self) -> bool:
        return self._status is not None

    def add_done_callback(self, callback: Callable[[Self], None]) -> None:
        self._callbacks.append(callback)

    async def initial_metadata(self) -> None:
        pass

    async def code(self) -> StatusCode:
        return self._status[0]

    async def details(self) -> str:
        return self._status[1]

    async def trailing_metadata(self) -> Any:
        return self._status[2]


class _UnaryCall(_Call):
    def __await__(self) -> Any:
        try:
            return (yield from anext(self).__await__())
        finally:
            self.cancel()


async def stream(*messages: Any) -> AsyncIterator[Any]:
    for each in messages:
        yield each


class Channel:
    """Replaces the channels of gRPC, for tasks and for threads."""

    def __init__(self, address: str) -> None:
        self._address = address

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    def unary_unary(self, method: str, response_deserializer: Any = bytes, **_: Any) -> Any:
        return functools.partial(_UnaryCall, self._address, method, response_deserializer)

    def unary_stream(self, method: str, response_deserializer: Any = bytes, **_: Any) -> Any:
        return functools.partial(_Call, self._address, method, response_deserializer)

    stream_unary = unary_unary
    stream_stream = unary_stream

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass


class Channels:
    """Replaces the pools of channels for tasks."""

    def get(self, address: str, *_: object) -> Channel:
        return Channel(address)

    async def close(self) -> None:
        pass


class _BlockingChannel(Channel):
    def unary_unary(self, *arguments: Any, **keywords: Any) -> Any:
        begin = self.unary_stream(*arguments, **keywords)
        return lambda request, **options: next(iter(begin(request, **options)))


class BlockingChannels:
    """Replaces the pools of channels for threads."""

    def get(self, address: str, *_: object) -> Channel:
        return _BlockingChannel(address)

    def close(self) -> None:
        pass
