"""How a region asks the others."""

import asyncio
import itertools
import ssl
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from msgspec.structs import replace
from prism.region.v1 import region_pb2 as pb
from prism.region.v1 import region_pb2_grpc

from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.limits import AMOUNT_MAX, MIB
from prism_contract.rpc.channels import ChannelPool
from prism_control.api.regions.service import RegionServicer
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.regions.directory import (
    Directory,
    OwnRegion,
    VersionedPart,
    encode_regions,
    new_secret,
    read_directory,
    read_regions,
    read_summary,
)
from prism_control.regions.exchange import RegionExchange
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.regions import PutRegions, RegionAccess, RegionRow
from prism_control.state.specs import ResourceAmounts
from prism_control.state.tokens import RemoveToken, TokenRow
from prism_daemon_base.certificates import create_cluster_authority
from tests.rigs.leader import Leader
from tests.rigs.rpc_servers import serving
from tests.rigs.state_builders import Driver, create, register, spec
from tests.rigs.waiting import until

TOKEN = TokenRow("tk-1", "ann", 2, "", b"ann's secret")


EAST = RegionRow("east", "cl-e", ("127.0.0.1:2",), b"east", 5)
WEST = RegionRow("west", "cl-w", ("127.0.0.1:1",), b"west", 5)


def exchange_of(leader: Leader) -> RegionExchange:
    return RegionExchange(
        cluster_id="cl-e",
        machine=leader.api.machine,
        submit=leader.api.submit,
        now_ms=lambda: leader.machine.now_ms,
        cipher=SecretCipher(),
        peers=ChannelPool(),
        addresses=lambda: EAST.api,
    )


async def run_until(leader: Leader, is_done: Callable[[RegionExchange], bool]) -> None:
    """Let east ask the other regions, until a condition is true."""
    exchange = exchange_of(leader)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(exchange.run())
        await until(AsyncMock(side_effect=lambda: is_done(exchange)))
        task.cancel()


async def test_a_cluster_from_a_backup_accepts_no_tokens_of_regions():
    leader = Leader()
    leader.run(PutRegions((WEST,)), RegionAccess("cl-w", (TOKEN,)))
    await run_until(leader, lambda _: not leader.machine.tokens.by_digest)


async def test_tokens_of_a_silent_region_are_refused_after_an_hour():
    leader = Leader()
    access = RegionAccess("cl-w", (TOKEN,), confirm_ms=leader.machine.now_ms)
    leader.run(PutRegions((EAST, WEST)), access)
    leader.run(after_ms=3_600_001)
    assert leader.machine.tokens.find(TOKEN.id) == TOKEN
    await run_until(leader, lambda _: leader.machine.tokens.find(TOKEN.id) is None)
    assert leader.machine.tokens.of_region("cl-w") == [TOKEN], "it can still be revoked"


@pytest.mark.parametrize("change", [{"api": ()}, {"api": ("w1",)}, {"name": "a/b"}])
def test_wrong_rows_of_another_region_are_refused(change):
    with pytest.raises(InvalidArgumentError):
        read_regions(encode_regions([replace(WEST, **change)]))


def test_an_authority_that_openssl_cannot_read_is_refused() -> None:
    good = replace(WEST, authority=create_cluster_authority(1).certificate_pem())
    assert read_regions(encode_regions([good])) == (good,)
    damaged = ssl.PEM_cert_to_DER_cert(good.authority.decode()).replace(b"Prism", b"\xffrism")
    bad = replace(WEST, authority=ssl.DER_cert_to_PEM_cert(damaged).encode())
    with pytest.raises(InvalidArgumentError, match="has no authority"):
        read_regions(encode_regions([bad]))


def with_token(**change) -> bytes:
    directory = Directory("cl-w", (replace(TOKEN, **change),), ())
    return pb.ExchangeRegionResponse(
        directory=msgspec.msgpack.encode(directory)
    ).SerializeToString()


@pytest.mark.parametrize(
    "answer",
    [
        b"\xff",
        pb.ExchangeRegionResponse(directory=b"\x93\xa1\xff\x90\x90").SerializeToString(),
        with_token(role=1 << 40),
        with_token(expire_ms=1 << 60),
    ],
    ids=["no message", "no text", "role", "time"],
)
async def test_a_damaged_answer_is_only_a_problem_of_its_region(answer):
    class West(region_pb2_grpc.RegionExchangeServiceServicer):
        async def ExchangeRegion(self, *_):
            return answer

    leader = Leader()
    add = region_pb2_grpc.add_RegionExchangeServiceServicer_to_server
    async with serving(add, West()) as server:
        west = replace(WEST, api=(str(server.address),))
        leader.run(PutRegions((EAST, west)), new_secret(SecretCipher())[0])
        await run_until(leader, lambda it: any(each.problem for each in it.contacts.values()))
    assert leader.machine.region_access("cl-w") is None


def test_no_project_and_no_node_can_make_the_summary_invalid():
    driver = Driver()
    huge = replace(create("s"), spec=replace(spec(), disk_bytes=1 << 60), project="p")
    driver.run(CreateProject("r", "p", NO_QUOTA, 1, project_id="pj-1"), huge)
    capacity = ResourceAmounts(*[AMOUNT_MAX] * 4)
    driver.run(*(replace(register(f"n{number}"), capacity=capacity) for number in range(600)))
    part = OwnRegion(lambda: driver.machine, lambda: "cl-e").summary()[1]
    assert read_summary(part.content).used["pj-1"].sandboxes == 1


@pytest.mark.parametrize(
    "summary",
    [
        OverflowError(),
        [(None, VersionedPart(b"1", b"damaged"))],
        [(None, VersionedPart(b"1", bytes(4 * MIB)))],
    ],
    ids=["none", "damaged", "too large"],
)
async def test_revocations_do_not_depend_on_the_summary(summary):
    there = Leader()
    own = OwnRegion(there.api.machine, lambda: "cl-w")
    own.summary = Mock(side_effect=itertools.cycle(summary) if type(summary) is list else summary)
    servicer = RegionServicer(there.api, own, lambda: "cl-w", lambda: None, ChannelPool())
    leader = Leader()
    add = region_pb2_grpc.add_RegionExchangeServiceServicer_to_server
    async with serving(add, servicer) as server:
        west = replace(WEST, api=(str(server.address),))
        leader.run(PutRegions((EAST, west)), new_secret(SecretCipher())[0])
        leader.run(RegionAccess("cl-w", (TOKEN,), confirm_ms=leader.machine.now_ms))
        await run_until(leader, lambda it: any(each.seen_ms for each in it.contacts.values()))
    assert leader.machine.tokens.find(TOKEN.id) is None


async def test_another_cluster_at_the_address_of_a_region_brings_no_tokens():
    leader = Leader()
    leader.run(PutRegions((EAST, WEST, RegionRow("asia", "cl-a", ("127.0.0.1:3",), b"asia", 5))))
    with pytest.raises(WrongStateError, match="another cluster answers"):
        await exchange_of(leader).accept(pb.ExchangeRegionResponse.FromString(with_token()), "cl-a")
    assert leader.machine.tokens.find(TOKEN.id) is None


def test_a_region_tells_the_others_what_it_has_revoked():
    driver = Driver()
    driver.run(PutRegions((EAST, WEST)), RegionAccess("cl-w", (TOKEN,)))
    own = OwnRegion(lambda: driver.machine, lambda: "cl-e")
    assert read_directory(own.directory().content).revoked == ()
    driver.run(RemoveToken(TOKEN.id))
    assert read_directory(own.directory().content).revoked == (TOKEN.id,)


async def test_a_region_tells_its_new_address_to_those_that_poll_the_old_one(monkeypatch):
    monkeypatch.setattr("prism_control.regions.exchange._PAUSE_MIN_S", 0)
    there = Leader()
    own = OwnRegion(there.api.machine, lambda: "cl-w")
    servicer = RegionServicer(there.api, own, lambda: "cl-w", lambda: None, ChannelPool())
    leader = Leader()
    add = region_pb2_grpc.add_RegionExchangeServiceServicer_to_server
    async with serving(add, servicer) as server:
        rows = PutRegions(
            (replace(EAST, api=("127.0.0.1:3",)), replace(WEST, api=(str(server.address),)))
        )
        there.run(rows)
        leader.run(rows, new_secret(SecretCipher())[0])
        await run_until(leader, lambda _: there.machine.region("east").api == EAST.api)
