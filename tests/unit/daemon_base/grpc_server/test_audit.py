"""The audit log: which calls it records, and that it holds no secrets."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, cast
from unittest.mock import Mock

import grpc.aio
import pytest
from google.protobuf import empty_pb2
from prism.image.v1.image_pb2 import PullImageRequest
from prism.node.v1.node_group_pb2 import UpdateNodeGroupRequest
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_contract.errors import NotFoundError, PermissionDeniedError, UnauthenticatedError
from prism_contract.limits import REQUEST_BYTES_MAX
from prism_contract.rpc import channels
from prism_daemon_base import audit, caller, tokens
from prism_daemon_base.audit import AuditLog
from prism_daemon_base.caller import Caller, Role
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import end_call
from tests.rigs.rpc_servers import failure, serving
from tests.rigs.waiting import until

Context = grpc.aio.ServicerContext[Any, Any]
SECRET = "do-not-write-this"
Line = dict[str, Any]


class Servicer(sandbox_pb2_grpc.SandboxServiceServicer):
    async def CreateSandbox(  # type: ignore[override]  # returns encoded bytes
        self, request: pb.CreateSandboxRequest, context: Context
    ) -> bytes:
        return pb.Sandbox(id="sb-1", name=request.name, spec=request.spec).SerializeToString()

    async def BatchDeleteSandboxes(
        self, request: pb.BatchDeleteSandboxesRequest, context: Context
    ) -> pb.BatchDeleteSandboxesResponse:
        results = [pb.ItemResult(sandbox=pb.Sandbox(id="sb-1")), pb.ItemResult(code=5)]
        return pb.BatchDeleteSandboxesResponse(results=results)

    async def GetSandbox(self, request: pb.GetSandboxRequest, context: Context) -> pb.Sandbox:
        return pb.Sandbox(id="sb-1")

    async def RemoveFile(self, request: pb.RemoveFileRequest, context: Context) -> empty_pb2.Empty:
        raise NotFoundError(f"no file with {SECRET}")

    async def Exec(
        self, request_iterator: AsyncIterator[pb.ExecRequest], context: Context
    ) -> AsyncIterator[pb.ExecResponse]:
        async for _ in request_iterator:
            yield pb.ExecResponse(started=pb.ExecStarted(exec_id="ex-1"))

    async def AttachExec(
        self, request_iterator: AsyncIterator[pb.AttachExecRequest], context: Context
    ) -> AsyncIterator[pb.ExecResponse]:
        yield pb.ExecResponse()
        end_call(cast("ServerCall", context), UnauthenticatedError("the token was revoked"))
        await anext(request_iterator)


async def identify(method: str, context: Context) -> Caller:
    """Refuse callers with the project `locked`."""
    me = Caller("ci", Role.USER, caller.metadata_text(caller.metadata.get(), caller.PROJECT))
    if me.project == "locked":
        caller.identity.set(me)
        raise PermissionDeniedError("no")
    return me


class Server(NamedTuple):
    """A client of a server, and the audit log of the server."""

    stub: Any
    path: Path

    async def lines(self, count: int) -> list[Line]:
        """Return the lines when there are enough: a line follows the answer to its call."""
        await until(lambda: self.path.read_text().count("\n") >= count)
        return [json.loads(text) for text in self.path.read_text().splitlines()]


@asynccontextmanager
async def audited(path: Path, *, with_reads: bool = False) -> AsyncIterator[Server]:
    add = sandbox_pb2_grpc.add_SandboxServiceServicer_to_server
    log = AuditLog(str(path), with_reads=with_reads)
    async with (
        serving(add, Servicer(), identify=identify, audit=log) as server,
        channels.open_channel(str(server.address)) as channel,
    ):
        yield Server(sandbox_pb2_grpc.SandboxServiceStub(channel), path)


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    async with audited(tmp_path / "audit.log") as made:
        yield made


async def test_create_is_recorded_with_its_caller_and_without_contents(server: Server) -> None:
    request = pb.CreateSandboxRequest(name="web")
    request.spec.image = "python:3.12"
    request.spec.env["KEY"] = SECRET
    metadata = (
        (caller.PROJECT, "evals"),
        (caller.ORIGIN, "ipv4:10.0.0.1:5"),
        (caller.REQUEST_ID, "req-1"),
        (caller.FORWARDED_FOR, "192.0.2.7"),
    )
    await server.stub.CreateSandbox(request, timeout=30, metadata=metadata)
    (line,) = await server.lines(1)
    assert line.pop("time")
    assert line.pop("duration_s") >= 0
    assert line.pop("via").startswith("127.0.0.1:")
    assert line == {
        "method": "prism.sandbox.v1.SandboxService/CreateSandbox",
        "result": "OK",
        "caller": "ci",
        "project": "evals",
        "target": {"id": "sb-1", "name": "web", "image": "python:3.12"},
        "address": "10.0.0.1:5",
        "http_client": "192.0.2.7",
        "request_id": "req-1",
    }


async def test_changes_are_recorded_with_their_targets_and_reasons_only(server: Server) -> None:
    await server.stub.BatchDeleteSandboxes(pb.BatchDeleteSandboxesRequest(), timeout=30)
    await failure(server.stub.RemoveFile(pb.RemoveFileRequest(sandbox="web", path="/a")))
    batch, failed = await server.lines(2)
    assert batch["target"] == {"sandboxes": ["sb-1"], "failed": 1}
    assert failed["reason"] == "NOT_FOUND"
    assert failed["target"] == {"sandbox": "web", "path": "/a"}
    assert SECRET not in server.path.read_text()


@pytest.mark.parametrize(
    ("message", "target"),
    [
        (
            pb.WriteArchiveRequest(path=b"/a\xff", name=b"b", data=SECRET.encode()),
            {"path": "/a\\xff", "name": "b"},
        ),
        (pb.ReadArchiveRequest(path=b"/etc"), {"path": "/etc"}),
        (pb.WriteFileRequest(path="/" * 400 + "a"), {"path": "/" * 400 + "a"}),
        (pb.WriteFileRequest(path="prism_a/../b"), {"path": "prism_a/../b"}),
        (pb.DeleteSandboxRequest(sandbox="a" * 400), {"sandbox": "a" * 300 + "…"}),
        (PullImageRequest(image="a", save_as="b"), {"image": "a", "save_as": "b"}),
        (UpdateNodeGroupRequest(group={"name": "gpus"}), {"name": "gpus"}),
        (
            pb.CreateSandboxRequest(
                spec={
                    "secrets": [{"name": "KEY"}],
                    "volumes": [{"name": "cache"}],
                    "mounts": [{"image": "data:1"}],
                }
            ),
            {"secrets": ["KEY"], "volumes": ["cache"], "mounts": ["data:1"]},
        ),
    ],
)
def test_a_line_names_all_that_a_call_uses(message: Any, target: Line) -> None:
    log = Mock()
    record = audit.AuditRecord(log, "/prism.X/Y", Mock(auth_context=dict), is_wanted=True)
    record.watch(message)
    record.end(grpc.StatusCode.OK)
    assert log.write.call_args.args[0].get("target") == target


async def test_added_network_rules_are_recorded(server: Server) -> None:
    request = pb.UpdateSandboxRequest(sandbox="web")
    request.add_allow.add(cidr="10.0.0.0/8", protocol=pb.TRANSPORT_PROTOCOL_UDP)
    request.add_allow_dns.add(name="a.org", ports=[{"first": 443}])
    await failure(server.stub.UpdateSandbox(request))
    (line,) = await server.lines(1)
    rules = {"add_allow": ["10.0.0.0/8/udp"], "add_allow_dns": ["a.org:443"]}
    assert line["target"] == {"sandbox": "web", **rules}


async def test_exec_is_recorded_when_it_starts_and_when_it_ends(server: Server) -> None:
    call = server.stub.Exec(timeout=30)
    start = pb.ExecStart(sandbox="web", argv=[SECRET], env={"A": SECRET}, stdin=True)
    await call.write(pb.ExecRequest(start=start))
    await call.read()
    (line,) = await server.lines(1)
    target = {"sandbox": "web", "exec_id": "ex-1"}
    assert line["result"] == "STARTED"
    assert line["target"] == target
    await call.write(pb.ExecRequest(stdin=SECRET.encode()))
    await call.done_writing()
    while await call.read() is not grpc.aio.EOF:
        pass
    assert await call.code() is grpc.StatusCode.OK
    _, line = await server.lines(2)
    assert line["result"] == "OK"
    assert line["target"] == target
    assert line["caller"] == "ci"
    assert SECRET not in server.path.read_text()


async def test_reads_are_recorded_only_on_request_or_if_refused(
    server: Server, tmp_path: Path
) -> None:
    request = pb.GetSandboxRequest(sandbox="web")
    await server.stub.GetSandbox(request, timeout=30)
    with pytest.raises(grpc.aio.AioRpcError):
        await server.stub.GetSandbox(request, timeout=30, metadata=((caller.PROJECT, "locked"),))
    (line,) = await server.lines(1)
    assert line["result"] == "PERMISSION_DENIED"
    assert line["caller"] == "ci"
    assert line["target"] == {"sandbox": "web"}
    async with audited(tmp_path / "reads", with_reads=True) as other:
        await other.stub.GetSandbox(pb.GetSandboxRequest(sandbox=tokens.create_token()), timeout=30)
        (line,) = await other.lines(1)
    assert line["method"].endswith("/GetSandbox")
    assert line["target"]["sandbox"] == "(a token)"  # somebody has put it in place of a name


def test_flood_of_refusals_is_counted_but_not_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "log"
    log = AuditLog(str(path))
    now_s = 1.0
    monkeypatch.setattr("prism_daemon_base.audit.time.monotonic", lambda: now_s)
    for _ in range(1000):
        log.write_refusal({})
    now_s = 2.0
    log.write_refusal({})
    lines = path.read_text().splitlines()
    assert len(lines) == 101
    assert json.loads(lines[-1]) == {"skipped_refusals": 900}


def test_renamed_file_is_replaced_after_reopen(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = AuditLog(str(path))
    log.write({"a": 1})
    path.rename(tmp_path / "old")
    log.write({"a": 2})
    log.reopen()
    log.write({"a": 3})
    assert (tmp_path / "old").read_text() == '{"a":1}\n{"a":2}\n'
    assert path.read_text() == '{"a":3}\n'
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("name", ["Exec", "Backup", "ExportImage", "CreateToken", "ForwardPort"])
def test_calls_that_give_power_are_not_reads(name: str) -> None:
    assert not audit.is_read(f"/prism.x.v1.X/{name}")


@pytest.mark.parametrize("name", ["CountHistories", "SummarizeHistories"])
def test_queries_of_histories_are_reads(name: str) -> None:
    assert audit.is_read(f"/prism.history.v1.HistoryService/{name}")


@pytest.mark.parametrize(
    ("path", "written"),
    [("prism_data.db", "prism_data.db"), ("Bearer TOKEN", "Bearer (a token)")],
)
async def test_tokens_are_hidden_but_not_names_that_begin_like_them(
    server: Server, path: str, written: str
) -> None:
    request = pb.RemoveFileRequest(path=path.replace("TOKEN", tokens.create_token()))
    with pytest.raises(grpc.aio.AioRpcError):
        await server.stub.RemoveFile(request, timeout=30)
    (line,) = await server.lines(1)
    assert line["target"] == {"path": written}


async def test_a_refusal_is_recorded_although_its_request_is_too_large(server: Server) -> None:
    request = pb.GetSandboxRequest(sandbox="x" * REQUEST_BYTES_MAX)
    metadata = ((caller.PROJECT, "locked"),)
    error = await failure(server.stub.GetSandbox(request, timeout=30, metadata=metadata))
    assert error.reason == PermissionDeniedError.reason
    (line,) = await server.lines(1)
    assert line["result"] == "PERMISSION_DENIED"


async def test_a_stream_that_the_server_ends_is_recorded_with_its_status_despite_a_flood(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_daemon_base.audit._REFUSALS_PER_S", 0)
    call = server.stub.AttachExec(timeout=30)
    await call.read()
    await failure(call.read())
    assert [line["result"] for line in await server.lines(2)] == ["STARTED", "UNAUTHENTICATED"]


def target_of_batch(*specs: dict[str, Any]) -> Any:
    log = Mock()
    record = audit.AuditRecord(log, "/prism.X/Y", Mock(auth_context=dict), is_wanted=True)
    record.watch(pb.BatchCreateSandboxesRequest(requests=[{"spec": each} for each in specs]))
    record.end(grpc.StatusCode.OK)
    return log.write.call_args.args[0].get("target")


def test_a_batch_of_creates_names_once_all_that_its_sandboxes_use() -> None:
    first = {"image": "a", "secrets": [{"name": "KEY"}], "env": {"A": SECRET}}
    last = {
        "image": "b",
        "secrets": [{"name": "KEY"}],
        "volumes": [{"name": "cache"}],
        "network": {"allow_dns": [{"name": "a.org"}]},
    }
    assert target_of_batch(*[first] * 999, last) == {
        "images": ["a", "b"],
        "secrets": ["KEY"],
        "volumes": ["cache"],
        "allow_dns": ["a.org"],
    }


def test_the_line_of_a_huge_batch_is_bounded_and_says_so() -> None:
    target = target_of_batch(*({"image": f"{number:0300}"} for number in range(1000)))
    assert target["truncated"] is True
    assert len(json.dumps(target)) < 150_000


@pytest.mark.parametrize(
    ("model", "written"),
    [
        ("https://api.example.com/v1", "https://api.example.com/v1"),
        (f"https://me:{SECRET}@api.example.com", "(an invalid URL)"),
        (f"https://api.example.com/v1?key={SECRET}", "(an invalid URL)"),
    ],
)
async def test_a_key_in_the_url_of_a_model_is_not_written(
    server: Server, model: str, written: str
) -> None:
    await server.stub.CreateSandbox(pb.CreateSandboxRequest(spec={"model": model}), timeout=30)
    (line,) = await server.lines(1)
    assert line["target"]["model"] == written


def test_a_batch_of_creates_names_its_models() -> None:
    """A sandbox can reach its model, even without a network rule."""
    target = target_of_batch({"model": "https://b.org"}, {"model": "https://a.org"}, {})
    assert target == {"models": ["https://a.org", "https://b.org"]}
