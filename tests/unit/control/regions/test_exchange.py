"""How a region asks the others."""

import asyncio

import grpc.aio
import msgspec
import pytest
from msgspec.structs import replace
from prism.region.v1 import region_pb2 as pb

from prism_common.errors import InvalidArgumentError
from prism_common.rpc.channels import ChannelPool
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.regions.directory import (
    Directory,
    OwnRegion,
    encode_regions,
    new_secret,
    read_regions,
    read_summary,
)
from prism_control.regions.exchange import LEASE_MS, RegionExchange
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.regions import PutRegions, RegionAccess, RegionRow
from prism_control.state.tokens import TokenRow
from tests.ports import free_port
from tests.unit.control.state.builders import Driver, create, spec

TOKEN = TokenRow("tk-1", "ann", 2, "", b"ann's secret")


def make(driver: Driver) -> RegionExchange:
    async def submit(command, size):
        return driver.run_one(command)

    return RegionExchange(
        "cl-e", lambda: driver.machine, submit, lambda: driver.machine.now_ms, SecretCipher(),
        ChannelPool(), lambda: ["e1:8008"],
    )  # fmt: skip


async def run_until(exchange: RegionExchange, driver: Driver, digests: list[bytes]) -> None:
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        task = tasks.create_task(exchange.run())
        while list(driver.machine.tokens.by_digest) != digests:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        task.cancel()


async def test_a_cluster_from_a_backup_accepts_no_tokens_of_regions():
    driver = Driver()
    west = RegionRow("west", "cl-w", ("w1:8008",), b"west", 5)
    driver.run(PutRegions((west,)), RegionAccess("cl-w", (TOKEN,)))
    await run_until(make(driver), driver, [])
    assert driver.machine.all_regions() == ()


async def test_tokens_of_a_silent_region_are_refused_after_an_hour():
    driver = Driver()
    nowhere = f"127.0.0.1:{free_port()}"
    rows = (
        RegionRow("east", "cl-e", ("e1:8008",), b"east", 5),
        RegionRow("west", "cl-w", (nowhere,), b"west", 5),
    )
    access = RegionAccess("cl-w", (TOKEN,), confirm_ms=driver.machine.now_ms)
    driver.run(PutRegions(rows), access)
    driver.run(after_ms=LEASE_MS + 1)
    await run_until(make(driver), driver, [b"east", b"west"])


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"api": ()}, "region west has no address"),
        ({"api": ("w1",)}, "w1"),
        ({"name": "a/b"}, "a/b"),
    ],
)
def test_wrong_rows_of_another_region_are_refused(change, problem):
    row = replace(RegionRow("west", "cl-w", ("w1:8008",), b"west", 5), **change)
    with pytest.raises(InvalidArgumentError, match=problem):
        read_regions(encode_regions([row]))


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
    async def serve(request, context):
        return answer

    server, address = grpc.aio.server(), f"127.0.0.1:{free_port()}"
    server.add_insecure_port(address)
    methods = {"ExchangeRegion": grpc.unary_unary_rpc_method_handler(serve)}
    service = "prism.region.v1.RegionExchangeService"
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, methods)])
    await server.start()
    driver = Driver()
    rows = (
        RegionRow("east", "cl-e", ("e1:8008",), b"east", 5),
        RegionRow("west", "cl-w", (address,), b"west", 5),
    )
    driver.run(PutRegions(rows), new_secret(SecretCipher())[0])
    exchange = make(driver)
    try:
        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            task = tasks.create_task(exchange.run())
            while not any(each.problem for each in exchange.contacts.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            task.cancel()
    finally:
        await server.stop(None)
    assert driver.machine.region_access("cl-w") is None


def test_no_project_can_make_the_summary_invalid():
    driver = Driver()
    huge = replace(create("s"), spec=replace(spec(), disk_bytes=1 << 60), project="p")
    driver.run(CreateProject("r", "p", NO_QUOTA, 1), huge)
    part = OwnRegion(lambda: driver.machine, lambda: "cl-e").summary()[1]
    assert read_summary(part.content).used["p"].sandboxes == 1
