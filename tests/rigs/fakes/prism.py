"""A control plane for tests: a gRPC server in this process, with errors that tests can script."""

import itertools
import signal
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message_factory import GetMessageClass
from google.rpc import status_pb2
from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

import prism_client.aio.connection  # noqa: F401  (it loads the protos of all services)
from prism_contract import errors
from prism_contract.rpc.status import DETAILS_KEY, RemoteError, code_from_number, to_status
from tests.rigs.fakes.execs import PROGRAMS, WAIT_S, FakeExec, missing
from tests.rigs.fakes.files import FakeFiles

#: What a client sees if its connection breaks.
BROKEN = RemoteError(status_pb2.Status(code=14, message="Socket closed"))
SNAPSHOT = snapshot_pb2.Snapshot(
    name="ready",
    spec=pb.SandboxSpec(
        image="snapshot://ready",
        limits=pb.Limits(cpu_millicores=500, memory_bytes=1 << 30),
        env={"A": "1"},
        labels={"team": "x"},
    ),
    copies=[snapshot_pb2.SnapshotCopy(node_id="nd-1", node_name="agent-1")],
)


class FakePrism(FakeFiles, grpc.GenericRpcHandler):
    """Records each call, and serves it with the method of the same name.

    Such a method gets the request; for a stream of requests the first one, and the others. For
    calls without a method, `answers` has the answer.
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[tuple[str, Any]] = []
        self.failures: dict[str, deque[errors.PrismError]] = defaultdict(deque)
        #: By method: the response, or a list for a stream. Default: an empty one.
        self.answers: dict[str, Any] = {"CreateSnapshot": SNAPSHOT, "GetSnapshot": SNAPSHOT}
        #: The results of the first, second … measurement. The last one repeats.
        self.usages: list[list[pb.SandboxUsage]] = [[]]
        self.sandboxes: dict[str, pb.Sandbox] = {}
        self.log: list[pb.Sandbox] = []
        self.revision = 0
        self.compacted = 0
        #: Fields of a new sandbox, and its later states.
        self.at_create: dict[str, Any] = {"state": pb.SANDBOX_STATE_PENDING}
        self.runtime = "fake"
        self.states_after_create = [pb.SANDBOX_STATE_READY]
        #: For each coming create: the error that replaces the answer. The sandbox is created.
        self.lost_answers: deque[errors.PrismError] = deque()
        #: The answers to batches wait while this event is cleared.
        self.answer_gate = threading.Event()
        self.answer_gate.set()
        self.execs: dict[str, FakeExec] = {}
        #: Whether the agents know how much input has arrived.
        self.counts_input = False
        #: For each coming stream of an exec: the number of pieces before it breaks, and the error.
        self.breaks: deque[tuple[int, errors.PrismError]] = deque()
        #: For each coming watch or log: the number of changes or pieces before it breaks.
        self.stream_breaks: deque[int] = deque()
        self.logs: list[pb.StreamLogsResponse] = []
        #: Whether the stream of a log ends after the last piece.
        self.logs_end = True
        #: The history of each sandbox.
        self.steps: list[history_pb2.Step] = []
        #: The result of each search, and the warning of its first page.
        self.histories: list[history_pb2.History] = []
        self.search_warning = ""
        self._by_request: dict[str, Any] = {}
        self._exec_numbers = itertools.count(1)
        self._current = threading.local()
        self.listen()

    def listen(self) -> None:
        self._server = grpc.server(ThreadPoolExecutor(32), [self])
        self.port = self._server.add_insecure_port("127.0.0.1:0")
        self.address = f"127.0.0.1:{self.port}"
        self._server.start()

    def stop(self) -> None:
        for execution in list(self.execs.values()):  # end the commands that still run
            execution.receive(pb.ExecRequest(signal=signal.SIGKILL))
            execution.receive(pb.ExecRequest(stdin_eof=Empty()))
        self._server.stop(None).wait()
        self.close_files()

    def service(self, details: Any) -> Any:
        """Return the handler of a call."""
        method = descriptor_pool.Default().FindMethodByName(details.method[1:].replace("/", "."))

        def respond(request: Any, context: Any) -> Iterator[Any]:
            self._current.context = context
            others = [request] if method.client_streaming else []
            if others:
                first = next(request)
                request = getattr(first, "start", first)
            try:
                self._begin(method.name, request)
                if serve := getattr(self, method.name, None):
                    answer = serve(request, *others)
                else:
                    self.record("Rest", list(*others))
                    empty = [] if method.server_streaming else GetMessageClass(method.output_type)()
                    answer = self.answers.get(method.name, empty)
                yield from answer if method.server_streaming else [answer]
            except errors.PrismError as error:
                status = to_status(error)
                context.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
                context.abort(code_from_number(status.code), status.message)

        # On the wire, a single response is a stream with one item.
        handler: Any = grpc.unary_stream_rpc_method_handler
        if method.client_streaming:
            handler = grpc.stream_stream_rpc_method_handler
        parse = GetMessageClass(method.input_type).FromString
        return handler(respond, parse, lambda response: response.SerializeToString())

    # ── Scripting ────────────────────────────────────────────────────────────────────────────────

    def fail(self, method: str, *failures: errors.PrismError) -> None:
        self.failures[method].extend(failures)

    def record(self, method: str, request: Any = None) -> None:
        with self._changing():
            self.calls.append((method, request))

    def requests(self, method: str) -> list[Any]:
        with self.changed:
            return [request for name, request in self.calls if name == method]

    def wait_for_call(self, method: str, times: int = 1) -> None:
        with self.changed:
            assert self.changed.wait_for(lambda: len(self.requests(method)) >= times, WAIT_S)

    def put(self, name: str, state: Any = pb.SANDBOX_STATE_READY, **fields: Any) -> pb.Sandbox:
        """Create a sandbox, or change it: watchers see it."""
        with self._changing():
            self.revision += 1
            created = {"seconds": 1_700_000_000 + self.revision}
            sandbox = pb.Sandbox(id=f"sb-{name}", name=name, create_time=created)
            sandbox.MergeFrom(self.sandboxes.get(sandbox.id, pb.Sandbox()))
            sandbox.MergeFrom(pb.Sandbox(state=state, revision=self.revision, **fields))
            self.sandboxes[sandbox.id] = sandbox
            if state == pb.SANDBOX_STATE_DELETED:
                del self.sandboxes[sandbox.id]
            self.log.append(sandbox)
            return sandbox

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self.changed:
            yield
            self.changed.notify_all()

    def _begin(self, method: str, request: Any) -> None:
        with self.changed:
            self.record(method, request)
            if self.failures[method]:
                raise self.failures[method].popleft()

    def _pause(self, condition: threading.Condition, has_news: Callable[[], object]) -> bool:
        """Wait for news. Return False if the client has left before."""
        while self._current.context.is_active():
            with condition:
                if condition.wait_for(has_news, 0.2):
                    return True
        return False

    def _wait_until_cancelled(self) -> None:
        ended = threading.Event()
        if self._current.context.add_callback(ended.set):
            ended.wait()

    def _breaking(self, responses: Iterator[Any]) -> Iterator[Any]:
        break_after = self.stream_breaks.popleft() if self.stream_breaks else -1
        for number, response in enumerate(responses):
            if number == break_after:
                raise BROKEN
            yield response

    # ── Sandboxes ────────────────────────────────────────────────────────────────────────────────

    def GetSandbox(self, request: Any) -> pb.Sandbox:
        for sandbox in list(self.sandboxes.values()):
            if request.sandbox in (sandbox.id, sandbox.name):
                return sandbox
        raise errors.NotFoundError(f"no sandbox is named {request.sandbox!r}")

    def CreateSandbox(self, request: Any) -> pb.Sandbox:
        if request.request_id not in self._by_request:
            name = request.name or "cosmic-dragon-3f2a"
            if f"sb-{name}" in self.sandboxes:
                raise errors.AlreadyExistsError(f"a sandbox is named {name!r} already")
            first = self.put(name, spec=request.spec, **self.at_create)
            self._by_request[request.request_id] = first
            for state in self.states_after_create:
                self.put(name, state, node_id="nd-1", node_name="agent-1", runtime=self.runtime)
            if self.lost_answers:
                raise self.lost_answers.popleft()
        return self._by_request[request.request_id]

    def ListSandboxes(self, request: Any) -> pb.ListSandboxesResponse:
        with self.changed:
            found = [
                one
                for one in self.sandboxes.values()
                if (not request.states or one.state in request.states)
                and request.label_selector.items() <= one.spec.labels.items()
            ]
            if request.newest_first:
                found.reverse()
            first = int(request.page_token or 0)
            end = first + min(request.page_size, 2)  # small, so that tests page
            return pb.ListSandboxesResponse(
                sandboxes=found[first:end],
                next_page_token=str(end) if end < len(found) else "",
                revision=self.revision,
            )

    def WatchSandboxes(self, request: Any) -> Iterator[pb.WatchSandboxesResponse]:
        def changes() -> Iterator[pb.WatchSandboxesResponse]:
            for seen in itertools.count(request.revision):
                if not self._pause(self.changed, lambda seen=seen: len(self.log) > seen):
                    return
                sandbox = self.log[seen]
                if request.sandbox in ("", sandbox.id, sandbox.name):
                    yield pb.WatchSandboxesResponse(sandboxes=[sandbox], revision=sandbox.revision)

        if request.revision < self.compacted:
            raise errors.CompactedError("that revision is compacted")
        return self._breaking(changes())

    def MeasureSandboxes(self, request: Any) -> pb.MeasureSandboxesResponse:
        before = sum(one.node == request.node for one in self.requests("MeasureSandboxes")) - 1
        usages = self.usages[min(before, len(self.usages) - 1)]
        found = [each for each in usages if each.sandbox_id in request.sandbox_ids]
        return pb.MeasureSandboxesResponse(usages=found)

    def _change(self, request: Any, state: int) -> pb.Sandbox:
        """Return a sandbox as it was before its new state, so that the client must wait."""
        before = self.GetSandbox(request)
        self.put(before.name, state)
        return before

    def StopSandbox(self, request: Any) -> pb.Sandbox:
        return self._change(request, pb.SANDBOX_STATE_STOPPED)

    def PauseSandbox(self, request: Any) -> pb.Sandbox:
        return self.answers.get("PauseSandbox") or self._change(request, pb.SANDBOX_STATE_PAUSED)

    def StartSandbox(self, request: Any) -> pb.Sandbox:
        return self._change(request, pb.SANDBOX_STATE_READY)

    def DeleteSandbox(self, request: Any) -> pb.Sandbox:
        return self._change(request, pb.SANDBOX_STATE_DELETED)

    ResumeSandbox = StartSandbox
    UpdateSandbox = GetSandbox
    RestoreSandbox = GetSandbox

    def BatchCreateSandboxes(self, request: Any) -> pb.BatchCreateSandboxesResponse:
        return pb.BatchCreateSandboxesResponse(results=self._each("CreateSandbox", request))

    def ForkSandbox(self, request: Any) -> pb.ForkSandboxResponse:
        numbers = [f"-{each + 1}" for each in range(request.count)] if request.count > 1 else [""]
        creates = (
            pb.CreateSandboxRequest(request_id=request.request_id + it, name=request.name + it)
            for it in numbers
        )
        why = "it has a volume" if self.runtime == "vm" and not request.without_memory else ""
        return pb.ForkSandboxResponse(sandboxes=map(self.CreateSandbox, creates), why_no_memory=why)

    def BatchDeleteSandboxes(self, request: Any) -> pb.BatchDeleteSandboxesResponse:
        return pb.BatchDeleteSandboxesResponse(results=self._each("DeleteSandbox", request))

    def _each(self, method: str, batch: Any) -> list[pb.ItemResult]:
        results = []
        for request in batch.requests:
            try:
                self._begin(method, request)
                results.append(pb.ItemResult(sandbox=getattr(self, method)(request)))
            except errors.PrismError as error:
                code = to_status(error).code
                results.append(pb.ItemResult(code=code, reason=error.reason, message=error.message))
        self.answer_gate.wait(WAIT_S)
        return results

    # ── Histories ────────────────────────────────────────────────────────────────────────────────

    def GetHistory(self, request: Any) -> history_pb2.History:
        name = request.sandbox.removeprefix("sb-")
        last_step = self.steps[-1].number if self.steps else 0
        return history_pb2.History(sandbox_id=f"sb-{name}", sandbox_name=name, last_step=last_step)

    def ListHistories(self, request: Any) -> history_pb2.ListHistoriesResponse:
        first = int(request.page_token or 0)
        total = len(self.histories)
        end = first + request.page_size
        return history_pb2.ListHistoriesResponse(
            histories=self.histories[first:end],
            next_page_token=str(end) if end < total else "",
            total_size=total,
            warning="" if first else self.search_warning,
        )

    def ListSteps(self, request: Any) -> history_pb2.ListStepsResponse:
        first = int(request.page_token or request.first_step)
        found = [
            each
            for each in self.steps
            if each.number >= first and request.search in " ".join(each.argv)
        ]
        token = str(found[2].number) if found[2:] else ""  # small, so that tests page
        return history_pb2.ListStepsResponse(steps=found[:2], next_page_token=token)

    # ── Execs ────────────────────────────────────────────────────────────────────────────────────

    def Exec(self, start: Any, requests: Any) -> Iterator[pb.ExecResponse]:
        self.GetSandbox(start)
        if start.request_id not in self._by_request:
            exec_id = self._by_request[start.request_id] = f"ex-{next(self._exec_numbers)}"
            if start.image_command:
                start.argv.extend(["echo", "the image's own"])
            self.execs[exec_id] = FakeExec(exec_id, start, PROGRAMS.get(start.argv[0], missing))
            if self.counts_input:
                self.execs[exec_id].numbered_input = 0
        responses = self._follow(self.execs[self._by_request[start.request_id]], 0, requests)
        return itertools.islice(responses, 1 if start.detach else None)

    def AttachExec(self, start: Any, requests: Any) -> Iterator[pb.ExecResponse]:
        return self._follow(self.execs[start.exec_id], start.after_sequence, requests)

    def _follow(self, execution: FakeExec, after: int, requests: Any) -> Iterator[pb.ExecResponse]:
        def receive() -> None:
            with suppress(grpc.RpcError):  # the stream has ended
                for request in requests:
                    execution.receive(request)

        started = pb.ExecStarted(exec_id=execution.exec_id, stdin_sequence=execution.numbered_input)
        yield pb.ExecResponse(started=started)
        threading.Thread(target=receive, daemon=True).start()
        left, failure = self.breaks.popleft() if self.breaks else (-1, BROKEN)
        pieces = execution.pieces
        seen = 0
        while left:
            if not self._pause(execution.changed, lambda at=seen: pieces[at:] or execution.exit):
                return
            if seen == len(pieces):
                yield pb.ExecResponse(exit=execution.exit)
                return
            if pieces[seen].sequence > after:
                left -= 1
                yield pb.ExecResponse(output=pieces[seen])
            seen += 1
        raise failure

    def ListExecs(self, request: Any) -> pb.ListExecsResponse:
        return pb.ListExecsResponse(execs=[one.info() for one in self.execs.values()])

    def GetExec(self, request: Any) -> pb.ExecInfo:
        return self.answers.get("GetExec") or self.execs[request.exec_id].info()

    def KillExec(self, request: Any) -> Empty:
        exec_id = self._by_request.get(request.exec_id, request.exec_id)
        self.execs[exec_id].receive(pb.ExecRequest(signal=request.signal))
        return Empty()

    def StreamLogs(self, request: Any) -> Iterator[pb.StreamLogsResponse]:
        since_s = request.since.seconds
        yield from self._breaking(each for each in self.logs if each.time.seconds >= since_s)
        self._pause(self.changed, lambda: self.logs_end)
