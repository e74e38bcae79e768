"""The connections to the cluster have a limit. The same questions share a call."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from prism_client.config import ClientConfig
from prism_contract.errors import TooManyCallsError, UnauthenticatedError
from prism_contract.tokens import with_fingerprint
from prism_daemon_base import loop_turns
from prism_daemon_base.tokens import create_token
from prism_gateway.cluster import Cluster, SharedCalls, admit_large, reset_payer


async def test_the_connections_of_clients_are_limited() -> None:
    cluster = Cluster(ClientConfig())
    tokens = [create_token() for _ in range(201)]
    connections = [cluster.connect(token) for token in tokens]
    assert cluster.connect(tokens[-1]) is connections[-1]
    assert cluster.connect(tokens[0]) is not connections[0]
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


async def test_a_client_never_gets_the_rights_of_the_gateway() -> None:
    own = create_token()
    token = create_token()
    cluster = Cluster(ClientConfig(token=own))
    assert cluster.own.config.token == own
    assert cluster.connect(token).config.token == token
    assert cluster.connect(token) is cluster.connect(token)
    for key in ("", "e2b_00", token[:-1]):
        with pytest.raises(UnauthenticatedError, match="not a token"):
            cluster.connect(key)
    await cluster.close()


async def test_the_project_pays_for_a_large_request_until_the_next_one_begins() -> None:
    cluster = Cluster(ClientConfig())

    async def serve() -> None:
        await admit_large(AsyncMock())
        project = loop_turns.payer.get()
        with cluster.charge(cluster.connect(create_token())):
            assert loop_turns.payer.get() is project
        reset_payer()
        cluster.connect(create_token())
        assert loop_turns.payer.get() not in {None, project}

    await loop_turns.metered(serve())
    await cluster.close()


async def test_another_fingerprint_gives_a_token_no_further_requests() -> None:
    cluster = Cluster(ClientConfig(), requests_max=2)
    token = create_token()
    other = cluster.connect(with_fingerprint(token, "0" * 32))
    with (
        cluster.charge(cluster.connect(token)),
        pytest.raises(TooManyCallsError),
        cluster.charge(other),
    ):
        pass
    await cluster.close()
