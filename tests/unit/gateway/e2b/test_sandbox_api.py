"""E2B's REST API for sandboxes, and the pause at a timeout, with a fake cluster."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import files, sandboxes
from prism_client.config import ClientConfig
from prism_client.errors import ClientError, UnreachableError
from prism_contract.errors import (
    InvalidArgumentError,
    NodeUnreachableError,
    NotFoundError,
    PrismError,
    QuotaExceededError,
    TooManyCallsError,
    WrongStateError,
)
from prism_contract.limits import TTL_S_MAX
from prism_gateway.cluster import Cluster
from prism_gateway.e2b import lifecycle
from prism_gateway.e2b.api import listing, network, service
from prism_gateway.e2b.records import (
    CREATED_BY_E2B,
    PAUSED_AT_TIMEOUT,
    Record,
    awaits_timeout_label,
    end_label,
)
from prism_gateway.e2b.settings import Settings
from prism_gateway.responses import RefusedError, run_until_first_ends

ID = "sb-0123456789abcdef0123"
PATH = f"/sandboxes/{ID}"


def connect_to(call: AsyncMock) -> Mock:
    """Return a connection to a cluster with one region, whose calls go to `call`."""
    connection = MagicMock(call=call)
    connection.to.return_value = connection
    return connection


async def ask(sandbox: pb.Sandbox, call: str, body: bytes = b"") -> Any:
    """Return the answer of a gateway whose cluster has one sandbox."""
    cluster = MagicMock()
    cluster.connect.return_value = connect_to(AsyncMock(return_value=sandbox))
    settings = Settings(Mock(token=lambda *_: ""), AsyncMock(), "host", "localhost", True)
    method, url = call.split()
    path, _, query = url.partition("?")
    scope = {
        "type": "http",
        "method": method,
        "path": path,
        "query_string": query.encode(),
        "headers": [(b"x-api-key", b"key")],
    }
    receive = AsyncMock(return_value={"type": "http.request", "body": body})
    send = AsyncMock()
    await service.SandboxApi(cluster, settings, Mock()).router()(scope, receive, send)
    return json.loads(send.call_args.args[0]["body"] or "null")


@pytest.mark.parametrize("state", [pb.SANDBOX_STATE_PAUSED, pb.SANDBOX_STATE_STOPPING])
async def test_a_timeout_does_not_shorten_the_retention_of_a_paused_sandbox(
    state: pb.SandboxState,
) -> None:
    paused = pb.Sandbox(id=ID, state=state)
    with pytest.raises(NotFoundError, match="a running sandbox"):
        await ask(paused, f"POST {PATH}/timeout", b'{"timeout": 1}')


async def test_a_sandbox_that_still_starts_does_not_pass_for_paused() -> None:
    with pytest.raises(RefusedError, match="try again") as raised:
        await ask(pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_SCHEDULED), f"POST {PATH}/pause", b"{}")
    assert raised.value.status == 503


def handle_of(sandbox: pb.Sandbox, monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Return the handle that `connect` gets. Its `start` and `resume` make the sandbox run."""

    def run() -> None:
        sandbox.state = pb.SANDBOX_STATE_READY
        sandbox.stays_paused = False

    handle = AsyncMock()
    handle.start.side_effect = handle.resume.side_effect = run
    monkeypatch.setattr(service, "AsyncSandbox", lambda *_: handle)
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    return handle


async def test_connect_does_not_stop_a_sandbox_that_another_client_may_have_started(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stopped = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_STOPPED)
    handle = handle_of(stopped, monkeypatch)
    await ask(stopped, f"POST {PATH}/connect")
    assert [call[0] for call in handle.method_calls] == ["start"]


async def test_connect_during_a_pause_waits_for_it_and_starts_the_sandbox(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_STOPPING)

    async def wait_until(*_: object, **__: object) -> None:
        sandbox.state = pb.SANDBOX_STATE_STOPPED

    handle = handle_of(sandbox, monkeypatch)
    monkeypatch.setattr(service, "wait_until", wait_until)
    await ask(sandbox, f"POST {PATH}/connect")
    assert [call[0] for call in handle.method_calls] == ["start"]


def recovering_paused_sandbox(state: pb.SandboxState) -> pb.Sandbox:
    spec = pb.SandboxSpec(on_node_loss=pb.ON_NODE_LOSS_RESTORE)
    spec.labels.update({**CREATED_BY_E2B, **awaits_timeout_label(True)})
    return pb.Sandbox(id=ID, state=state, spec=spec, recoveries=1, epoch=2)


@pytest.mark.parametrize("state", [pb.SANDBOX_STATE_STARTING, pb.SANDBOX_STATE_READY])
async def test_connect_keeps_a_recovered_sandbox_from_being_paused_again(
    state: pb.SandboxState, monkeypatch: pytest.MonkeyPatch
) -> None:
    sandbox = recovering_paused_sandbox(state)
    handle = handle_of(sandbox, monkeypatch)
    ready = recovering_paused_sandbox(pb.SANDBOX_STATE_READY)
    monkeypatch.setattr(service, "get_after_move", AsyncMock(return_value=ready))
    await ask(sandbox, f"POST {PATH}/connect")
    assert [call[0] for call in handle.method_calls] == ["resume"]


async def test_a_moved_sandbox_counts_as_paused_before_it_is_frozen_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_READY, stays_paused=True)
    handle = handle_of(sandbox, monkeypatch)
    with pytest.raises(PrismError, match="try again"):
        await ask(sandbox, f"POST {PATH}/timeout", b'{"timeout": 1}')
    await ask(sandbox, f"POST {PATH}/connect")
    assert [call[0] for call in handle.method_calls] == ["resume"]


async def test_connect_goes_on_if_a_drain_stops_the_sandbox_before_its_resume(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    paused = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_PAUSED)
    stopped = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_STOPPED)
    handle = handle_of(stopped, monkeypatch)
    handle.resume.side_effect = WrongStateError("it is STOPPED")
    monkeypatch.setattr(service, "get_sandbox", AsyncMock(side_effect=[paused, stopped, stopped]))
    await ask(stopped, f"POST {PATH}/connect")
    assert [call[0] for call in handle.method_calls] == ["resume", "start"]


async def test_connect_neither_returns_nor_dooms_a_sandbox_that_stays_paused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_READY, stays_paused=True)
    handle_of(sandbox, monkeypatch).resume.side_effect = None
    update = AsyncMock(return_value=sandbox)
    monkeypatch.setattr(sandboxes, "update", update)
    with pytest.raises(RefusedError, match="try again"):
        await ask(sandbox, f"POST {PATH}/connect")
    assert update.call_args.args[1].HasField("ttl")
    assert update.call_args.args[1].ttl.ToNanoseconds() == 0


async def test_a_paused_sandbox_gets_no_timeout_on_its_way_to_another_node() -> None:
    sandbox = recovering_paused_sandbox(pb.SANDBOX_STATE_STARTING)
    assert lifecycle.is_paused(sandbox)
    with pytest.raises(NodeUnreachableError):
        await ask(sandbox, f"POST {PATH}/timeout", b'{"timeout": 1}')


async def test_a_shorter_retention_does_not_delete_a_sandbox_that_another_api_has_stopped() -> None:
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_STOPPED)
    sandbox.create_time.GetCurrentTime()
    sandbox.expire_time.FromSeconds(sandbox.create_time.seconds + 7200)
    connection = connect_to(AsyncMock())
    await lifecycle.set_retention(connection, sandbox, 86_400)
    assert [call.args[1].HasField("ttl") for call in connection.call.call_args_list] == [False]


async def test_a_timeout_that_a_client_has_set_ends_with_the_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sandboxes, "pause", AsyncMock())
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_READY)
    sandbox.spec.labels.update(Record(pause_s=3600).to_labels() | end_label(time.time() + 60))
    connection = connect_to(AsyncMock())
    await lifecycle.pause(connection, sandbox, keeps_memory=True)
    sandbox.spec.labels.update(connection.call.call_args.args[1].labels)
    sandbox.ready_time.GetCurrentTime()
    end = lifecycle.timeout_end_of(sandbox)
    assert end is not None
    assert end.timestamp() >= sandbox.ready_time.seconds + 3600


async def test_a_description_invents_no_internet_access_and_no_expiry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_PAUSED)
    sandbox.spec.network.mode = pb.NETWORK_MODE_EGRESS
    described = await ask(sandbox, f"GET {PATH}")
    assert not described["allowInternetAccess"]
    assert described["expiresAt"] is None


@pytest.mark.parametrize(
    ("url", "count"),
    [("/sandboxes", 101), ("/v2/sandboxes?state=running&state=paused&limit=200", 102)],
)
async def test_a_list_has_all_sandboxes_of_the_requested_states(
    url: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def list_everywhere(_: object, request: pb.ListSandboxesRequest) -> Any:
        states = [pb.SANDBOX_STATE_READY] * 101 + [pb.SANDBOX_STATE_PAUSED]
        return [pb.Sandbox(state=each) for each in states if each in request.states], []

    monkeypatch.setattr(listing, "list_everywhere", list_everywhere)
    assert len(await ask(pb.Sandbox(), f"GET {url}")) == count


@pytest.mark.parametrize("call", ["connect", "pause", "timeout", "fork"])
@pytest.mark.parametrize(
    ("reason", "error"), [("NODE_LOST", NodeUnreachableError), ("HISTORY_LOST", NotFoundError)]
)
async def test_a_lost_sandbox_is_not_found_only_if_it_cannot_come_back(
    call: str, reason: str, error: type[PrismError], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    lost = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_LOST, reason=reason)
    with pytest.raises(error):
        await ask(lost, f"POST {PATH}/{call}", b"{}" if call == "pause" else b'{"timeout": 1}')


@pytest.mark.parametrize(
    ("state", "names"), [("running", ["away", "moves"]), ("paused", ["away and paused", "pauses"])]
)
async def test_a_list_keeps_the_sandboxes_that_are_away(
    state: str, names: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    paused = pb.SandboxSpec(labels=awaits_timeout_label(True))
    lost = pb.SANDBOX_STATE_LOST
    existing = [
        pb.Sandbox(id="away", state=lost, reason="NODE_LOST"),
        pb.Sandbox(id="away and paused", state=lost, reason="NODE_LOST", spec=paused),
        pb.Sandbox(id="gone", state=lost, reason="HISTORY_LOST"),
        pb.Sandbox(id="moves", state=pb.SANDBOX_STATE_PENDING, reason="NO_SUITABLE_NODE"),
        pb.Sandbox(id="pauses", state=pb.SANDBOX_STATE_STOPPING),
    ]

    async def list_everywhere(_: object, request: pb.ListSandboxesRequest) -> Any:
        return [each for each in existing if each.state in request.states], []

    monkeypatch.setattr(listing, "list_everywhere", list_everywhere)
    listed = await ask(pb.Sandbox(), f"GET /v2/sandboxes?state={state}&order=asc")
    assert [each["sandboxID"] for each in listed] == names
    assert {each["state"] for each in listed} == {state}


async def test_an_idle_sandbox_takes_a_timeout_and_a_pause_removes_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    idle = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_STOPPED, reason="IDLE_TIMEOUT")
    update = AsyncMock(return_value=idle)
    monkeypatch.setattr(sandboxes, "update", update)
    await ask(idle, f"POST {PATH}/timeout", b'{"timeout": 600}')
    assert update.call_args.args[1].ttl.seconds > 0
    with pytest.raises(RefusedError, match="paused already"):
        await ask(idle, f"POST {PATH}/pause", b"{}")
    assert update.call_args.args[1].ttl.seconds == 0


async def test_a_trailing_slash_causes_no_redirect_without_the_prefix() -> None:
    with pytest.raises(RefusedError, match="not offered"):
        await ask(pb.Sandbox(), "GET /sandboxes/")


async def test_only_a_sandbox_whose_current_timeout_has_ended_is_paused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def running(number: int, labels: dict[str, str]) -> pb.Sandbox:
        sandbox = pb.Sandbox(id=f"sb-{number:020}", state=pb.SANDBOX_STATE_READY)
        sandbox.spec.labels.update(labels)
        sandbox.expire_time.FromSeconds(1)
        return sandbox

    labels = Record(pause_s=1).to_labels()
    watched = [running(0, PAUSED_AT_TIMEOUT), running(1, labels), running(2, labels)]
    extended = running(1, labels | end_label(time.time() + 3600))
    current = {each.id: each for each in (*watched, extended)}
    paused = asyncio.Queue[str]()

    async def watch(*_: object) -> AsyncIterator[Any]:
        yield Mock(), watched

    async def check() -> None:
        assert await paused.get() == watched[2].id

    pause = AsyncMock(side_effect=lambda _, sandbox, **__: paused.put_nowait(sandbox.id))
    monkeypatch.setattr(lifecycle, "RegionWatch", watch)
    monkeypatch.setattr(lifecycle, "set_region", Mock())
    monkeypatch.setattr(lifecycle, "pause", pause)
    connection = connect_to(AsyncMock(side_effect=lambda _, request, __: current[request.sandbox]))
    await run_until_first_ends(
        check(), lifecycle.Pauser(Mock(find=lambda _: (connection, ""))).run()
    )


@pytest.mark.parametrize(
    ("error", "state", "keeps_timeout"),
    [
        (QuotaExceededError("no disk space"), pb.SANDBOX_STATE_READY, True),
        (ClientError("it is still READY"), pb.SANDBOX_STATE_READY, True),
        (ClientError("another client has stopped it"), pb.SANDBOX_STATE_STOPPED, False),
        (UnreachableError("the pause may still happen"), pb.SANDBOX_STATE_READY, False),
    ],
)
async def test_a_sandbox_that_runs_after_a_failed_pause_keeps_its_timeout(
    error: PrismError, state: pb.SandboxState, keeps_timeout: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandboxes, "pause", AsyncMock(side_effect=error))
    monkeypatch.setattr(lifecycle, "get_sandbox", AsyncMock(return_value=pb.Sandbox(state=state)))
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_READY)
    sandbox.expire_time.FromSeconds(int(time.time()) + 60)
    connection = connect_to(AsyncMock())
    with pytest.raises(type(error)):
        await lifecycle.pause(connection, sandbox, keeps_memory=True)
    assert (0 < connection.call.call_args.args[1].ttl.seconds <= 60) == keeps_timeout


async def test_a_sandbox_whose_files_cannot_be_protected_runs_on_with_its_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_READY)
    sandbox.spec.on_node_loss = pb.ON_NODE_LOSS_RESTORE
    sandbox.expire_time.FromSeconds(int(time.time()) + 60)
    monkeypatch.setattr(files, "protect", AsyncMock(side_effect=UnreachableError("no answer")))
    monkeypatch.setattr(lifecycle, "get_sandbox", AsyncMock(return_value=sandbox))
    connection = connect_to(AsyncMock())
    with pytest.raises(UnreachableError):
        await lifecycle.pause(connection, sandbox, keeps_memory=True)
    assert 0 < connection.call.call_args.args[1].ttl.seconds <= 60


async def test_a_timeout_that_arrives_after_a_pause_is_removed_again() -> None:
    connection = connect_to(AsyncMock(return_value=pb.Sandbox(state=pb.SANDBOX_STATE_PAUSED)))
    running = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_READY)
    await lifecycle.set_timeout_deadline(connection, running, datetime.now(UTC))
    request = connection.call.call_args.args[1]
    assert request.HasField("ttl")
    assert request.ttl.ToNanoseconds() == 0


@pytest.mark.parametrize(
    "refusal", [InvalidArgumentError("too short", field="ttl"), WrongStateError("upgrade first")]
)
async def test_a_pause_during_an_upgrade_gives_the_longest_ttl(
    refusal: PrismError, monkeypatch: pytest.MonkeyPatch
) -> None:
    sandbox = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_READY)
    sandbox.expire_time.GetCurrentTime()

    def update(_: object, request: pb.UpdateSandboxRequest) -> pb.Sandbox:
        if not request.ttl.seconds:
            raise refusal
        return sandbox

    monkeypatch.setattr(sandboxes, "pause", AsyncMock())
    connection = connect_to(AsyncMock(side_effect=update))
    await lifecycle.pause(connection, sandbox, keeps_memory=True)
    assert connection.call.call_args.args[1].ttl.seconds == TTL_S_MAX


async def test_a_refused_connect_keeps_the_saved_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    handle = AsyncMock()
    monkeypatch.setattr(service, "AsyncSandbox", lambda *_: handle)
    monkeypatch.setattr(service, "may_run_programs", AsyncMock())
    monkeypatch.setattr(service, "find_template_settings", AsyncMock(return_value=None))
    saved = pb.Sandbox(id=ID, state=pb.SANDBOX_STATE_SAVED, has_saved_memory=True)
    with pytest.raises(InvalidArgumentError, match="cpuCount"):
        await ask(saved, f"POST {PATH}/connect", b'{"memory": false, "cpuCount": 0}')
    assert not handle.method_calls


@pytest.mark.parametrize("rule", ["0.0.0.0/0:443", "10.0.0.0/8/tcp", "example.org:443"])
def test_a_network_rule_is_described_with_its_ports_and_protocol(rule: str) -> None:
    fields = {"allowOut": [rule], "denyOut": ["0.0.0.0/0"]}
    made = network.make_network(fields, has_internet=True)
    assert made is not None
    assert network.describe_network(made) == fields


@pytest.mark.parametrize(
    "call", ["POST /sandboxes", f"POST {PATH}/timeout", f"PUT /template-files/{ID}/a.b"]
)
async def test_a_request_counts_for_the_limit_of_requests_until_it_ends(
    monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    cluster = Cluster(ClientConfig(), requests_max=2)
    monkeypatch.setattr(cluster, "connect", lambda *_, **__: cluster.own)
    method, path = call.split()
    headers = [(b"x-api-key", b"key")]
    scope = {"type": "http", "method": method, "path": path, "query_string": b""}
    router = service.SandboxApi(cluster, AsyncMock(), Mock()).router()

    async def request() -> None:
        await router({**scope, "headers": headers}, AsyncMock(side_effect=EOFError), AsyncMock())

    uploads = AsyncMock(side_effect=[EOFError])
    monkeypatch.setattr("prism_gateway.e2b.templates.records.write_upload", uploads)
    with cluster.charge(cluster.own), pytest.raises(TooManyCallsError):
        await request()
    with pytest.raises(EOFError):
        await request()
    with cluster.charge(cluster.own):  # the failed request does not count any more
        pass
