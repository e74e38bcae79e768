"""Each client of the gateway acts with its own token. The same questions share a call."""

import asyncio

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.config import ClientConfig
from prism_common.errors import NotFoundError, UnauthenticatedError
from prism_daemon.tokens import create_token
from prism_gateway.cluster import Cluster, SharedCalls, public_id


async def test_a_client_never_gets_the_rights_of_the_gateway() -> None:
    own, token = create_token(), create_token()
    cluster = Cluster(ClientConfig(token=own))
    assert cluster.own.config.token == own
    assert cluster.connect(token).config.token == token
    assert cluster.connect(token) is cluster.connect(token)
    for key in ("", "e2b_00", token[:-1]):
        with pytest.raises(UnauthenticatedError, match="not a token"):
            cluster.connect(key)
    await cluster.close()


async def test_the_connections_of_clients_are_limited() -> None:
    cluster = Cluster(ClientConfig())
    tokens = [create_token() for _ in range(201)]
    connections = [cluster.connect(token) for token in tokens]
    assert cluster.connect(tokens[-1]) is connections[-1]
    assert cluster.connect(tokens[0]) is not connections[0]
    await cluster.close()


async def test_the_id_of_a_sandbox_leads_to_its_project() -> None:
    cluster, sandbox_id = Cluster(ClientConfig()), "sb-0123456789abcdef0123"
    assert cluster.find(public_id(pb.Sandbox(id=sandbox_id))) == (cluster.own, sandbox_id)
    connection, found = cluster.find(public_id(pb.Sandbox(id=sandbox_id, project="team-1")))
    assert (connection.config.project, found) == ("team-1", sandbox_id)
    for name in ("web", "sb-0123", f"{sandbox_id}0", f"-{sandbox_id}"):
        with pytest.raises(NotFoundError, match="was not found"):
            cluster.find(name)
    await cluster.close()


async def test_a_call_goes_on_if_the_first_who_wanted_it_disconnects() -> None:
    shared: SharedCalls[int] = SharedCalls()
    answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def ask() -> int:
        return await answer

    async def must_not_ask() -> int:
        raise AssertionError

    async with asyncio.TaskGroup() as tasks:
        first = tasks.create_task(shared.run("a", ask))
        await asyncio.sleep(0)
        second = tasks.create_task(shared.run("a", must_not_ask))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.sleep(0)
        answer.set_result(1)
    assert first.cancelled()
    assert second.result() == 1


async def test_an_error_is_for_all_who_wait_and_is_not_remembered() -> None:
    shared: SharedCalls[int] = SharedCalls()

    async def fail() -> int:
        await asyncio.sleep(0)
        raise ValueError

    async def answer() -> int:
        return 2

    results = await asyncio.gather(
        shared.run("a", fail),
        shared.run("a", fail),
        shared.run("b", answer),
        return_exceptions=True,
    )
    assert [type(result) for result in results] == [ValueError, ValueError, int]
    assert await shared.run("a", answer) == 2
