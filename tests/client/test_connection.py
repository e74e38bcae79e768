"""Which addresses get the token and the calls of a client."""

import asyncio
import socket
import weakref
from collections import Counter
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest
from prism.region.v1 import region_pb2

from prism_client.aio import connection, routing
from prism_client.aio.channels import why_unreachable
from prism_client.config import ClientConfig
from prism_client.failures import Deadline
from prism_contract.errors import WrongStateError
from prism_contract.rpc.status import DETAILS_KEY, to_status
from prism_contract.rpc.trust import Authorities


@pytest.mark.parametrize(
    ("given", "named", "authority", "is_direct"),
    [
        ("east:8008", "west:8008", "", False),
        ("127.0.0.1:8008", "west:8008", "", False),
        ("127.0.0.1:8008", "127.0.0.1.example.org:8008", "", False),
        # This is the loopback address of another machine. Here, any user can listen on it.
        ("east:8008", "127.0.0.1:8009", "", False),
        ("127.0.0.1:8008", "127.0.0.1:8009", "", True),
        ("east:8008", "west:8008", "authority of west", True),
    ],
)
async def test_a_token_goes_to_a_region_on_another_machine_only_with_tls(
    monkeypatch: pytest.MonkeyPatch, given: str, named: str, authority: str, is_direct: bool
) -> None:
    west = region_pb2.Region(is_here=True, api_addresses=[named], authority=authority)
    call = AsyncMock(return_value=region_pb2.ListRegionsResponse(regions=[west]))
    open_channel = Mock(return_value=Mock(unary_unary=Mock(return_value=call), close=AsyncMock()))
    monkeypatch.setattr(routing, "open_channel", open_channel)
    monkeypatch.setattr(routing, "first_reachable", AsyncMock(return_value=given))
    monkeypatch.setattr(routing, "is_connected", AsyncMock(return_value=True))

    client = connection.Connection(ClientConfig((given,), token="secret", region="west"))
    others = asyncio.all_tasks()
    await client.connect(Deadline(30))
    await asyncio.wait(asyncio.all_tasks() - others)  # the search for a direct way
    await client.close()

    trusted = Authorities(authority.encode()) if authority else None
    opened = [each.args[:2] for each in open_channel.call_args_list[1:]]
    assert opened == ([(named, trusted)] if is_direct else [])


async def test_calls_do_not_pile_up_on_a_link_that_cannot_connect(config: ClientConfig) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        silent = "{}:{}".format(*server.getsockname())
        client = connection.Connection(replace(config, addresses=(silent, *config.addresses)))
        links = await asyncio.gather(*(client.connect(Deadline(60)) for _ in range(1000)))
        await client.close()
    assert Counter(it.address for it in links)[silent] < 10


async def test_a_probe_that_is_cancelled_at_any_moment_leaves_no_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    writer = Mock()
    connect = AsyncMock(return_value=(Mock(), writer))
    monkeypatch.setattr(asyncio, "open_connection", connect)
    for turns in range(1, 8):
        async with asyncio.TaskGroup() as group:
            probe = group.create_task(why_unreachable("127.0.0.1:1", 60))
            for _ in range(turns):
                await asyncio.sleep(0)
            probe.cancel()
    assert writer.close.call_count == connect.await_count > 0


def test_the_shared_connection_ends_with_its_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routing, "first_reachable", AsyncMock(side_effect=OSError))

    async def use() -> weakref.ref[connection.Connection]:
        with pytest.raises(OSError, match=r"^$"):
            await connection.Connection.shared().connect()
        return weakref.ref(connection.Connection.shared())

    assert asyncio.run(use())() is None


@pytest.mark.parametrize("metadata", [{"recoveries": "x", "sandbox_id": "a"}, {"recoveries": "1"}])
async def test_an_invalid_count_of_recoveries_does_not_hide_the_error(
    metadata: dict[str, str],
) -> None:
    status = to_status(WrongStateError("it was restored", metadata=metadata))
    failure = Mock(trailing_metadata=lambda: [(DETAILS_KEY, status.SerializeToString())])
    client = connection.Connection(ClientConfig(("east:8008",)))
    error = client.to_error(failure, Mock(address="east:8008", direct=None))
    assert error.message == "it was restored"
    assert not client.recoveries


async def test_a_call_without_retries_names_its_own_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = connection.Connection(ClientConfig(("east:8008",), timeout_s=30))
    link = Mock(address="east:8008", direct=None)
    monkeypatch.setattr(client, "connect", AsyncMock(return_value=link))
    none = grpc.aio.Metadata()
    late = grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, none, none, "Deadline Exceeded")
    (error,) = await client.call_each_once(lambda _: AsyncMock(side_effect=late), [None], 5)
    assert error.message == "east:8008 gave no answer within 5 s"
