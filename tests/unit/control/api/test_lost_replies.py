"""Each RPC has a retry class, and keeps its promise if the first reply is lost (docs/adr/0285).

The real connection calls the real services of a leader, without a network between them.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass
from prism.image.v1.image_pb2 import Image
from prism.region.v1.region_pb2 import ExchangeRegionRequest
from prism.retry.v1 import retry_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.links import Link, NodeStubs, Stubs
from prism_client.config import ClientConfig
from prism_contract import repeats
from prism_contract.errors import (
    NoLeaderError,
    NotFoundError,
    OutcomeUnknownError,
    PrismError,
    RequestIdReusedError,
    WrongStateError,
)
from prism_contract.rpc.channels import ChannelPool, extra_metadata
from prism_contract.rpc.status import to_status
from prism_control.api.access.service import AccessServicer
from prism_control.api.cluster import ClusterServicer
from prism_control.api.histories import HistoryServicer
from prism_control.api.images.registries import RegistryServicer
from prism_control.api.images.service import ImageServicer
from prism_control.api.joining import JoinServicer
from prism_control.api.node_groups import NodeGroupServicer
from prism_control.api.nodes import NodeServicer
from prism_control.api.projects.service import ProjectServicer
from prism_control.api.recordings import RecordingServicer
from prism_control.api.regions.service import RegionServicer
from prism_control.api.sandboxes.service import SandboxServicer
from prism_control.api.secrets import SecretServicer
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.api.volumes import VolumeServicer
from prism_control.calls.forward import Forwarder
from prism_control.state import commands
from prism_control.state.joining import JoinToken, PutJoinToken
from prism_control.state.machine import Machine
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.requests import REQUEST_KEPT_MS
from prism_control.state.results import Refused
from prism_control.state.snapshot import encode_snapshot
from prism_control.state.tokens import PutToken, RemoveToken, TokenRow
from prism_control.state.volumes import CreateVolume, RemoveVolume
from prism_daemon_base import caller, tokens
from prism_daemon_base.grpc_server.call_guard import set_caller
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import create
from tests.unit.control.api.named_objects import CREATES

Handler = Callable[[Any], Awaitable[Any]]


def _methods_of(stubs: type[Stubs]) -> list[MethodDescriptor]:
    channel = Mock()
    made = stubs(channel)
    for name in vars(stubs):  # most stubs are created at their first use
        getattr(made, name, None)
    paths = {call.args[0][1:].replace("/", ".") for call in channel.method_calls}
    return [descriptor_pool.Default().FindMethodByName(path) for path in sorted(paths)]


def _declared(method: MethodDescriptor) -> str:
    options: Any = method.GetOptions()
    name = retry_pb2.RetryClass.Name(options.Extensions[retry_pb2.retry_class])
    return name.removeprefix("RETRY_CLASS_")


METHODS = {method.name: method for method in _methods_of(Stubs)}
UNARY = {
    name: _declared(method)
    for name, method in METHODS.items()
    if not (method.client_streaming or method.server_streaming)
}


def _named(*classes: str) -> list[str]:
    return [name for name, declared in UNARY.items() if declared in classes]


def _request(method: str, /, **fields: Any) -> Any:
    return GetMessageClass(METHODS[method].input_type)(**fields)


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("prism_contract.limits.RECONNECT_MIN_S", 0.001)
    monkeypatch.setattr("prism_control.calls.forward._RETRY_PAUSE_S", 0)


async def call(handler: Handler, request: Any, meanwhile: Callable[[], object] | None) -> Any:
    """Make a call. With `meanwhile`, drop the first outcome, and run it before the retry."""
    pending = [meanwhile] if meanwhile else []

    async def serve(sent: Any) -> Any:
        set_caller(extra_metadata.get())
        return await handler(type(sent).FromString(sent.SerializeToString()))

    async def stub(sent: Any, **_: Any) -> Any:
        (outcome,) = await asyncio.gather(serve(sent), return_exceptions=True)
        if pending:
            assert not isinstance(outcome, BaseException), outcome
            if asyncio.iscoroutine(done := pending.pop()()):
                await done
            outcome = OutcomeUnknownError("the reply is lost")
        if isinstance(outcome, PrismError):
            status = to_status(outcome)
            code = next(it for it in grpc.StatusCode if it.value[0] == status.code)
            details = grpc.aio.Metadata(("grpc-status-details-bin", status.SerializeToString()))
            raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), details, status.message)
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def start(sent: Any, **_: Any) -> Any:
        return asyncio.get_running_loop().create_task(stub(sent))  # with this attempt's metadata

    connection = Connection(ClientConfig(("leader:1",)))
    vars(connection)["route"] = AsyncMock(return_value=Link("leader:1", Mock(), Mock()))
    return await connection.call(lambda _: start, request)


class Services:
    """The services of a leader whose clock is right."""

    def __init__(self, version: int = commands.VERSION) -> None:
        self.leader = Leader()
        self.leader.now_ms = time.time_ns() // 1_000_000
        self.leader.run(commands.RaiseVersion(version))
        self.elect()

    def elect(self) -> None:
        """Replace the services with those of a new leader, which has only the replicated state."""
        snapshot = encode_snapshot(self.leader.machine.snapshot_view())
        self.leader.machine = Machine.from_snapshot(snapshot)
        self.forwarder = Forwarder(self.leader, ChannelPool())
        api = replace(self.leader.api, forwarder=self.forwarder)
        self._all = (
            SandboxServicer(api, self.leader.quota, self.leader.copies),
            HistoryServicer(api),
            AccessServicer(api, Mock(), Mock(), tuple),
            ClusterServicer(Mock(forwarder=self.forwarder)),
            ImageServicer(api, self.leader.quota, self.leader.copies),
            JoinServicer(api, Mock(), AsyncMock(), str),
            NodeGroupServicer(api),
            NodeServicer(api, Mock()),
            ProjectServicer(api, lambda _: False),
            RecordingServicer(api),
            RegionServicer(api, Mock(), str, Mock(), Mock()),
            RegistryServicer(api),
            SecretServicer(api),
            SnapshotServicer(api, Mock(), Mock()),
            VolumeServicer(api),
        )

    async def serve(self, request: Any) -> Any:
        method = repeats.method_of(request.DESCRIPTOR)
        base = f"{method.containing_service.name}Servicer"
        (service,) = (it for it in self._all if base in (c.__name__ for c in type(it).__mro__))
        return await getattr(service, method.name)(request, CALL)


# ── All methods ──────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    "method", [*METHODS.values(), *_methods_of(NodeStubs)], ids=lambda it: it.full_name
)
def test_each_method_declares_a_class_that_fits_its_request(method: MethodDescriptor) -> None:
    declared = _declared(method)
    assert declared != "UNSPECIFIED", "add the option (prism.retry.v1.retry_class)"
    if method.name in METHODS:  # a node serves it under the same class
        assert declared == _declared(repeats.method_of(method.input_type))
    fields = method.input_type.fields_by_name
    inner: Any = fields.get("start") or fields.get("requests")
    has_id = "request_id" in (inner.message_type.fields_by_name if inner else fields)
    assert has_id == (declared not in ("SAFE", "NEVER"))
    if method.name.startswith(("Delete", "Remove", "Revoke", "Logout")):
        assert declared in ("REMOVAL", "KEYED")


@pytest.mark.parametrize("name", _named("SAFE", "KEYED", "CACHED", "REMOVAL"))
async def test_a_repeat_is_the_same_request_and_the_next_call_has_another_id(name: str) -> None:
    request = _request(name, **({"requests": [{}, {}]} if name.startswith("Batch") else {}))
    handler = AsyncMock()
    await call(handler, request, Mock())
    await call(handler, request, None)
    first, repeat, following = (it.args[0] for it in handler.call_args_list)
    assert repeat == first
    assert (following == first) == (UNARY[name] == "SAFE")


@pytest.mark.parametrize("name", _named("NEVER"))
async def test_an_unsafe_call_is_repeated_only_if_it_had_no_effect(name: str) -> None:
    handler = AsyncMock(side_effect=[NoLeaderError("an election"), OutcomeUnknownError("lost")])
    with pytest.raises(OutcomeUnknownError, match="may have taken effect"):
        await call(handler, _request(name), None)
    assert handler.call_count == 2
    local = AsyncMock(side_effect=[OutcomeUnknownError("the leader has changed")])
    with pytest.raises(OutcomeUnknownError):
        await Services().forwarder.call(_request(name), CALL, local)


@pytest.mark.parametrize("name", _named("KEYED", "CACHED", "REMOVAL"))
async def test_a_missing_object_is_a_success_only_for_a_removal_that_may_have_run(
    name: str,
) -> None:
    handler = AsyncMock(side_effect=[NoLeaderError("an election"), NotFoundError("gone")])
    with pytest.raises(NotFoundError):
        await call(handler, _request(name), None)
    handler = AsyncMock(side_effect=[OutcomeUnknownError("lost"), NotFoundError("gone")])
    (outcome,) = await asyncio.gather(call(handler, _request(name), None), return_exceptions=True)
    is_removal = UNARY[name] == "REMOVAL"
    expected = GetMessageClass(METHODS[name].output_type) if is_removal else NotFoundError
    assert isinstance(outcome, expected)


# ── Replies that the leader keeps ────────────────────────────────────────────────────────────────

#: The fields of a valid request for each method of the classes CACHED and REMOVAL.
FIELDS: dict[str, dict[str, Any]] = {
    "AddControlNode": {"raft_address": "x:1"},
    "AnnotateHistory": {"sandbox": "x", "scores": {"reward": 1}},
    "CommitSandbox": {"sandbox": "x", "image": "x:1"},
    "CordonNode": {"node": "x"},
    "CreateNodeGroup": {"group": {"name": "x", "provider": "p"}},
    "CreateProject": {"name": "x"},
    "CreateSecret": {"name": "x", "value": "value"},
    "CreateVolume": {"name": "x"},
    "DeleteControlNode": {"control_node": "x"},
    "DeleteHistory": {"sandbox": "x"},
    "DeleteImage": {"image": "x"},
    "DeleteNode": {"node": "x", "force": True},
    "DeleteNodeGroup": {"name": "x"},
    "DeleteProject": {"name": "x"},
    "DeleteRecording": {"name": "x"},
    "DeleteRegion": {"name": "x"},
    "DeleteSecret": {"name": "x"},
    "DeleteSnapshot": {"name": "x"},
    "DeleteVolume": {"name": "x"},
    "DrainNode": {"node": "x"},
    "JoinRegion": {"name": "x", "api_addresses": ["x:1"]},
    "Login": {"registry": "x.example", "username": "me", "password": "password"},
    "Logout": {"registry": "x.example", "all_projects": True},
    "RevokeJoinTokens": {},
    "RevokeToken": {"token": "x"},
    "UncordonNode": {"node": "x"},
    "UpdateNodeGroup": {"group": {"name": "x", "provider": "p", "create_time": {}}},
    "UpdateProject": {"name": "x", "weight": 2},
}


def _put_token(leader: Leader) -> None:
    key = f"tk-{len(leader.log)}"
    leader.run(PutToken(TokenRow(key, "x", 4, "", key.encode())))


def _end_history(leader: Leader) -> None:
    key = f"sb-{len(leader.log)}"
    leader.run(create(key, name="x", history_ms=3_600_000), after_ms=1)
    leader.run(commands.DeleteSandbox("", b"", key, force=True))


#: Creates the object of a removal.
OBJECTS: dict[str, Callable[[Leader], object]] = CREATES | {
    "RevokeJoinTokens": lambda it: it.run(PutJoinToken(JoinToken(bytes([len(it.log)])))),
    "RevokeToken": _put_token,
    "DeleteHistory": _end_history,
}


@pytest.mark.parametrize("name", _named("CACHED", "REMOVAL"))
async def test_a_repeat_gets_the_first_reply_and_is_not_executed(name: str) -> None:
    services = Services()
    _put_token(services.leader)
    _end_history(services.leader)
    reply = GetMessageClass(METHODS[name].output_type)()
    work = AsyncMock(return_value=reply)
    forward = services.forwarder.call
    vars(services.forwarder)["call"] = lambda request, context, _: forward(request, context, work)
    request = _request(name, **FIELDS[name])
    assert await call(services.serve, request, Mock()) == reply
    assert work.call_count == 1
    await call(services.serve, request, None)
    assert work.call_count == 2


@pytest.mark.parametrize("name", OBJECTS)
async def test_a_repeated_removal_succeeds_and_spares_a_new_object_of_its_name(name: str) -> None:
    services = Services()
    leader = services.leader
    OBJECTS[name](leader)
    entries = []

    def recreate() -> None:
        OBJECTS[name](leader)
        entries.append(len(leader.log))

    await call(services.serve, _request(name, **FIELDS[name]), recreate)
    assert entries == [len(leader.log)]


async def test_a_repeat_waits_for_the_attempt_that_still_runs() -> None:
    forwarder = Services().forwarder

    async def slow(*_: object) -> bytes:
        await asyncio.sleep(0)
        return b"reply"

    work = AsyncMock(side_effect=slow)
    request = _request("DeleteVolume", name="x", request_id="r")
    replies = await asyncio.gather(*(forwarder.call(request, CALL, work) for _ in range(2)))
    assert replies == [b"reply"] * 2
    assert work.call_count == 1


async def test_a_reply_belongs_to_one_request_of_one_caller() -> None:
    forwarder = Services().forwarder
    work = AsyncMock(return_value=b"")
    for identity in (caller.Caller(), caller.Caller(project="a"), caller.Caller(token_id="tk-1")):
        caller.identity.set(identity)
        await forwarder.call(_request("DeleteVolume", name="x", request_id="r"), CALL, work)
    assert work.call_count == 3
    with pytest.raises(RequestIdReusedError):
        await forwarder.call(_request("DeleteVolume", name="y", request_id="r"), CALL, work)


async def test_a_retry_of_another_change_does_not_get_the_reply_to_its_reused_id() -> None:
    forwarder = Services().forwarder
    work = AsyncMock(return_value=b"")
    await forwarder.call(_request("CordonNode", node="x", request_id="r"), CALL, work)
    caller.first_attempt_s.set(caller.accept_retry_age("10"))
    with pytest.raises(RequestIdReusedError):
        await forwarder.call(_request("CordonNode", node="y", request_id="r"), CALL, work)


async def test_a_new_leader_spares_the_join_token_that_it_has_made_since_the_first_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_contract.rpc.tls.is_enabled", lambda: True)
    services = Services()

    async def invite() -> None:
        await services.serve(_request("CreateJoinToken"))

    await invite()
    (old,) = services.leader.machine.joining.tokens
    services.elect()
    await invite()
    caller.first_attempt_s.set(caller.accept_retry_age("60000"))
    await services.serve(_request("RevokeJoinTokens", request_id="r"))
    (left,) = services.leader.machine.joining.tokens
    assert left != old


async def test_a_retry_without_an_id_spares_a_new_token_of_the_same_name() -> None:
    services = Services()
    _put_token(services.leader)

    caller.first_attempt_s.set(caller.accept_retry_age("60000"))
    with pytest.raises(WrongStateError, match="token x was not removed"):
        await services.serve(_request("RevokeToken", token="x"))
    assert services.leader.machine.tokens.rows


# ── Requests that the log records ────────────────────────────────────────────────────────────────

#: These change the members of Raft or another cluster, which no command does.
NOT_IN_LOG = {"AddControlNode", "DeleteControlNode", "JoinRegion"}
RECORDED = [name for name in _named("CACHED", "REMOVAL") if name not in NOT_IN_LOG]


def _run_sandbox(leader: Leader) -> None:
    def commit(_node: str, request: Any) -> Image:
        return Image(digest="sha256:" + "a" * 64, references=[request.image])

    leader.create_in_state(SandboxState.READY, name="x")
    leader.agents = {"CommitSandbox": commit, "GetImage": Mock(side_effect=NotFoundError("no"))}


#: Creates what the first attempt of a change needs.
NEEDS = OBJECTS | {
    "AnnotateHistory": _end_history,
    "CommitSandbox": _run_sandbox,
    "CordonNode": CREATES["DeleteNode"],
    "DrainNode": CREATES["DeleteNode"],
    "UncordonNode": CREATES["DeleteNode"],
    "UpdateNodeGroup": CREATES["DeleteNodeGroup"],
    "UpdateProject": CREATES["DeleteProject"],
}


def _prepare(name: str, monkeypatch: pytest.MonkeyPatch) -> tuple[Services, Any]:
    """Return a leader on which a request of a method succeeds, and that request."""
    monkeypatch.setattr("prism_control.data.records.wait_for_report", AsyncMock())
    services = Services()
    if name in NEEDS:
        NEEDS[name](services.leader)
    return services, _request(name, **FIELDS[name])


@pytest.mark.parametrize("name", RECORDED)
async def test_a_new_leader_does_not_execute_a_repeat(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    services, request = _prepare(name, monkeypatch)
    entries = []

    def recreate() -> None:
        services.elect()
        if name in OBJECTS:
            OBJECTS[name](services.leader)
        entries.append(len(services.leader.log))

    reply = await call(services.serve, request, recreate)
    assert reply.DESCRIPTOR is METHODS[name].output_type
    assert entries == [len(services.leader.log)]


@pytest.mark.parametrize("name", RECORDED)
async def test_a_repeat_has_no_effect_if_the_first_attempt_is_committed_just_before_it(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    services, request = _prepare(name, monkeypatch)
    leader = services.leader
    repeats_refused = []

    def submit(command: commands.Command, _size: int) -> object:
        if isinstance(command, commands.Once):
            leader.run(command)
            if name in OBJECTS:
                OBJECTS[name](leader)
            repeats_refused.append(isinstance(result := leader.run_one(command), Refused))
            return result
        return leader.run_one(command)

    monkeypatch.setattr(leader.api.submit, "side_effect", submit)
    await call(services.serve, request, None)
    assert set(repeats_refused) == {True}


async def test_a_repeated_create_does_not_bring_back_a_removed_object() -> None:
    services = Services()

    def remove() -> None:
        services.elect()
        services.leader.run(RemoveVolume("x"))

    with pytest.raises(WrongStateError, match="has taken effect"):
        await call(services.serve, _request("CreateVolume", name="x"), remove)
    assert not services.leader.machine.volumes()


async def test_a_record_belongs_to_one_request_of_one_caller_and_expires() -> None:
    services = Services()

    async def create_volume(name: str) -> None:
        services.elect()
        await services.serve(_request("CreateVolume", name=name, request_id="r"))

    await create_volume("a")
    with pytest.raises(RequestIdReusedError):
        await create_volume("b")
    caller.identity.set(caller.Caller(token_id="tk-1"))
    await create_volume("b")
    services.leader.run(after_ms=REQUEST_KEPT_MS)
    await create_volume("c")
    assert [row.name for row in services.leader.machine.volumes()] == ["a", "b", "c"]


@pytest.mark.parametrize(("name", "field"), [("CreateSecret", "value"), ("Login", "password")])
async def test_a_record_does_not_depend_on_a_secret(name: str, field: str) -> None:
    records = set()
    for secret in ("one", "two"):
        services = Services()
        await services.serve(_request(name, request_id="r", **FIELDS[name] | {field: secret}))
        (row,) = services.leader.machine.snapshot_view().requests
        records.add((row.request_id, row.fingerprint, row.answer))
    assert len(records) == 1


async def test_a_new_token_changes_the_list_of_tokens() -> None:
    services = Services()
    await services.serve(_request("CreateToken", name="x", role="ROLE_OPERATOR"))
    assert "tokens" in services.leader.machine.list_changes


async def test_older_members_get_only_commands_that_they_know() -> None:
    leader = Leader()
    leader.run(commands.RaiseVersion(commands.ONCE_VERSION - 1))
    await VolumeServicer(leader.api).CreateVolume(_request("CreateVolume", name="x"), CALL)
    assert [type(it) for it in leader.log[-1].items] == [CreateVolume]


# ── Methods that recognize a repeat themselves ───────────────────────────────────────────────────


@pytest.mark.parametrize("version", [commands.ONCE_VERSION - 1, commands.VERSION])
@pytest.mark.parametrize("has_new_leader", [False, True])
async def test_a_repeated_create_returns_its_token_with_a_valid_secret(
    has_new_leader: bool, version: int
) -> None:
    services = Services(version)
    request = _request("CreateToken", name="x", role="ROLE_OPERATOR")
    reply = await call(services.serve, request, services.elect if has_new_leader else Mock())
    (row,) = services.leader.machine.tokens.rows.values()
    assert row.id == reply.token.id
    assert row.digest == tokens.digest(reply.secret)
    with pytest.raises(PrismError, match="already a token"):
        await call(services.serve, request, None)


@pytest.mark.parametrize("version", [commands.ONCE_VERSION - 1, commands.VERSION])
@pytest.mark.parametrize("method", ["RevokeToken", "RotateToken"])
async def test_a_repeated_create_does_not_undo_a_revocation_or_rotation(
    method: str, version: int
) -> None:
    services = Services(version)
    rows = {}

    async def change() -> None:
        await services.serve(_request(method, token="x"))
        if version >= commands.ONCE_VERSION:
            services.elect()
        rows.update(services.leader.machine.tokens.rows)

    request = _request("CreateToken", name="x", role="ROLE_OPERATOR")
    with pytest.raises(WrongStateError, match="revoked or rotated"):
        await call(services.serve, request, change)
    assert services.leader.machine.tokens.rows == rows


async def test_a_token_stays_revoked_after_a_repeated_create_with_an_unknown_outcome() -> None:
    leader = Services().leader
    attempts = []

    def submit(command: commands.Command, _size: int) -> object:
        attempts.append(command)
        result = leader.run_one(command)
        if len(attempts) == 2:
            leader.run(RemoveToken(*leader.machine.tokens.rows))
            raise OutcomeUnknownError("the commit takes too long")
        return result

    api = replace(leader.api, submit=AsyncMock(side_effect=submit))
    service = AccessServicer(api, Mock(), Mock(), tuple)
    request = _request("CreateToken", name="x", role="ROLE_OPERATOR", request_id="r")
    await service.CreateToken(request, CALL)
    with pytest.raises(WrongStateError, match="revoked"):
        await service.CreateToken(request, CALL)
    assert not leader.machine.tokens.rows


async def test_an_exchange_with_another_region_outlasts_a_change_of_the_leader() -> None:
    local = AsyncMock(side_effect=[OutcomeUnknownError("the leader has changed"), b"reply"])
    assert await Services().forwarder.call(ExchangeRegionRequest(), CALL, local) == b"reply"


def _replace_sandbox(leader: Leader) -> None:
    leader.run(commands.DeleteSandbox("", b"", "name-s1", force=True))
    if leader.machine.sandbox("name-s1") is not None:
        leader.report(ObservedState.DELETED)
    leader.run(create("s2", name="name-s1"))
    assert leader.sandbox("name-s1").id == "s2"


@pytest.mark.parametrize(
    ("name", "state", "fields"),
    [
        ("StopSandbox", SandboxState.READY, {}),
        ("PauseSandbox", SandboxState.READY, {}),
        ("StartSandbox", SandboxState.STOPPED, {}),
        ("ResumeSandbox", SandboxState.READY, {}),
        ("UpdateSandbox", SandboxState.READY, {"labels": {"a": "b"}}),
        ("DeleteSandbox", SandboxState.READY, {"force": True}),
    ],
)
async def test_a_repeated_change_spares_a_new_sandbox_of_its_name(
    name: str, state: SandboxState, fields: dict[str, Any]
) -> None:
    services = Services()
    leader = services.leader
    leader.create_in_state(state)
    if name == "ResumeSandbox":
        leader.run(commands.PauseSandbox("", b"", "s1"))
        leader.report(ObservedState.PAUSED)
    revisions = []

    def recreate() -> None:
        services.elect()
        _replace_sandbox(leader)
        revisions.append(leader.machine.revision)

    await call(services.serve, _request(name, sandbox="name-s1", **fields), recreate)
    assert revisions == [leader.machine.revision]
