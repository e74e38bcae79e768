"""Runs the SDK, its threads and the fake cluster in a fixed order, with virtual time."""

import asyncio
import inspect
import itertools
import threading
from asyncio import run_coroutine_threadsafe
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import grpc.aio
from google.protobuf import descriptor_pool
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message_factory import GetMessageClass
from prism.recording.v1 import recording_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import NotFoundError, PrismError
from prism_contract.rpc.status import DETAILS_KEY, code_from_number, to_status
from tests.rigs.fakes.prism import FakePrism
from tests.sim.plane.loop import VirtualLoop

#: The virtual time that a message, or a step of a thread, takes.
STEP_S = 0.01
#: The answers with new sandboxes are slow, so that a short wait for them is not enough.
SLOW_S = dict.fromkeys(("CreateSandbox", "BatchCreateSandboxes", "ForkSandbox"), 5.0)


class LockstepLoop(VirtualLoop):
    """An event loop that stands still while one of its threads runs, and the other way round."""

    def __init__(self) -> None:
        super().__init__(Random(0))
        #: Called in each iteration of the loop.
        self.on_iteration: Callable[[], None] = lambda: None
        #: Called with the kind and the name of each step that can fail. It raises the failure.
        self.on_step: Callable[[str, str], None] = lambda _kind, _name: None
        self.jobs: list[Future[Any]] = []
        self._paused = threading.Semaphore(0)

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
        """Replace `ThreadPoolExecutor.submit`."""
        job: Future[Any] = Future()

        def work() -> None:
            try:
                self.on_step("thread", "")
                job.set_result(function(*arguments))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                job.set_exception(error)
            self._paused.release()

        def start() -> None:
            if job.set_running_or_notify_cancel():
                self.call_later(
                    STEP_S, self._switch, threading.Thread(target=work, daemon=True).start
                )

        self.jobs.append(job)
        self.call_soon(start)
        return job

    def run_for_thread(self, coroutine: Any, loop: asyncio.AbstractEventLoop) -> Any:
        """Replace `run_coroutine_threadsafe`: the loop runs while a thread waits for the result."""
        future = run_coroutine_threadsafe(coroutine, loop)

        def result() -> Any:
            resumed = threading.Event()
            future.add_done_callback(lambda _: self.call_later(STEP_S, self._switch, resumed.set))
            self._paused.release()
            resumed.wait()
            return future.result()

        return SimpleNamespace(result=result) if loop is self else future

    def run_in_executor(self, executor: object, func: Any, *args: Any) -> Any:  # type: ignore[override]
        return asyncio.wrap_future(self.submit(func, *args), loop=self)

    def _switch(self, resume: Callable[[], None]) -> None:
        resume()
        assert self._paused.acquire(timeout=60), "a thread is blocked"

    def _process_events(self, event_list: list[Any]) -> None:
        self.on_iteration()

    def _start_serving(self, *_: object) -> None:
        """Accept no connection, because the kernel would decide when it arrives."""

    def _stop_serving(self, listener: Any) -> None:
        listener.close()


class Call:
    """A call that behaves as those of `grpc.aio` do: cancelling any wait cancels the call."""

    def __init__(self, cluster: "LockstepPrism", path: str, request: Any = None, **_: Any) -> None:
        self.method = descriptor_pool.Default().FindMethodByName(path[1:].replace("/", "."))
        self._cluster = cluster
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        self._responses: asyncio.Queue[Any] = asyncio.Queue()
        self._code: grpc.StatusCode | None = None
        self._trailers = grpc.aio.Metadata()
        self._callbacks: list[Callable[[Call], object]] = []
        if request is not None:
            self._requests.put_nowait(type(request).FromString(request.SerializeToString()))
        self._server = cluster.loop.create_task(self._serve())
        cluster.rpcs.append(self)

    async def _serve(self) -> None:
        name = self.method.name
        try:
            first = await self._requests.get()
            await self._step("request", STEP_S)
            async for response in self._cluster.respond(self.method, first, self._requests):
                await self._step("response", SLOW_S.get(name, STEP_S))
                self._responses.put_nowait(type(response).FromString(response.SerializeToString()))
            self._end(grpc.StatusCode.OK)
        except PrismError as error:
            status = to_status(error)
            self._trailers.add(DETAILS_KEY, status.SerializeToString())
            self._end(code_from_number(status.code))

    async def _step(self, kind: str, duration_s: float) -> None:
        # Grants belong to the connection, which shares them between calls.
        if self.method.containing_service.name != "GrantService":
            await asyncio.sleep(duration_s)  # virtual time
            self._cluster.loop.on_step(kind, self.method.name)

    def _end(self, code: grpc.StatusCode) -> None:
        self._code = code
        self._responses.put_nowait(grpc.aio.EOF)
        for callback in self._callbacks:
            callback(self)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        try:
            yield
        except asyncio.CancelledError:
            self.cancel()
            raise

    def cancel(self) -> None:
        if not self.done():
            self._server.cancel()
            self._end(grpc.StatusCode.CANCELLED)

    def done(self) -> bool:
        return self._code is not None

    def add_done_callback(self, callback: Callable[["Call"], object]) -> None:
        self._callbacks.append(callback)

    async def code(self) -> grpc.StatusCode | None:
        return self._code

    async def details(self) -> str:
        return ""

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        return self._trailers

    initial_metadata = trailing_metadata

    async def write(self, request: Any) -> None:
        if self.done():
            raise asyncio.InvalidStateError
        self._requests.put_nowait(request)
        with self._waiting():
            await asyncio.sleep(STEP_S)  # virtual time

    async def done_writing(self) -> None:
        if not self.done():
            await self.write(None)

    async def read(self) -> Any:
        with self._waiting():
            response = await self._responses.get()
        if response is grpc.aio.EOF:
            self._responses.put_nowait(response)
            if self._code is grpc.StatusCode.CANCELLED:
                raise asyncio.CancelledError
            if self._code and self._code is not grpc.StatusCode.OK:
                raise grpc.aio.AioRpcError(self._code, self._trailers, self._trailers, "")
        return response

    def __await__(self) -> Any:
        return self.read().__await__()

    def __aiter__(self) -> "Call":
        return self

    async def __anext__(self) -> Any:
        if (response := await self.read()) is grpc.aio.EOF:
            raise StopAsyncIteration
        return response


class LockstepPrism(FakePrism):
    """The fake cluster as a gRPC channel. Asynchronous generators replace blocking methods."""

    def __init__(self, loop: LockstepLoop) -> None:
        super().__init__()
        self.loop = loop
        self.rpcs: list[Call] = []
        self._numbers = itertools.count()

    def listen(self) -> None:
        """Start no server."""

    def unary_unary(self, path: str, *_: Any, **__: Any) -> Callable[..., Call]:
        return partial(Call, self, path)

    unary_stream = stream_unary = stream_stream = unary_unary

    async def close(self) -> None:
        for call in self.rpcs:
            call.cancel()

    async def respond(self, method: Any, first: Any, requests: Any) -> AsyncIterator[Any]:
        """Yield the responses of a call."""
        self.record(method.name, first)
        serve: Any = getattr(self, method.name, None)
        if inspect.isasyncgenfunction(serve):
            async for response in serve(first, requests):
                yield response
            return
        others = []
        while method.client_streaming and (request := await requests.get()) is not None:
            others.append(request)
        if serve is None:
            answer = GetMessageClass(method.output_type)()
            answer = self.answers.get(
                method.name, [answer] * 2 if method.server_streaming else answer
            )
        else:
            answer = serve(first, others) if method.client_streaming else serve(first)
        for response in list(answer) if method.server_streaming else [answer]:
            yield response

    def CreateSandbox(self, request: Any) -> pb.Sandbox:
        request.name = request.name or f"new-{next(self._numbers)}"
        return super().CreateSandbox(request)

    async def WatchSandboxes(self, request: Any, requests: Any) -> Any:  # type: ignore[override]
        for sandbox in self.log[request.revision :]:
            if request.sandbox in ("", sandbox.id):
                yield pb.WatchSandboxesResponse(sandboxes=[sandbox], revision=sandbox.revision)
        await requests.get()

    async def WatchFiles(self, _request: Any, requests: Any) -> Any:  # type: ignore[override]
        yield pb.WatchFilesResponse()
        yield pb.WatchFilesResponse(events=[pb.FileEvent(path="/a", type=1)])  # type: ignore[arg-type]
        await requests.get()

    async def Exec(self, _first: Any, _requests: Any) -> Any:  # type: ignore[override]
        yield pb.ExecResponse(started=pb.ExecStarted(exec_id="ex-1", stdin_sequence=0))
        yield pb.ExecResponse(output=pb.ExecOutput(sequence=2, data=b"a\n"))
        await asyncio.sleep(1)  # the command runs, in virtual time
        yield pb.ExecResponse(exit=pb.ExecExit())

    AttachExec = Exec  # type: ignore[assignment]

    def KillExec(self, request: Any) -> Any:
        return Empty()

    async def ForwardPort(self, _first: Any, requests: Any) -> Any:
        yield pb.ForwardPortResponse()
        await requests.get()

    async def ReverseForward(self, _request: Any, requests: Any) -> Any:
        yield pb.ReverseForwardResponse()
        await requests.get()

    def GetRecording(self, request: Any) -> Any:
        if request.name == "new" and not self.requests("ImportImage"):
            raise NotFoundError("no such recording")
        return recording_pb2.Recording(name=request.name)

    ReadSnapshotArchive = FakePrism.ReadArchive
